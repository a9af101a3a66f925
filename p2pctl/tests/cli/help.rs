//! Help for users: completions, manual pages, the version, and suggestions for misspelt names.

use crate::support::{listed_verbs, p2pctl, screen::Screen, text};
use std::{ffi::OsStr, fs, net::TcpListener, os::unix::ffi::OsStrExt as _, path::Path, process::Command};

fn run(dir: &Path, args: &[&str]) -> (Option<i32>, String, String) {
    let output = p2pctl(dir).args(args).output().expect("ran");
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn completions_know_every_verb_and_flag() {
    let dir = tempfile::tempdir().expect("a directory");
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let (code, script, errors) = run(dir.path(), &["completions", shell]);
        assert_eq!(code, Some(0), "{errors}");
        for word in ["show-defaults", "join-token", "endpoint", "context"] {
            assert!(script.contains(word), "{shell}: {word}");
        }
        assert!(!script.contains("dev-node"), "{shell}: a verb that nobody types is offered");
    }
    let (_, script, _) = run(dir.path(), &["completions", "bash"]);
    fs::write(dir.path().join("script"), script).expect("written");
    // Without bash on this host, there is nothing to check.
    if let Ok(status) = Command::new("bash").arg("-n").arg(dir.path().join("script")).status() {
        assert!(status.success(), "bash reads it");
    }
    let (code, _, errors) = run(dir.path(), &["completions", "bsh"]);
    assert!(code == Some(2) && errors.contains("'bash'"), "{errors}");
}

#[test]
fn manual_pages_match_the_help() {
    let dir = tempfile::tempdir().expect("a directory");
    let (code, page, errors) = run(dir.path(), &["man"]);
    assert_eq!(code, Some(0), "{errors}");
    assert!(page.contains(".TH p2pctl 1") && page.contains("Exit codes:"), "{page}");
    let (code, printed, errors) = run(dir.path(), &["man", "--out", "man1"]);
    assert_eq!((code, printed.as_str()), (Some(0), "man1\n"), "{errors}");
    let page = fs::read_to_string(dir.path().join("man1/p2pctl-config-set.1")).expect("a page for each verb");
    assert!(page.contains("Use it instead of an editor"), "{page}");
    assert!(!dir.path().join("man1/p2pctl-dev-node.1").exists(), "what is hidden has no page");
    assert!(page.contains(".nf\n\\&Examples:\n\\&  p2pctl config set port 9001 \\-\\-file"), "{page}");
    let page = fs::read_to_string(dir.path().join("man1/p2pctl-services-register.1")).expect("a page");
    assert!(page.contains("Time between health checks"), "advanced options are described: {page}");
    let page = fs::read_to_string(dir.path().join("man1/p2p-node.1")).expect("a page for the daemon");
    assert!(page.contains(".TH p2p-node 1") && page.contains("accept\\-state\\-loss"), "{page}");
    let pages = fs::read_dir(dir.path().join("man1")).expect("there").flatten();
    let of_help = pages.filter(|page| page.file_name().to_string_lossy().contains("help")).count();
    assert_eq!(of_help, 0, "`help` repeats the others");
}

#[test]
fn the_version_names_the_source_of_the_build() {
    let dir = tempfile::tempdir().expect("a directory");
    let (code, long, _) = run(dir.path(), &["--version"]);
    let lines: Vec<&str> = long.lines().collect();
    assert_eq!((code, lines[0]), (Some(0), format!("p2pctl {}", env!("CARGO_PKG_VERSION")).as_str()));
    assert!(lines.iter().any(|line| line.starts_with("built   rustc 1.")), "{long}");
    assert!(lines.iter().any(|line| line.starts_with("target  ")), "{long}");
    let (_, short, _) = run(dir.path(), &["-V"]);
    assert_eq!(short, format!("{}\n", lines[0]));
}

/// Errors are printed after `error: `, so they begin with a small letter, like those of clap, the library and the nodes.
#[test]
fn errors_begin_with_a_small_letter() {
    let mut folders = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("src")];
    let (mut capitalized, mut checked) = (Vec::new(), 0);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).expect("sources").map(|entry| entry.expect("readable").path()) {
            if entry.is_dir() {
                folders.push(entry);
                continue;
            }
            let source = fs::read_to_string(&entry).expect("text");
            for call in ["Failure::", "context("].iter().flat_map(|call| source.split(call).skip(1)) {
                // In `other(format!("...`, `|| format!("...` and `"...`, only a few characters come before the text.
                let Some((before, text)) = call.split_once('"').filter(|(before, _)| before.len() < 60)
                else {
                    continue;
                };
                let mut letters = text.chars();
                let capital = letters.next().is_some_and(char::is_uppercase)
                    && letters.next().is_some_and(char::is_lowercase);
                checked += 1;
                // Hints are separate sentences.
                if capital && !before.contains(".hint") && !before.contains([';', '}', ',']) {
                    capitalized.push(format!(
                        "{}: {}",
                        entry.display(),
                        text.lines().next().unwrap_or_default()
                    ));
                }
            }
        }
    }
    assert!(checked > 60 && capitalized.is_empty(), "{checked} errors, with a capital: {capitalized:#?}");
}

#[test]
fn a_deploy_without_the_separator_explains_where_to_put_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let (code, _, error) = run(dir.path(), &["services", "deploy", "api", "systemctl", "restart", "api"]);
    assert_eq!(code, Some(2));
    assert!(error.contains("put `--` before the command"), "{error}");
}

#[test]
fn a_name_that_is_nearly_right_gets_the_right_one() {
    let dir = tempfile::tempdir().expect("a directory");
    for (line, right) in [
        ("clutser nodes", "'cluster'"),
        ("cluster nods", "'nodes'"),
        ("config show-default", "'show-defaults'"),
        ("--endpont x cluster nodes", "'--endpoint'"),
        ("cluster nodes -o jsn", "'json'"),
        // Verbs without their group.
        ("nodes", "'cluster nodes'"),
        ("evict worker-1", "'cluster evict'"),
        ("call shop.Orders/Get", "'rpc call'"),
        // One name, not its alias, too.
        ("clustr nodes", "exists: 'cluster'\n"),
        // Without a similar one, all of the group.
        (
            "token create",
            "tip: the subcommands of token are issue, exchange, rules, list, inspect, revoke, revocations\n",
        ),
        ("cluster create", "tip: the subcommands of cluster are nodes, "),
        ("create cluster", "unrecognized subcommand 'create'\n\nUsage"),
        ("version", "`p2pctl --version`"),
    ] {
        let (code, _, errors) = run(dir.path(), &line.split(' ').collect::<Vec<_>>());
        assert!(code == Some(2) && errors.contains(right), "{line}: {errors}");
    }
    // File names need not be valid UTF-8.
    let file = OsStr::from_bytes(b"--ca=caf\xe9.pem");
    let output = p2pctl(dir.path()).arg(file).arg("nodes").output().expect("ran");
    let errors = text(&output.stderr);
    assert!(output.status.code() == Some(2) && errors.contains("'cluster nodes'"), "{errors}");
}

#[test]
fn the_help_of_a_verb_covers_that_verb_and_points_to_the_global_options() {
    let dir = tempfile::tempdir().expect("a directory");
    let explains = |words: &[&str]| {
        let (_, help, _) = run(dir.path(), words);
        (help.contains("--endpoint <HOST"), help.contains("such as --endpoint and -o json: `p2pctl --help`"))
    };
    assert_eq!(explains(&["--help"]), (true, false));
    assert_eq!(explains(&["-h"]), (false, false));
    for verb in [["cluster", "--help"].as_slice(), &["cluster", "nodes", "--help"]] {
        assert_eq!(explains(verb), (false, true), "{verb:?}");
    }
    // A verb's own options take precedence over global ones of the same name.
    for (verb, own) in
        [(["certs", "verify", "-h"], "--ca <FILE>"), (["token", "revoke", "-h"], "--token <TOKEN")]
    {
        let (_, help, _) = run(dir.path(), &verb);
        assert!(help.contains(own), "{help}");
    }
}

#[test]
fn the_short_help_of_every_command_fits_on_one_screen() {
    const SCREEN_LINES: usize = 30;
    let dir = tempfile::tempdir().expect("a directory");
    let (mut pending, mut checked, mut too_high) = (vec![Vec::<String>::new()], 0, Vec::new());
    while let Some(path) = pending.pop() {
        let help = |flag, columns| {
            let output = p2pctl(dir.path()).args(&path).arg(flag).env("COLUMNS", columns).output();
            text(&output.expect("ran").stdout)
        };
        for columns in ["80", "100"] {
            let summary = help("-h", columns);
            assert!(summary.lines().last().is_some_and(|line| line.starts_with("`--help` ")), "{summary}");
            if summary.lines().count() > SCREEN_LINES {
                too_high.push(summary);
            }
        }
        checked += 1;
        for verb in listed_verbs(&help("--help", "100")) {
            pending.push([path.as_slice(), &[verb]].concat());
        }
    }
    assert!(checked > 80 && too_high.is_empty(), "{checked} commands, too high:\n{}", too_high.join("\n"));
}

#[test]
fn an_empty_variable_is_not_set_unless_it_is_a_credential() {
    let dir = tempfile::tempdir().expect("a directory");
    for arguments in [["health"].as_slice(), &["config", "get", "port"]] {
        let plain = p2pctl(dir.path()).args(arguments).output().expect("ran");
        let mut empty = p2pctl(dir.path());
        for name in ["ENDPOINT", "CA", "CONTEXT"] {
            empty.env(format!("P2PCTL_{name}"), "");
        }
        let empty = empty.env("P2P_CONFIG", "").args(arguments).output().expect("ran");
        assert_eq!((empty.status.code(), text(&empty.stderr)), (plain.status.code(), text(&plain.stderr)));
    }
}

#[test]
fn a_missing_verb_prints_help_regardless_of_the_environment() {
    let dir = tempfile::tempdir().expect("a directory");
    // Line breaks may differ when a variable has a value.
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    for group in [[""; 0].as_slice(), &["cluster"], &["cluster", "join-token"]] {
        let (code, data, help) = run(dir.path(), group);
        assert!(code == Some(2) && data.is_empty() && help.contains("Usage: p2pctl"), "{group:?}: {help}");
        let exported = p2pctl(dir.path()).args(group).env("P2PCTL_CA", "x").output().expect("ran");
        let output = text(&exported.stderr).replace("P2PCTL_CA=x", "P2PCTL_CA=");
        assert_eq!((exported.status.code(), words(&output)), (code, words(&help)), "{group:?}");
    }
}

#[test]
fn colours_are_for_terminals_and_for_who_wants_them() {
    let dir = tempfile::tempdir().expect("a directory");
    assert_eq!(run(dir.path(), &["certs", "generate"]).0, Some(0));
    let inspect = ["certs", "inspect", "certs/ca_cert.pem"];
    assert!(!run(dir.path(), &inspect).1.contains('\u{1b}'), "a pipe gets no colours");
    let at_terminal = |environment: &[(&str, &str)]| {
        Screen::open(p2pctl(dir.path()).args(inspect).envs(environment.iter().copied())).ends(0)
    };
    let output = at_terminal(&[]);
    assert!(output.contains("\u{1b}[2mHOLDER"), "{output:?}");
    for plain in [("NO_COLOR", "1"), ("TERM", "dumb")] {
        let output = at_terminal(&[plain]);
        assert!(output.contains("HOLDER") && !output.contains("\u{1b}["), "{plain:?}: {output:?}");
    }
}

#[test]
fn a_waiting_command_names_its_target_and_respects_the_timeout() {
    let dir = tempfile::tempdir().expect("a directory");
    // It accepts connections and stays silent.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = silent.local_addr().expect("bound");
    let run = |verb: &'static str| {
        let mut command = p2pctl(dir.path());
        command.args(["--endpoint", &format!("http://{endpoint}"), "--timeout", "1s"]).args(verb.split(' '));
        (verb, Screen::open(&mut command))
    };
    let verbs = [
        "health",
        "metrics",
        "cluster nodes",
        "cluster status",
        "cluster why w-1",
        "cluster events",
        "rpc list",
        "rpc describe shop.Orders",
        "rpc call shop.Orders/Get",
        "rpc broadcast shop.Orders/Get",
        "services list",
        "services enable shop.Orders",
        "token revocations",
        "top --once",
        // A reload may take longer by default, but not longer than --timeout.
        "config reload",
    ];
    let running = verbs.map(run);
    for (verb, screen) in running {
        let output = screen.ends(8);
        let prints_either = |words: [&str; 2]| words.iter().any(|words| output.contains(words));
        assert!(prints_either(["| waiting for ", "| the node reads "]), "{verb}: {output:?}");
        assert!(prints_either(["did not answer within 1s", "no answer in time"]), "{verb}: {output:?}");
    }
}
