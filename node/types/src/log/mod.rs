//! `tracing`'s macros with the target `p2p_node::MODULE`, whichever crate the module is in.
//!
//! Operators filter by target (`log_level: p2p_node::gossip=debug`) and search for it in JSON logs, so it must not follow the
//! layout of the workspace. The node's library crates use these macros and have no dependency on `tracing`, so they cannot log
//! under another target by mistake.

mod levels;
mod throttle;

pub use const_format::concatcp;
pub use levels::standard_levels;
pub use throttle::Throttle;
pub use tracing;

/// The path of a module in its log target, below `p2p_node`.
pub const fn public_path(module: &str) -> &str {
    // Crates of several modules come first; any other crate is named after its only module.
    const PREFIXES: [&str; 4] = ["p2p_cluster::", "p2p_proxy::", "p2p_types::", "p2p_"];
    let mut index = 0;
    while index < PREFIXES.len() {
        // `==` on strings is not const yet.
        if let Some((prefix, rest)) = module.split_at_checked(PREFIXES[index].len())
            && prefix.eq_ignore_ascii_case(PREFIXES[index])
        {
            return rest;
        }
        index += 1;
    }
    module
}

/// Invokes a macro of `tracing` with the target of the calling module.
#[macro_export]
macro_rules! with_target {
    ($name:ident, $level:ident, $($argument:tt)+) => {{
        const TARGET: &str = $crate::log::concatcp!("p2p_node::", $crate::log::public_path(module_path!()));
        $crate::log::tracing::$name!(target: TARGET, $crate::log::tracing::Level::$level, $($argument)+)
    }};
}

/// [`tracing::error!`] with the module's [public target](crate::log).
#[macro_export]
macro_rules! error {
    ($($argument:tt)+) => { $crate::with_target!(event, ERROR, { $($argument)+ }) };
}

/// [`tracing::warn!`] with the module's [public target](crate::log).
#[macro_export]
macro_rules! warn {
    ($($argument:tt)+) => { $crate::with_target!(event, WARN, { $($argument)+ }) };
}

/// [`tracing::info!`] with the module's [public target](crate::log).
#[macro_export]
macro_rules! info {
    ($($argument:tt)+) => { $crate::with_target!(event, INFO, { $($argument)+ }) };
}

/// [`tracing::debug!`] with the module's [public target](crate::log).
#[macro_export]
macro_rules! debug {
    ($($argument:tt)+) => { $crate::with_target!(event, DEBUG, { $($argument)+ }) };
}

/// [`tracing::trace!`] with the module's [public target](crate::log).
#[macro_export]
macro_rules! trace {
    ($($argument:tt)+) => { $crate::with_target!(event, TRACE, { $($argument)+ }) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_the_paths_below_p2p_node() {
        assert_eq!(public_path("p2p_cluster::gossip::task"), "gossip::task");
        assert_eq!(public_path("p2p_auth::enforce"), "auth::enforce");
        assert_eq!(public_path("p2p_identity::watch"), "identity::watch");
        assert_eq!(public_path("p2p_peer"), "peer");
        let span = tracing::subscriber::with_default(tracing_subscriber::registry(), || {
            with_target!(span, ERROR, "span")
        });
        assert_eq!(span.metadata().unwrap().target(), "p2p_node::log::tests");
    }
}
