//! Safe defaults for credentials: no credential is empty, nameless, or saved for all to read.

use crate::support::{Dev, p2pctl, text};
use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
};

#[test]
fn an_empty_credential_does_not_fall_back_to_the_admin_of_the_context() {
    let dev = Dev::start();
    let home = dev.directory.path();
    fs::write(home.join("empty"), "\n").expect("written");
    assert!(p2pctl(home).args(["cluster", "nodes"]).output().expect("ran").status.success());
    let refusal = |variables: &[(&str, &str)], flags: &[&str]| {
        let mut command = p2pctl(home);
        let output = command.envs(variables.iter().copied()).args(["cluster", "nodes"]).args(flags).output();
        let output = output.expect("ran");
        assert_eq!(output.status.code(), Some(2), "{variables:?} {flags:?}: {output:?}");
        text(&output.stderr)
    };
    for name in ["P2PCTL_TOKEN", "P2PCTL_CERT", "P2PCTL_KEY"] {
        assert!(refusal(&[(name, "")], &[]).contains(&format!("{name} is set, but empty")));
    }
    assert!(refusal(&[("P2PCTL_TOKEN", " ")], &[]).contains("P2PCTL_TOKEN is set, but empty"));
    assert!(refusal(&[], &["--token", ""]).contains("--token is empty"));
    assert!(refusal(&[], &["--token", "@empty"]).contains("the token in empty is empty"));
    assert!(refusal(&[], &["--token", "-"]).contains("the token on stdin is empty"));
    refusal(&[], &["--cert", "", "--key", ""]);
    refusal(&[], &["--cert", "empty", "--key", "empty"]);

    // A flag overrides the variable, and an exchange needs no credentials.
    let issued = p2pctl(home).args(["token", "issue", "--subject", "a", "--view"]).output().expect("ran");
    let with_empty_variable = |words: &[&str]| p2pctl(home).env("P2PCTL_TOKEN", "").args(words).output();
    let listed = with_empty_variable(&["cluster", "nodes", "--token", text(&issued.stdout).trim()]);
    assert!(listed.expect("ran").status.success());
    let exchanged = with_empty_variable(&["token", "exchange", "--id-token", "a.b.c"]).expect("ran");
    assert_eq!(exchanged.status.code(), Some(4), "the coordinator has judged it: {exchanged:?}");
}

/// Runs `line` with its output in a file that has `mode`. Returns the file's mode afterwards, and stderr.
fn saved(home: &Path, line: &str, mode: u32) -> (u32, String) {
    let path = home.join("saved");
    let file = File::create(&path).expect("created");
    file.set_permissions(Permissions::from_mode(mode)).expect("ours");
    let output = p2pctl(home).args(line.split(' ')).stdout(file).output().expect("ran");
    let metadata = path.metadata().expect("there");
    assert!(output.status.success() && metadata.len() > 0, "{line}: {output:?}");
    (metadata.mode() & 0o7777, text(&output.stderr))
}

#[test]
fn a_file_that_gets_a_secret_is_closed_to_others() {
    let dev = Dev::start();
    let home = dev.directory.path();
    let services =
        "services: [{name: a, upstream: 'tcp://127.0.0.1:1', health_url: 'http://127.0.0.1:2/?k=s3cret'}]";
    fs::write(home.join("node.yaml"), services).expect("written");
    for line in [
        "token issue --subject a --view",
        "cluster join-token create --node w-9 -o json",
        r#"rpc call p2p.v1.AuthService/IssueToken {"subject":"a","scope":["a.*"]}"#,
        "config get services --file node.yaml",
    ] {
        let (mode, output) = saved(home, line, 0o666);
        assert!(mode == 0o660 && output.contains("from 0666 to 0660"), "{line}: {mode:o}, {output}");
        let (mode, output) = saved(home, line, 0o600);
        assert!(mode == 0o600 && !output.contains("the mode"), "{line}: {mode:o}, {output}");
    }
    for line in ["cluster nodes", "config get port --file node.yaml"] {
        assert_eq!(saved(home, line, 0o644).0, 0o644, "{line}");
    }
}

#[test]
fn a_join_token_needs_a_name_or_a_pattern() {
    let dev = Dev::start();
    let run = |line: &str| p2pctl(dev.directory.path()).args(line.split(' ')).output().expect("ran");
    for (line, advice) in [
        ("cluster join-token create --uses 2", "A pattern makes its hosts ephemeral"),
        ("cluster join-token create --role coordinator", "--node NAME"),
    ] {
        let refused = run(line);
        assert!(refused.status.code() == Some(2) && text(&refused.stderr).contains(advice), "{refused:?}");
    }
    assert!(text(&run("cluster join-token list -o json").stdout).contains("\"items\": []"));
}
