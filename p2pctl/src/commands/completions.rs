//! `p2pctl completions`

use crate::{
    cli::Cli,
    error::{Exit, Outcome},
    output::Output,
};
use clap::{Args, Command, CommandFactory as _};
use clap_complete::Shell;

/// Prints the completion script for a shell
///
/// Use it once for each shell, and again after you upgrade p2pctl.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl completions bash > ~/.local/share/bash-completion/completions/p2pctl
  p2pctl completions zsh > ~/.zfunc/_p2pctl
  p2pctl completions fish > ~/.config/fish/completions/p2pctl.fish")]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
}

/// Runs the verb.
pub(crate) fn run(args: &CompletionsArgs, output: &Output) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut without_hidden(&Cli::command()), "p2pctl", &mut script);
    output.data(&String::from_utf8_lossy(&script))?;
    Ok(Exit::Success)
}

/// The command without hidden verbs, which the scripts would otherwise offer.
fn without_hidden(command: &Command) -> Command {
    let visible = command.get_subcommands().filter(|verb| !verb.is_hide_set());
    Command::new("p2pctl").args(command.get_arguments()).subcommands(visible)
}
