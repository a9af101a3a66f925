//! docs/cli.md: a section for each command, with the text, options and examples of its `--help`.

use super::{assert_page, cell, plain};
use crate::{cli::Cli, help};
use clap::{Arg, Command, CommandFactory as _};
use p2p_node::app::Arguments;
use std::{collections::BTreeSet, fs, path::Path};

/// The `kind` of each command's structured output.
const KINDS: &[(&str, &str)] = &[
    ("ca backup", "`CaBackup`"),
    ("ca restore", "`CaRestored`"),
    ("ca rotate", "`CaRotation`"),
    ("certs generate", "`FileList`"),
    ("certs inspect", "`CertificateList`"),
    ("certs issue", "`FileList`"),
    ("certs revoke", "`AdminRevocation`"),
    ("certs verify", "`VerificationList`"),
    ("cluster events", "`EventList`, `Event` with `--follow`, `Missed` with `--follow`"),
    ("cluster evict", "`Eviction`"),
    ("cluster forget", "`ForgottenNode`"),
    ("cluster join-token create", "`JoinToken`"),
    ("cluster join-token list", "`JoinTokenList`"),
    ("cluster join-token revoke", "`JoinToken`"),
    ("cluster nodes", "`NodeList`"),
    ("cluster readmit", "`Readmission`"),
    ("cluster status", "`ClusterStatus`"),
    ("cluster why", "`Why`"),
    ("config diff", "`ConfigDifferenceList`, `RunningDifferenceList` with `--running`"),
    ("config get", "`SettingList`, `Setting` with `KEY`"),
    ("config init", "`File`"),
    ("config reload", "`ConfigReload`"),
    ("config set", "`ConfigChange`"),
    ("config show-defaults", "`KeyList`"),
    ("config unset", "`ConfigChange`"),
    ("config validate", "`ConfigValidation`"),
    ("context current", "`Context`"),
    ("context list", "`ContextList`"),
    ("context remove", "`Context`"),
    ("context use", "`Context`"),
    ("dev", "`DevCluster`"),
    ("doctor", "`Findings`"),
    ("health", "`Health`"),
    ("init", "`Host`"),
    ("join", "`Host`"),
    ("leave", "`Host`"),
    ("listeners add", "`ListenerChange`"),
    ("listeners list", "`ListenerList`"),
    ("listeners remove", "`ListenerChange`"),
    ("metrics", "`MetricList`"),
    ("policy allow", "`PolicyChange`, `PolicyEdit` with `--file` or `--dry-run`"),
    ("policy apply", "`PolicyChange`"),
    ("policy check", "`PolicyCheck`"),
    ("policy default", "`PolicyChange`, `PolicyEdit` with `--file` or `--dry-run`"),
    ("policy diff", "`PolicyDiff`"),
    ("policy disallow", "`PolicyChange`, `PolicyEdit` with `--file` or `--dry-run`"),
    ("policy get", "`Policy`"),
    ("policy history", "`PolicyHistory`"),
    ("policy rollback", "`PolicyChange`"),
    ("policy who", "`PolicyAccessList`"),
    ("rpc broadcast", "`BroadcastResult`"),
    ("rpc describe", "`ServiceDescription`"),
    ("rpc explain", "`Explanation`"),
    ("rpc list", "`MethodList`"),
    ("rpc tap", "`Call`, `Missed`"),
    ("services deploy", "`Deployment`"),
    ("services deregister", "`Deregistration`"),
    ("services disable", "`Service`"),
    ("services drain", "`Service`"),
    ("services enable", "`Service`"),
    ("services list", "`ServiceList`"),
    ("services register", "`Service`"),
    ("services stats", "`ServiceStats`"),
    ("token inspect", "`AccessTokenInspection`"),
    ("token issue", "`AccessToken`"),
    ("token list", "`TokenList`"),
    ("token revocations", "`RevocationList`"),
    ("token revoke", "`Revocation`"),
    ("token rules", "`ExchangeRuleList`"),
    ("top", "`Top` with `--once`"),
];

#[test]
fn the_page_of_commands_has_the_help_of_each() {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let mut page = overview(&root);
    page += "\n## Global options\n\nEvery command of `p2pctl` accepts these options.\n";
    page += &options(root.get_arguments().filter(|arg| arg.is_global_set()));
    page += &examples(&root);
    for command in subcommands(&root) {
        page += &sections(command, "##");
    }
    let mut node = Arguments::command();
    node.build();
    page += &sections(&node, "##");
    assert_page("cli.md", &page);
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
}

/// The command as it is typed, such as `p2pctl services deploy`.
fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

/// The subcommands of `parent`, in the groups of its help.
fn overview(parent: &Command) -> String {
    let groups = help::groups(parent);
    if groups.is_empty() {
        return table_of(subcommands(parent));
    }
    let mut text = String::new();
    for group in groups {
        text += &format!("\n**{}**\n", group.title);
        text += &table_of(group.commands.iter().map(|name| help::find(parent, name).expect("a command")));
    }
    text
}

/// A table of `commands`, with links to their sections.
fn table_of<'a>(commands: impl Iterator<Item = &'a Command>) -> String {
    let mut table = "\n| command | description |\n|---|---|\n".to_owned();
    for command in commands {
        let name = full_name(command);
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        table += &format!("| [`{name}`](#{}) | {} |\n", name.replace(' ', "-"), prose_cell(&about));
    }
    table
}

/// The section of `command`, followed by those of its subcommands.
fn sections(command: &Command, heading: &str) -> String {
    let name = full_name(command);
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    let mut text = format!("\n{heading} {name}\n");
    for paragraph in about.split("\n\n") {
        text += &format!("\n{}.\n", prose(paragraph.trim_end_matches('.')));
    }
    if command.has_subcommands() {
        text += &overview(command);
    } else {
        let usage = command.clone().render_usage().to_string();
        text += &format!("\n```usage\n{}\n```\n", usage.trim_start_matches("Usage: "));
        text += &options(command.get_arguments().filter(|arg| !arg.is_global_set()));
    }
    text += &examples(command);
    if let Some((_, kinds)) = KINDS.iter().find(|(verb, _)| name == format!("p2pctl {verb}")) {
        text += &format!("\nThe `kind` of the [structured output](#output) is {kinds}.\n");
    }
    for subcommand in subcommands(command) {
        text += &sections(subcommand, "###");
    }
    text
}

/// The table of `arguments`, or nothing if the command has only --help.
fn options<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    // As in the help, the everyday options come first.
    let mut arguments: Vec<&Arg> = arguments.collect();
    arguments.sort_by_key(|arg| arg.get_help_heading().is_some());
    let mut rows = String::new();
    for arg in arguments {
        if arg.is_hide_set() || ["help", "version"].contains(&arg.get_id().as_str()) {
            continue;
        }
        let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
        let name = format!("{short}{arg}").replace('|', "\\|");
        rows += &format!("| `{name}` | {} |\n", description(arg));
    }
    if rows.is_empty() { rows } else { format!("\n| option | description |\n|---|---|\n{rows}") }
}

/// The help of an option, with its values, default and environment variable.
fn description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut sentences: Vec<String> =
        help.split("\n\n").map(|paragraph| prose_cell(paragraph.trim_end_matches('.'))).collect();
    if arg.get_action().takes_values() {
        let values: Vec<String> =
            arg.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
        if !values.is_empty() {
            sentences.push(format!("Values: {}", values.join(", ")));
        }
        let defaults: Vec<String> =
            arg.get_default_values().iter().map(|value| format!("`{}`", value.display())).collect();
        if !defaults.is_empty() && !arg.is_hide_default_value_set() {
            sentences.push(format!("Default: {}", defaults.join(", ")));
        }
    }
    if let Some(variable) = arg.get_env() {
        sentences.push(format!("Environment variable: `{}`", variable.display()));
    }
    sentences.join(". ") + "."
}

/// The text below the options of `command`. Its indented lines are examples, or lists such as the keys of `top`.
fn examples(command: &Command) -> String {
    let after_help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let lines: Vec<&str> = after_help.lines().collect();
    let mut text = String::new();
    let mut language = "usage";
    for run in lines.chunk_by(|one, next| one.starts_with("  ") == next.starts_with("  ")) {
        if run[0].starts_with("  ") {
            let block: Vec<&str> = run.iter().map(|line| &line[2..]).collect();
            text += &format!("\n```{language}\n{}\n```\n", block.join("\n"));
            continue;
        }
        let joined = run.join("\n");
        for paragraph in joined.split("\n\n").map(str::trim).filter(|paragraph| !paragraph.is_empty()) {
            text += &format!("\n{}\n", prose(paragraph));
            language = if paragraph.starts_with("Example") { "sh example" } else { "usage" };
        }
    }
    text
}

/// Help text as Markdown. A flag becomes code, so that no renderer turns its hyphens into a dash.
fn prose(text: &str) -> String {
    plain(&flags_as_code(text))
}

fn prose_cell(text: &str) -> String {
    cell(&flags_as_code(text))
}

fn flags_as_code(text: &str) -> String {
    let mut is_in_code = false;
    let mut words = Vec::new();
    for word in text.split(' ') {
        let flag = word.trim_end_matches([',', '.', ';', ':', ')']);
        if !is_in_code && flag.starts_with("--") && !flag.contains('`') {
            words.push(format!("`{flag}`{}", &word[flag.len()..]));
        } else {
            words.push(word.to_owned());
        }
        if word.matches('`').count() % 2 == 1 {
            is_in_code = !is_in_code;
        }
    }
    words.join(" ")
}

#[test]
fn the_page_of_commands_names_every_kind_of_output() {
    // Every command can print these two.
    let mut listed = BTreeSet::from(["Error".to_owned(), "Note".to_owned()]);
    for (name, kinds) in KINDS {
        let exists =
            name.split(' ').try_fold(Cli::command(), |group, word| group.find_subcommand(word).cloned());
        assert!(exists.is_some(), "{name} is no command");
        listed.extend(kinds.split(", ").filter_map(|kind| kind.split('`').nth(1)).map(str::to_owned));
    }
    let mut printed = BTreeSet::new();
    add_kinds(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), &mut printed);
    assert_eq!(listed, printed, "KINDS is out of date");
}

/// Finds the kinds that the source files below `directory` pass to [`crate::output::Output`].
fn add_kinds(directory: &Path, kinds: &mut BTreeSet<String>) {
    let before =
        [".list(\"", ".next_list(\"", ".object(\"", ".next(\"", ".print_to_stderr(\"", "constKIND:&str=\""];
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("readable").path();
        if path.is_dir() {
            add_kinds(&path, kinds);
            continue;
        }
        // Without spaces, since rustfmt may break a line before the kind.
        let text: String = fs::read_to_string(&path).expect("text").split_whitespace().collect();
        for call in before {
            let found = text.split(call).skip(1).filter_map(|rest| rest.split('"').next());
            kinds.extend(found.map(str::to_owned));
        }
    }
}
