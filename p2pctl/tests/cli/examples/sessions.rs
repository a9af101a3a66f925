//! Sessions of a user at a terminal, with the examples that prompt or run until Ctrl-C, set up hosts, or name addresses
//! and paths of a host. `scripts/lib/hosts.sh` simulates the hosts.

use super::script;
use crate::support::{screen::Screen, text};
use p2p_testkit::{assert_passed, is_rerun, rerun, skip};
use std::{env, path::Path, process::Command};

/// The exit code of `scripts/lib/hosts.sh` where hosts cannot be simulated.
const IMPOSSIBLE: i32 = 77;

/// What to type while a command runs, each after a text on the screen.
type Keys = &'static [(&'static str, &'static str)];

const CTRL_C: &str = "\u{3}";
const YES: Keys = &[("[y/N] ", "y\n")];
const PASSPHRASE: &str = "correct horse battery\n";
const NEW_PASSPHRASE: Keys = &[("New passphrase", PASSPHRASE), ("Repeat the", PASSPHRASE)];

/// What differs each time, so that the help prints something in its place or leaves it to the reader, and the shell's words
/// for it.
const PLACEHOLDERS: [(&str, &str); 3] = [
    ("p2pjoin1.ChBxX", "$(cat join-token)"),
    ("join - --service", "join - <join-token --service"),
    ("0f6c1d3a9b2e4c5d8e7f00112233445a", "$(cat token-id)"),
];

/// A line that the user types.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// Something that the next examples need.
    Before(&'static str),
    /// An example.
    Example(&'static str, Keys),
    /// An example for the host worker-1.
    OnWorker(&'static str, Keys),
    /// A command that prints this text when it is ready, and runs until Ctrl-C at the end of the session. An example if it
    /// is one of p2pctl.
    Running(&'static str, &'static str),
}

use Step::{Before, Example, OnWorker, Running};

/// All sessions.
pub(crate) const ALL: [&[Step]; 3] = [FILES, CLUSTER, HOSTS];

/// Certificates, backups and configurations.
pub(crate) const FILES: &[Step] = &[
    Before("p2pctl certs generate"),
    Example("p2pctl ca backup --out shop-ca.backup", NEW_PASSPHRASE),
    Before("rm -r certs"),
    Example("p2pctl ca restore shop-ca.backup", &[("Passphrase of", PASSPHRASE)]),
    Before("rm -r certs"),
    Example("p2pctl ca restore shop-ca.backup --passphrase-file -", &[("", "correct horse battery\n\u{4}")]),
    Before("rm shop-ca.backup && echo correct horse battery >/run/secrets/ca-passphrase"),
    Example("p2pctl ca backup --out shop-ca.backup --passphrase-file /run/secrets/ca-passphrase", &[]),
    Before("rm -r certs"),
    Example(
        "p2pctl certs generate --cluster-id shop --node coordinator-1:coordinator --node api-1 --san 10.0.0.7",
        &[],
    ),
    Before("rm -r certs && p2pctl certs generate --endpoint 127.0.0.1:8002"),
    Running("p2p-node --config config/worker.yaml", "listening"),
    Example("p2pctl config set log_level debug --reload --file config/worker.yaml", &[]),
];

/// A local cluster. Its worker-1 has the zone, label and service that examples name.
pub(crate) const CLUSTER: &[Step] = &[
    Example("p2pctl dev --once", &[]),
    Example("p2pctl dev --workers 5 --base-port 9001 --dir scratch", &[("Ctrl-C stops all nodes", CTRL_C)]),
    Before("p2pctl config set zone zone-a --file .p2p-dev/worker-1/config.yaml"),
    Before("p2pctl config set labels '{disk: ssd}' --file .p2p-dev/worker-1/config.yaml"),
    Before(
        "p2pctl config set services '[{name: shop.Cache, upstream: \"http://127.0.0.1:50051\"}]' \
         --file .p2p-dev/worker-1/config.yaml",
    ),
    // The session types faster than a user.
    Before("p2pctl config set rate_limit_default_burst 200 --file .p2p-dev/coordinator-1/config.yaml"),
    Running("p2pctl dev", "Ctrl-C stops all nodes"),
    Before(
        "p2pctl config init --file worker-3.yaml --role worker --node-id worker-3 --port 8004 \
         --coordinator-address 127.0.0.1:8001",
    ),
    Running(
        "p2pctl cluster join-token create --node worker-3 | p2p-node --config worker-3.yaml --join -",
        "listening",
    ),
    Example("p2pctl cluster nodes --watch", &[("worker-3", CTRL_C)]),
    Example("p2pctl cluster status --watch", &[("healthy", CTRL_C)]),
    Example("p2pctl cluster events --follow", &[("worker-3", CTRL_C)]),
    Example("p2pctl services list --watch", &[("shop.Cache", CTRL_C)]),
    Example("p2pctl rpc tap", &[("Waiting", CTRL_C)]),
    Example("p2pctl rpc tap 'shop.Orders/*' --errors", &[("Waiting", CTRL_C)]),
    Example("p2pctl rpc tap --slower-than 1s --caller workload:web -o json", &[("Waiting", CTRL_C)]),
    Example("p2pctl top", &[("worker-3", "q")]),
    Example("p2pctl top --sort calls --filter zone-a", &[("worker-1", "q")]),
    Example(
        "p2pctl rpc broadcast shop.Cache/Flush '{\"prefix\": \"users/\"}' --role worker --label disk=ssd",
        &[],
    ),
    Example("p2pctl services register shop.Orders --upstream http://127.0.0.1:50051", &[]),
    Example(
        "p2pctl services register 'shop.*' --upstream http://127.0.0.1:50051 --instance blue --stream-idle-timeout 0",
        &[],
    ),
    Example("p2pctl services register --upstream http://127.0.0.1:50051", &[]),
    Example(
        "p2pctl services register shop.Search --upstream https://localhost:8443 --tls-ca search_ca.pem --max-concurrent 64 --label release=blue",
        &[],
    ),
    Example("p2pctl services register db.orders --upstream postgres://127.0.0.1", &[]),
    Example(
        "p2pctl policy allow db.orders --workload me --user $(id -u) --nodes worker-1 --listen 15433",
        &[],
    ),
    Example("p2pctl listeners add db.orders --listen 25432 --file .p2p-dev/coordinator-1/config.yaml", &[]),
    Example("p2pctl listeners remove db.orders --file .p2p-dev/coordinator-1/config.yaml", &[]),
    Example("p2pctl services connect db.orders --listen 127.0.0.1:15432", &[("Listening", CTRL_C)]),
    Example("p2pctl services connect --listen 127.0.0.1:12379 --namespace staging", &[("Listening", CTRL_C)]),
    Before(
        "p2pctl cluster join-token create --node worker-4 -o json | sed -n 's/.*\"id\": \"\\(.*\\)\".*/\\1/p' >token-id",
    ),
    Example("p2pctl cluster join-token revoke 0f6c1d3a9b2e4c5d8e7f00112233445a", &[]),
    Example("p2pctl cluster evict worker-3", YES),
    Example("p2pctl ca rotate", YES),
    // As the rotation advises.
    Before("p2pctl certs issue --admin admin --out .p2p-dev/certs --force"),
    Example("p2pctl ca rotate --no-wait --yes", &[]),
    // This comes last, since it may leave those workers outside the cluster.
    Example("p2pctl ca rotate --force worker-1 --force worker-2", YES),
];

/// Two hosts become a cluster, of which the second leaves and joins in every way. Then the first one begins another.
pub(crate) const HOSTS: &[Step] = &[
    Example("p2pctl init --advertise 203.0.113.7 --port 9001 --dry-run", &[]),
    Example("p2pctl init", &[]),
    Example("p2pctl cluster join-token create --node worker-1 | ssh host p2pctl join -", &[]),
    Example("p2pctl --endpoint 10.0.0.7:8001 health -o json", &[]),
    Example("p2pctl --endpoint worker-1:8001 token revocations -o json | jq '.items[].name'", &[]),
    OnWorker("p2pctl leave", YES),
    OnWorker("p2pctl leave --purge", YES),
    Example("p2pctl cluster forget worker-1", &[]),
    Before(NEW_TOKEN),
    OnWorker("p2pctl join @/root/join-token --zone rack-7 --dry-run", &[]),
    OnWorker("p2pctl join p2pjoin1.ChBxX", &[]),
    OnWorker("p2pctl leave --purge --yes -o json", &[]),
    Before(NEW_TOKEN),
    OnWorker("p2pctl join - --service shop.Orders=http://127.0.0.1:50051", &[]),
    Example("p2pctl --endpoint 10.0.0.7:8001 services list -o json | jq '.items[].upstream'", &[]),
    Example("p2pctl ca backup --ca-dir /etc/p2p/certs --out /media/usb/shop-ca.backup", NEW_PASSPHRASE),
    Before("p2pctl leave --purge --yes"),
    Example(
        "p2pctl ca restore /media/usb/shop-ca.backup --ca-dir /etc/p2p/certs",
        &[("Passphrase of", PASSPHRASE)],
    ),
    Before("p2pctl leave --purge --yes"),
    Example("p2pctl init --cluster-id shop --node c-1 --san c-1.example.com", &[]),
    Example(
        "p2pctl services register shop-api --upstream http://127.0.0.1:8080 --protocol http \
         --health-url /healthz",
        &[],
    ),
    Example("p2pctl services register db.orders --upstream postgres://127.0.0.1", &[]),
    Example("p2pctl listeners add db.orders --listen 15432", &[]),
    Example("p2pctl listeners remove db.orders", &[]),
    Example("p2pctl policy allow db.orders --workload app --user app --nodes 'web-*' --by-name", &[]),
];

/// As `leave --purge` advises, because the name worker-1 is taken.
const NEW_TOKEN: &str =
    "p2pctl cluster join-token create --node worker-1 --replace | ssh host 'cat >join-token'";

impl Step {
    /// The example as the help prints it.
    pub(crate) fn example(self) -> Option<&'static str> {
        match self {
            Before(_) => None,
            Example(line, _) | OnWorker(line, _) => Some(line),
            Running(line, _) => Some(line).filter(|line| line.starts_with("p2pctl")),
        }
    }
}

/// Runs `session` in a process of its own on a simulated host, which runs the test again. Skips where that is impossible.
pub(crate) fn on_hosts(session: impl FnOnce()) {
    if is_rerun() {
        return session();
    }
    let hosts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/lib/hosts.sh");
    let mut command = Command::new(hosts);
    command.arg(env!("CARGO_BIN_EXE_p2pctl"));
    // Variables of the user who runs the tests must not configure p2pctl.
    command.env_clear().env("PATH", env::var_os("PATH").unwrap_or_default());
    let output = rerun(&mut command);
    match output.status.code() {
        Some(IMPOSSIBLE) => skip(&format!("hosts cannot be simulated here: {}", text(&output.stderr))),
        _ => assert_passed(&output),
    }
}

/// The first steps of docs/first-cluster.md. Without systemd, the node is started with the command that is printed.
#[test]
fn the_readme_sets_up_hosts_with_ipv4_with_ipv6_only_and_without_systemd() {
    let script = r#"set -e
        start() { command=$(grep 'p2p-node --config' "$2") || return 0; $1 "($command) >/dev/null 2>&1 </dev/null &"; }
        soon() { for _ in $(seq 300); do "$@" && return; sleep 0.1; done; return 1; }
        p2pctl init --cluster-id shop 2>said
        start 'sh -c' said
        token=$(soon p2pctl cluster join-token create --node worker-1)
        ssh host p2pctl join "$token" 2>said
        start 'ssh host' said
        formed() { [ "$(ssh host p2pctl cluster nodes | tee nodes | grep -c alive)" = 2 ]; }
        soon formed
        stat -c '%a %n' /etc/p2p/certs /etc/p2p/certs/*
        cat nodes"#;
    for (kind, address) in
        [("ipv4", "10.0.0.8:8001"), ("ipv6", "[fd00::8]:8001"), ("without-systemd", "10.0.0.8:8001")]
    {
        let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/lib/hosts.sh"));
        command.args([
            env!("CARGO_BIN_EXE_p2pctl"),
            "/bin/sh",
            "-c",
            &format!("trap 'cat said' EXIT; umask 077; {script}"),
        ]);
        command.env_clear().env("PATH", env::var_os("PATH").unwrap_or_default()).env("HOSTS_KIND", kind);
        let output = command.output().unwrap();
        if output.status.code() == Some(IMPOSSIBLE) {
            return skip(&format!("hosts cannot be simulated here: {}", text(&output.stderr)));
        }
        let printed = text(&output.stdout);
        assert!(output.status.success(), "{kind}: {printed}{}", text(&output.stderr));
        for line in [
            address,
            "710 /etc/p2p/certs\n",
            "644 /etc/p2p/certs/ca_cert.pem",
            "600 /etc/p2p/certs/ca_key.pem",
        ] {
            assert!(printed.contains(line), "{kind}: {line} in {printed}");
        }
    }
}

/// Types the lines of a session.
#[expect(clippy::print_stdout, reason = "shows how far it came")]
pub(crate) fn play(session: &[Step]) {
    let mut running = Vec::new();
    for step in session {
        println!("{step:?}");
        let (line, keys) = match *step {
            Before(line) => (script(line), [].as_slice()),
            Example(line, keys) => (script(line), keys),
            OnWorker(line, keys) => (format!("ssh host '{line}'"), keys),
            Running(line, output) => {
                let mut screen = open(&script(line));
                screen.wait_for(output);
                running.push(screen);
                continue;
            }
        };
        let mut screen = open(&line);
        for (output, typed) in keys {
            screen.wait_for(output);
            screen.press(typed);
        }
        screen.ends(0);
    }
    while let Some(mut screen) = running.pop() {
        screen.press(CTRL_C);
        screen.ends(0);
    }
}

/// Runs a line on a terminal of its own, where Ctrl-C interrupts p2pctl but not the shell.
fn open(line: &str) -> Screen {
    let line = PLACEHOLDERS.iter().fold(line.to_owned(), |line, (printed, real)| line.replace(printed, real));
    Screen::open(Command::new("setsid").args(["--ctty", "sh", "-c", &format!("trap : INT; {line}")]))
}
