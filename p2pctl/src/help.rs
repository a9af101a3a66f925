//! The layout of `-h` and `--help`.
//!
//! `--help` shows everything. `-h` fits on one screen: it shows the options that have no heading, the first sentence about
//! each, and the first example.

use clap::{Arg, Command, builder::Styles};

/// The heading of the options that only `--help` shows.
pub(crate) const ADVANCED: &str = "Advanced options";

/// The widest that help gets, in columns.
pub(crate) const WIDTH_MAX: usize = 100;

/// The number of groups whose commands `-h` describes. It only names the commands of the later groups.
const DESCRIBED_GROUPS: usize = 2;

const ROOT_SUMMARY_END: &str = "`--help` describes all commands, the global options and the exit codes.";
const SUMMARY_END: &str = "`--help` shows all options, and `p2pctl --help` the global ones, such as -o.";
const FULL_END: &str = "For global options, such as --endpoint and -o json: `p2pctl --help`";

/// The commands for one task.
pub(crate) struct Group {
    pub(crate) title: &'static str,
    /// A name of two words is a shortcut to a command one level down.
    pub(crate) commands: &'static [&'static str],
}

/// The groups of the subcommands of `command`, with the recommended commands first. A short list has no groups.
pub(crate) fn groups(command: &Command) -> &'static [Group] {
    match command.get_name() {
        "p2pctl" => &[
            Group {
                title: "Everyday tasks",
                commands: &[
                    "services register",
                    "policy allow",
                    "services deploy",
                    "services connect",
                    "doctor",
                ],
            },
            Group { title: "Set up a cluster", commands: &["dev", "init", "join", "leave", "cluster"] },
            Group {
                title: "Manage services and access",
                commands: &["services", "policy", "token", "listeners", "rpc"],
            },
            Group { title: "Monitor nodes", commands: &["top", "health", "metrics"] },
            Group { title: "Manage settings and certificates", commands: &["config", "certs", "ca"] },
            Group { title: "Set up p2pctl", commands: &["context", "completions", "man"] },
        ],
        "services" => &[
            Group { title: "Everyday tasks", commands: &["register", "deploy", "connect", "list", "stats"] },
            Group { title: "Stop and resume calls", commands: &["drain", "disable", "enable", "deregister"] },
        ],
        "policy" => &[
            Group { title: "Everyday tasks", commands: &["allow", "disallow", "default", "who"] },
            Group {
                title: "Work with files and versions",
                commands: &["apply", "get", "diff", "check", "history", "rollback"],
            },
        ],
        "cluster" => &[
            Group { title: "See the cluster's state", commands: &["nodes", "status", "why", "events"] },
            Group { title: "Add and remove nodes", commands: &["join-token", "forget", "evict", "readmit"] },
        ],
        _ => &[],
    }
}

/// The command below `parent` that a group lists as `name`.
pub(crate) fn find<'a>(parent: &'a Command, name: &str) -> Option<&'a Command> {
    name.split(' ').try_fold(parent, |command, word| command.find_subcommand(word))
}

/// Lays out the help of `root` and of all commands below it. Only the root lists the global options.
pub(crate) fn lay_out(root: Command) -> Command {
    let global = root.get_arguments().filter(|arg| arg.is_global_set());
    let global: Vec<Arg> = global.map(|arg| arg.clone().hide(true)).collect();
    let full = after_help(&root);
    let root = root.after_help(ROOT_SUMMARY_END).after_long_help(full);
    let root = with_groups(root.mut_args(summarize));
    root.mut_subcommands(|verb| lay_out_verb(verb.args(global.clone())))
}

fn lay_out_verb(verb: Command) -> Command {
    let full = after_help(&verb);
    let summary = if verb.has_subcommands() {
        SUMMARY_END.to_owned()
    } else {
        format!("Example:\n{}\n{SUMMARY_END}", first_example(&full))
    };
    let verb = verb.after_help(summary).after_long_help(format!("{full}\n\n{FULL_END}"));
    with_groups(verb.mut_args(summarize)).mut_subcommands(lay_out_verb)
}

fn after_help(command: &Command) -> String {
    command.get_after_help().map(ToString::to_string).unwrap_or_default()
}

/// The lines of the first example in `text`, including a comment above it.
fn first_example(text: &str) -> String {
    let mut example = String::new();
    for line in text.lines().skip_while(|line| *line != "Examples:").skip(1) {
        example += line;
        example.push('\n');
        if !line.ends_with('\\') && !line.trim_start().starts_with('#') {
            break;
        }
    }
    example
}

/// Sets what `-h` shows of `arg`.
fn summarize(arg: Arg) -> Arg {
    if arg.get_help_heading().is_some() {
        return arg.hide_short_help(true);
    }
    let text = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let Some((first_sentence, _)) = text.split_once(". ") else { return arg };
    let full = arg.get_long_help().map_or_else(|| text.clone(), ToString::to_string);
    arg.help(first_sentence.to_owned()).long_help(full)
}

/// Lists the subcommands by group. clap has only one heading for all subcommands, so the lists take the place of
/// `{before-help}`, which can differ between `-h` and `--help`.
fn with_groups(command: Command) -> Command {
    let groups = groups(&command);
    if groups.is_empty() {
        return command;
    }
    let (mut summary, mut full) = (String::new(), String::new());
    for (index, group) in groups.iter().enumerate() {
        let described = format!("{}\n{}\n", heading(group.title), describe(&command, group));
        full += &described;
        if index < DESCRIBED_GROUPS {
            summary += &described;
            continue;
        }
        if index == DESCRIBED_GROUPS {
            summary += &heading("More commands");
        }
        summary += &format!("\n  {}: {}", group.title, group.commands.join(", "));
    }
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{before-help}}{}\n{{options}}{{after-help}}",
        heading("Options")
    );
    command
        .help_template(template)
        .before_help(summary.trim_end().to_owned())
        .before_long_help(full.trim_end().to_owned())
}

fn heading(title: &str) -> String {
    let style = *Styles::default().get_header();
    format!("{style}{title}:{style:#}")
}

/// The commands of `group` with their descriptions, aligned and wrapped by clap.
fn describe(parent: &Command, group: &Group) -> String {
    let mut list = Command::new("group")
        .help_template("{subcommands}")
        .disable_help_subcommand(true)
        .max_term_width(WIDTH_MAX);
    for name in group.commands {
        let about = find(parent, name).and_then(Command::get_about).cloned();
        list = list.subcommand(Command::new(*name).about(about.unwrap_or_default()));
    }
    list.render_help().ansi().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory as _;

    /// The most subcommands that a list without groups may have.
    const UNGROUPED_MAX: usize = 8;

    fn verbs(command: &Command) -> impl Iterator<Item = &Command> {
        command.get_subcommands().filter(|verb| !verb.is_hide_set() && verb.get_name() != "help")
    }

    /// Every command that users see, as laid out for the terminal.
    fn all_commands() -> Vec<Command> {
        let mut root = lay_out(Cli::command());
        root.build();
        let mut all = Vec::new();
        let mut pending = vec![&root];
        while let Some(command) = pending.pop() {
            all.push(command.clone());
            pending.extend(verbs(command));
        }
        all
    }

    #[test]
    fn the_full_help_has_every_option_with_its_whole_text() {
        let words = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut declared = Cli::command();
        declared.build();
        for mut command in all_commands() {
            let name = command.get_bin_name().unwrap_or("p2pctl").to_owned();
            let path = name.strip_prefix("p2pctl ");
            let original = path.map_or(&declared, |path| find(&declared, path).expect("a command"));
            let help = words(command.render_long_help().to_string());
            for arg in original.get_arguments() {
                let is_listed_by_root = arg.is_global_set() && path.is_some();
                if arg.is_hide_set() || is_listed_by_root || arg.get_id() == "help" {
                    continue;
                }
                let text = arg.get_long_help().or(arg.get_help()).expect("a description");
                assert!(help.contains(&words(format!("{arg} {text}"))), "{name}: {arg}\n{help}");
            }
        }
    }

    #[test]
    fn every_command_of_a_long_list_is_in_exactly_one_group() {
        for command in all_commands() {
            let mut names: Vec<&str> = verbs(&command).map(Command::get_name).collect();
            if groups(&command).is_empty() {
                assert!(names.len() <= UNGROUPED_MAX, "{command} needs groups");
                continue;
            }
            let mut listed: Vec<&str> =
                groups(&command).iter().flat_map(|group| group.commands).copied().collect();
            for name in &listed {
                assert!(find(&command, name).is_some(), "{command} has no {name}");
            }
            listed.retain(|name| !name.contains(' '));
            listed.sort_unstable();
            names.sort_unstable();
            assert_eq!(listed, names, "{command}");
        }
    }

    #[test]
    fn the_first_example_is_whole() {
        let text = "Examples:\n  # Why\n  p2pctl a \\\n      --b\n  p2pctl c\n\nMore.";
        assert_eq!(first_example(text), "  # Why\n  p2pctl a \\\n      --b\n");
    }
}
