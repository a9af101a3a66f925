//! When a running node applies a changed value.

use p2p_config::TakesEffect;

/// The label in structured output.
pub(super) fn label(effect: TakesEffect) -> &'static str {
    match effect {
        TakesEffect::AtReload => "at_reload",
        TakesEffect::AtStart => "at_start",
    }
}

/// The phrase that follows "takes effect".
pub(crate) fn when(effect: TakesEffect) -> &'static str {
    match effect {
        TakesEffect::AtReload => "on reload",
        TakesEffect::AtStart => "on restart",
    }
}

/// The advice on how to apply a changed value.
pub(super) fn advice(effect: TakesEffect) -> &'static str {
    match effect {
        TakesEffect::AtReload => {
            "reload the running node to apply the change (`p2pctl config reload`, or SIGHUP)"
        }
        TakesEffect::AtStart => "restart the node to apply the change",
    }
}
