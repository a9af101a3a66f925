//! `p2pctl`: the admin CLI of P2P Core.
//!
//! | module | purpose |
//! |---|---|
//! | [`cli`] | the global flags and the tree of verbs |
//! | [`help`] | the layout of `-h` and `--help`, and the groups of commands |
//! | [`commands`] | one file per verb: its arguments, its help, its implementation |
//! | [`session`] | connects as the global flags say, and turns connection errors into advice |
//! | [`output`] | everything that is printed: tables, JSON, YAML, errors |
//! | [`consent`] | stops a command that would do more than its arguments name |
//! | [`command_line`] | the command as typed, for the commands that a stop offers |
//! | [`context`] | named connection settings, and the defaults without any |
//! | [`error`] | failures and the exit codes that scripts rely on |
//! | [`files`] | atomic file writes |
//! | `reference` | tests that generate and check the reference pages in `docs/` |
//!
//! Data flows one way: `cli` → a verb → `session` → a response → `output`. Data goes to stdout, everything
//! else to stderr.

mod cli;
mod command_line;
mod commands;
mod consent;
mod context;
mod error;
mod files;
mod help;
mod output;
#[cfg(test)]
mod reference;
mod session;
mod signals;

use output::{Format, Output};
use std::process::ExitCode;

fn main() -> ExitCode {
    p2p_transport::tls::install_as_default();
    let cli = match cli::Cli::read().map_err(p2p_node::app::redact_usage_error) {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() && Format::from_raw_args(std::env::args_os()).is_structured() => {
            let output = Output::new(Format::from_raw_args(std::env::args_os()));
            return output.failure(&error::Failure::from(error));
        }
        // Plain text: clap's own colours and exit code 2; help goes to stdout with 0.
        Err(error) => error.exit(),
    };
    let output = Output::new(cli.global.output);
    commands::run(cli, &output)
}
