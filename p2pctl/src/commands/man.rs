//! `p2pctl man`

use crate::{
    cli::Cli,
    error::{Exit, Failure, Outcome},
    output::Output,
};
use clap::{Args, Command, CommandFactory as _, builder::Resettable};
use clap_mangen::Man;
use p2p_node::app::Arguments;
use std::{fs, io, path::PathBuf};

/// Prints the manual page of p2pctl, or writes the pages of all commands to a directory
///
/// Use it with --out when you build packages. With --out, p2pctl also writes the page of p2p-node. The pages
/// have the same text as --help.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl man | man -l -
  p2pctl man --out man1")]
pub(crate) struct ManArgs {
    /// Directory for the pages of all commands and of p2p-node
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Runs the verb.
pub(crate) fn run(args: &ManArgs, output: &Output) -> Outcome {
    // The pages of the `help` subcommands would only repeat the others.
    let mut command = without_help(Cli::command());
    // Gives nested verbs their full names, as in `p2pctl-config-set`.
    command.build();
    let Some(directory) = &args.out else {
        output.data(&page(&command)?)?;
        return Ok(Exit::Success);
    };
    let failed =
        |error: io::Error| Failure::other(format!("cannot write to {}: {error}", directory.display()));
    fs::create_dir_all(directory).map_err(failed)?;
    let node = Arguments::command();
    let mut pending = vec![&command, &node];
    while let Some(command) = pending.pop() {
        let name = command.get_display_name().unwrap_or_else(|| command.get_name());
        fs::write(directory.join(format!("{name}.1")), page(command)?).map_err(failed)?;
        pending.extend(command.get_subcommands().filter(|verb| !verb.is_hide_set()));
    }
    output.data(&format!("{}\n", directory.display()))?;
    Ok(Exit::Success)
}

fn without_help(command: Command) -> Command {
    command.disable_help_subcommand(true).mut_subcommands(without_help)
}

/// The page of one verb. Its after-help keeps its line breaks, so that examples can be copied.
fn page(command: &Command) -> Result<String, Failure> {
    let after_help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let mut page = Vec::new();
    let manual = Man::new(command.clone().after_help(Resettable::Reset));
    manual.render(&mut page).map_err(|error| Failure::other(error.to_string()))?;
    let lines = after_help.lines().map(|line| {
        let line = line.replace('\\', "\\e").replace('-', "\\-").replace('\'', "\\(aq").replace('`', "\\(ga");
        // `\&` stops roff from reading a leading dot as a request.
        format!("\\&{line}\n")
    });
    let lines: String = lines.collect();
    Ok(format!("{}.SH EXTRA\n.nf\n{lines}.fi\n", String::from_utf8_lossy(&page)))
}
