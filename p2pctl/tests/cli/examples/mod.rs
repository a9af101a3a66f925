//! Runs every example of every `--help`, as printed.
//!
//! | file | what it does |
//! |---|---|
//! | `mod` | finds the examples, and runs the examples that need only a shell beside a local cluster |
//! | `sessions` | runs the others at terminals of simulated hosts, where they get input and are interrupted |
//! | `process` | support: a process with services to register |

mod process;
mod sessions;

use crate::support::{Dev, issuer, listed_verbs, p2pctl, text, upstream::descriptors};
use p2p_identity::{ExpectedIdentity, GenerateRequest, IdentityFiles, NodeIdentity, UnixTime, generate};
use p2p_types::Role;
use sessions::{CLUSTER, FILES, HOSTS, Step, on_hosts, play};
use std::{
    collections::BTreeSet,
    fs,
    net::TcpListener,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    process::Command,
};

/// Examples that exit with 6: something was found.
const FINDS: &[&str] = &[
    "p2pctl cluster evict worker-3 --yes -o json | jq .missing",
    // The default still allows coordinators and tokens.
    "p2pctl policy disallow db.orders --caller node --caller token --dry-run",
    // Earlier examples leave services without a server.
    "p2pctl doctor",
    "p2pctl doctor --expires-within 14d",
    "p2pctl doctor --expires-within 90d -o json | jq -r '.items[] | \"\\(.subject): \\(.fix)\"'",
];

/// The examples share a cluster, and those of these verbs depend on what earlier ones leave behind. They run in this order,
/// after those of the other verbs in the same list.
const ORDER: &[&str] = &[
    "certs",
    "ca",
    "cluster",
    "join-token",
    "rpc",
    "services",
    "drain",
    "listeners",
    "policy",
    "token",
    "config",
    "context",
    "top",
    "doctor",
    "health",
    "metrics",
];

/// Collects the examples of the verb `path` and of all below it.
fn examples(dir: &Path, path: &[String], collected: &mut Vec<String>) {
    let output = p2pctl(dir).args(path).arg("--help").output().expect("ran");
    let help = text(&output.stdout).replace("\\\n      ", "");
    assert!(output.status.success(), "{path:?}: {}", text(&output.stderr));
    let section = |title: &str| {
        let lines = help.lines().skip_while(move |line| *line != title).skip(1);
        lines.take_while(|line| !line.is_empty()).map(str::to_owned).collect::<Vec<_>>()
    };
    // An example starts its line; two spaces separate it from its explanation.
    let lines = section("Examples:").into_iter().filter(|line| line.contains("p2pctl"));
    collected.extend(lines.map(|line| line.trim().split("  ").next().unwrap_or_default().to_owned()));
    let mut verbs = listed_verbs(&help);
    verbs.sort_by_key(|verb| ORDER.iter().position(|name| name == verb));
    for verb in verbs {
        examples(dir, &[path, &[verb]].concat(), collected);
    }
}

/// Creates the files that the examples refer to.
fn furnish(dir: &Path, dev: &Dev) {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    fs::create_dir_all(dir.join("bin")).expect("made");
    symlink(env!("CARGO_BIN_EXE_p2pctl"), dir.join("bin/p2pctl")).expect("made");
    // The examples of `services deploy` restart nothing.
    for program in ["ssh", "systemctl"] {
        let path = dir.join("bin").join(program);
        fs::write(&path, "#!/bin/sh\n").expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("ours");
    }
    fs::create_dir(dir.join("config")).expect("made");
    for name in ["coordinator.yaml", "worker.yaml", "policy.yaml"] {
        fs::copy(repository.join("config").join(name), dir.join("config").join(name)).expect("copied");
    }
    // The default directory of `p2pctl dev`.
    symlink(dev.directory.path().join("dev"), dir.join(".p2p-dev")).expect("made");
    fs::write(dir.join("request.json"), "{\"message\": \"hello\"}").expect("written");
    for directory in [".local/share/bash-completion/completions", ".zfunc", ".config/fish/completions"] {
        fs::create_dir_all(dir.join(directory)).expect("made");
    }
    fs::create_dir(dir.join("certs")).expect("made");
    for name in ["ca_cert.pem", "ca_key.pem", "admin_cert.pem", "admin_key.pem"] {
        fs::copy(dev.directory.path().join("dev/certs").join(name), dir.join("certs").join(name))
            .expect("copied");
    }
    let token = works(dev, dir, &["token", "issue", "--subject", "ci", "--scope", "shop.*"]);
    fs::write(dir.join("leaked.token"), &token).expect("written");
    fs::write(dir.join("dana.token"), token).expect("written");
    let id_token = issuer::start(&dir.join(".p2p-dev/coordinator-1/config.yaml"), "shop-prod-deploy");
    fs::write(dir.join("id.token"), id_token).expect("written");
    works(dev, dir, &["config", "reload"]);
    fs::write(dir.join("shop.bin"), descriptors("Orders")).expect("written");
}

/// Runs a verb that must succeed, and returns its output.
fn works(dev: &Dev, dir: &Path, arguments: &[&str]) -> String {
    let output = dev.environment(env!("CARGO_BIN_EXE_p2pctl"), dir).args(arguments).output().expect("ran");
    assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

/// The words for a shell to run an example and exit with the code of p2pctl. A program that reads its output must succeed,
/// unless this host does not have it.
fn script(example: &str) -> String {
    let Some((command, reader)) = example.split_once(" | ") else { return example.to_owned() };
    let program = reader.split(' ').next().unwrap_or_default();
    let lookup = Command::new("sh").args(["-c", &format!("command -v {program}")]).output();
    if !lookup.expect("a shell").status.success() {
        p2p_testkit::skip(&format!("{program} is missing, so the example runs without it: {example}"));
        return command.to_owned();
    }
    format!("{{ {command}; echo $? >status; }} | {reader} && exit $(cat status)")
}

#[test]
fn every_example_runs_as_it_is_printed() {
    let dir = tempfile::tempdir().expect("a directory");
    // This test makes more calls per second than the limits allow a user.
    let dev = Dev::with(3, &[("P2PNODE_RATE_LIMIT_ENABLED", "false"), ("NO_PROXY", "127.0.0.1")]);
    furnish(dir.path(), &dev);
    let mut all = Vec::new();
    examples(dir.path(), &[], &mut all);
    assert!(all.len() > 100, "the examples are found: {}", all.len());

    let path = format!("{}:{}", dir.path().join("bin").display(), std::env::var("PATH").unwrap_or_default());
    // These run in their sessions.
    let mut covered: BTreeSet<&str> =
        sessions::ALL.into_iter().flatten().copied().filter_map(Step::example).collect();
    for example in &covered {
        assert!(all.iter().any(|printed| printed == example), "no longer printed: {example}");
    }
    // It accepts connections, which is enough for its health check.
    let process = TcpListener::bind("127.0.0.1:0").expect("a port");
    let upstream = format!("http://{}", process.local_addr().expect("an address"));
    // Another address, since a deploy drains all services of one process.
    let database = TcpListener::bind("127.0.0.1:0").expect("a port");
    let database_url = format!("tcp://{}", database.local_addr().expect("an address"));
    let orders = ["services", "register", "shop.Orders", "--upstream", &upstream];
    let orders = [orders.as_slice(), &["--descriptors", "shop.bin", "--health", "tcp"]].concat();
    let worker = format!("127.0.0.1:{}", dev.port + 1);
    let at_worker = ["--endpoint", worker.as_str()];
    let mut wrong = Vec::new();
    for example in &all {
        if !covered.insert(example) {
            continue;
        }
        // The previous example may have removed it.
        if example.starts_with("p2pctl services ")
            && example.contains(" shop.Orders")
            && !example.contains(" register ")
        {
            works(&dev, dir.path(), &orders);
        }
        // The first grant of a service takes its providers from the cluster.
        if example == "p2pctl policy allow db.orders --workload shop --user shop --nodes 'web-*'" {
            works(&dev, dir.path(), &["services", "register", "db.orders", "--upstream", &database_url]);
        }
        // A deploy needs a second instance.
        let is_deploy = example.starts_with("p2pctl services deploy ");
        if is_deploy {
            works(&dev, dir.path(), &[&orders, &at_worker[..]].concat());
            works(
                &dev,
                dir.path(),
                &["services", "enable", "shop.Orders", "--node", "worker-1", "--wait", "30s"],
            );
        }
        let mut shell = dev.environment("sh", dir.path());
        shell.env("PATH", &path).env("HOME", dir.path());
        shell.env("P2PCTL_ID_TOKEN", "@id.token");
        let output = shell.args(["-c", &script(example)]).output().expect("a shell");
        let code = output.status.code();
        if code != Some(0) && !(code == Some(6) && FINDS.contains(&example.as_str())) {
            wrong.push(format!("$ {example}\n{}[{}]", text(&output.stderr), output.status));
        }
        if is_deploy {
            works(
                &dev,
                dir.path(),
                &[&["services", "deregister", "shop.Orders", "--yes"], &at_worker[..]].concat(),
            );
        }
    }
    assert!(wrong.is_empty(), "{} of {} examples fail:\n{}", wrong.len(), covered.len(), wrong.join("\n"));
}

#[test]
fn examples_for_files_run_at_a_terminal() {
    on_hosts(|| {
        fs::create_dir("config").expect("made");
        fs::write("config/worker.yaml", include_str!("../../../../config/worker.yaml")).expect("written");
        play(FILES);
    });
}

#[test]
fn examples_for_a_cluster_run_at_a_terminal() {
    on_hosts(|| {
        process::start("127.0.0.1:50051", None);
        process::start("127.0.0.1:5432", None);
        process::start("127.0.0.1:8443", Some(search().server_config().into()));
        play(CLUSTER);
    });
}

/// The certificate of the process that provides shop.Search, and its CA in the file that the example names.
fn search() -> NodeIdentity {
    let request = GenerateRequest {
        out: "search".into(),
        cluster_id: None,
        nodes: vec![("search".parse().expect("an id"), Role::Worker)],
        sans: Vec::new(),
        days: 1,
        self_signed: false,
        force: false,
    };
    generate(&request, UnixTime::now()).expect("certificates");
    fs::copy("search/ca_cert.pem", "search_ca.pem").expect("copied");
    let [cert, key, ca_cert, ca_key] =
        ["search_cert", "search_key", "ca_cert", "ca_key"].map(|name| format!("search/{name}.pem").into());
    let expected = ExpectedIdentity {
        node_id: "search".parse().expect("an id"),
        cluster_id: None,
        coordinator: false,
        may_be_standalone: false,
    };
    NodeIdentity::load(&IdentityFiles { cert, key, ca_cert, ca_key }, &expected, UnixTime::now())
        .expect("usable")
}

#[test]
fn examples_for_hosts_run_at_a_terminal() {
    on_hosts(|| play(HOSTS));
}
