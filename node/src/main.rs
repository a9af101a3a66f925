//! The daemon.

use clap::Parser;
use p2p_node::{
    app::{self, Arguments, EXIT_CONFIG, preflight},
    config::{Config, ConfigFile},
};
use std::{io::Write as _, process::ExitCode};

/// mimalloc serves the many small allocations of a call faster than glibc does.
#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: p2p_heap::SplitAllocator<mimalloc::MiMalloc> =
    p2p_heap::SplitAllocator::new(mimalloc::MiMalloc);

fn main() -> ExitCode {
    // Debian gives every process huge pages, of which a node would use only a part. A kernel without them has nothing to turn
    // off.
    #[cfg(target_os = "linux")]
    nix::sys::prctl::set_thp_disable(true).ok();
    // By default glibc raises its thresholds with the largest block that it has seen, and then keeps freed blocks that no trim
    // releases.
    p2p_heap::pin_thresholds();
    #[cfg(feature = "mimalloc")]
    p2p_heap::also_trim_with(|| mimalloc::collect(true));
    p2p_transport::tls::install_as_default();
    let arguments = Arguments::try_parse().unwrap_or_else(|error| app::redact_usage_error(error).exit());
    let file = app::named_config_file(arguments.config, arguments.sets, arguments.join.as_ref());
    if arguments.check {
        return check(&file);
    }
    app::run_with_services(file, |node| {
        Ok(node.join_with(arguments.join).accept_state_loss(arguments.accept_state_loss))
    })
}

/// Handles `--check`: prints the warnings and errors of the configuration.
fn check(file: &ConfigFile) -> ExitCode {
    p2p_persist::owner::enable_if_root();
    let path = file.path().display();
    let checked = match file.load() {
        Ok(config) => run_preflight(&config, file),
        Err(errors) => Err(errors.to_string()),
    };
    // If the output is closed, the exit code still reports the result.
    match checked {
        Err(errors) => {
            writeln!(std::io::stderr(), "{errors}").ok();
            ExitCode::from(EXIT_CONFIG)
        }
        Ok(()) => {
            writeln!(std::io::stdout(), "{path}: the configuration is valid").ok();
            ExitCode::SUCCESS
        }
    }
}

/// Prints the warnings of the preflight. The error has a line for each problem that the node would refuse.
fn run_preflight(config: &Config, file: &ConfigFile) -> Result<(), String> {
    let path = file.path().display();
    let result = preflight::check(config, None, preflight::CheckContext::Node);
    for warning in result.warnings {
        writeln!(std::io::stderr(), "note: {warning}").ok();
    }
    let errors: Vec<_> = result.errors.iter().map(|error| format!("{path}: {error}")).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}
