//! `p2pctl init`, `join` and `leave` on hosts that are directories, with real nodes. `scripts/checks/check_hosts.sh` does the same
//! on hosts with systemd.

use crate::support::{
    self,
    golden::{assert_golden, session},
    host::Host,
    p2pctl,
};
use p2p_identity::JoinToken;
use std::{fs, net::TcpListener, process::Stdio, time::Duration};

#[test]
fn a_host_begins_a_cluster_another_joins_it_and_leaves() {
    let c = Host::coordinator();
    let mut w = Host::new();
    c.token_for(&w, "--node w-1 --ttl 90m");
    let join = format!(
        "join @token --root host --node w-1 --port {} --zone rack-7 --service shop.Orders=http://127.0.0.1:1",
        w.port
    );
    let joined = session(w.path(), &[&format!("{join} --dry-run"), &join, &join]);
    w.start("w-1");
    c.until(&c.as_admin("cluster nodes"), &["w-1", "alive"]);

    let left = session(
        w.path(),
        &[
            "leave --root host --dry-run",
            "leave --root host",
            "leave --yes --root host",
            "leave --yes --root host",
        ],
    );
    c.until(&c.as_admin("cluster nodes"), &["w-1", "left"]);
    let purged = session(
        w.path(),
        &[
            "leave --purge --root host",
            "leave --purge --yes --root host --dry-run",
            "leave --purge --yes --root host",
            "leave --purge --yes --root host",
        ],
    );
    assert_golden("host_join", &c.steady(&w.steady(&(joined + &left + &purged))).replace("PORT", "8001"));
}

#[test]
fn a_new_cluster_has_its_files_where_the_unit_reads_them() {
    let host = Host::new();
    let init = "init --root host --cluster-id shop --node c-1 --port 9001 --advertise 10.0.0.1";
    let before = host.contents();
    let dry = session(host.path(), &[&format!("{init} --dry-run")]);
    assert_eq!(host.contents(), before, "a dry run changes nothing");
    let transcript = session(host.path(), &[init]);
    let before = host.contents();
    let again = session(
        host.path(),
        &[
            init,
            "init --root host -o json",
            "init --root host --port 9002",
            "init --root host --cluster-id other",
            "config get --file host/etc/p2p/node.yaml",
            "certs verify --ca host/etc/p2p/certs/ca_cert.pem host/etc/p2p/certs/c-1_cert.pem",
            "init --root nowhere",
        ],
    );
    assert_eq!(host.contents(), before, "a second run changes nothing");
    assert_golden("host_init", &(dry + &transcript + &again));
}

#[test]
fn a_token_that_does_not_hold_is_refused_before_anything_is_changed() {
    let (c, host) = (Host::coordinator(), Host::new());
    let join = format!("join @token --root host --node w-1 --port {}", host.port);
    let before = host.contents();
    let refused = |token: &str, code: i32, reason: &str| {
        fs::write(host.path().join("token"), token).expect("written");
        let stderr = host.fails(&join, code);
        assert!(stderr.contains(reason), "{stderr}");
        assert!(token.is_empty() || !stderr.contains(token), "the token is repeated: {stderr}");
        assert_eq!(host.contents(), before, "{reason}");
    };
    refused("", 2, "not a join token: it does not start with p2pjoin1.");
    refused("p2pjoin1.nonsense", 2, "it is damaged or cut short");
    assert!(host.fails("join @missing --root host", 2).contains("cannot read the token from missing"));

    c.token_for(&host, "--node w-9");
    let bound = fs::read_to_string(host.path().join("token")).expect("a token");
    refused(&bound, 2, "the join token is for node w-9, and node_id is w-1");
    let mut old: JoinToken = bound.trim().parse().expect("a token");
    old.expires = p2p_identity::UnixTime::since_unix_epoch(Duration::from_secs(1));
    old.node = None;
    refused(&old.to_text(), 2, "the join token has expired, or this host's clock is ahead");
}

#[test]
fn each_failing_step_of_connecting_to_the_coordinator_is_named() {
    let (c, other, host) = (Host::coordinator(), Host::coordinator(), Host::new());
    c.token_for(&host, "--node w-1");
    let token = fs::read_to_string(host.path().join("token")).expect("a token");
    let token: JoinToken = token.trim().parse().expect("a token");
    let (closed, silent) = (Host::new(), TcpListener::bind("127.0.0.1:0").expect("binds"));
    let silent_port = silent.local_addr().expect("bound").port();
    let before = host.contents();
    for (address, code, reason) in [
        ("c.invalid:8001".to_owned(), 5, "the coordinator's name c.invalid does not resolve on this host"),
        (format!("127.0.0.1:{}", closed.port), 5, "refuses connections. Is it running?"),
        (format!("127.0.0.1:{silent_port}"), 8, "Likely causes are a wrong MTU"),
        (format!("127.0.0.1:{}", other.port), 4, "shows no CA certificate that the join token pins"),
    ] {
        let token = JoinToken { coordinators: vec![address.parse().expect("an address")], ..token.clone() };
        fs::write(host.path().join("token"), token.to_text()).expect("written");
        // Only the silent address may run into the timeout.
        let timeout = if code == 8 { "1s" } else { "20s" };
        let output =
            host.fails(&format!("join @token --timeout {timeout} --root host --port {}", host.port), code);
        assert!(output.contains(reason) && output.contains("Nothing was changed"), "{output}");
    }
    assert_eq!(host.contents(), before);

    // One working address is enough.
    let addresses = [format!("127.0.0.1:{}", closed.port), format!("127.0.0.1:{}", c.port)];
    let coordinators = addresses.map(|address| address.parse().expect("an address")).to_vec();
    fs::write(host.path().join("token"), JoinToken { coordinators, ..token }.to_text()).expect("written");
    host.works(&format!("join @token --root host --node w-1 --port {}", host.port));
}

#[test]
fn a_taken_or_unreachable_port_is_reported_and_the_token_stays_valid() {
    let (c, host) = (Host::coordinator(), Host::new());
    c.token_for(&host, "--node w-1");
    let taken = TcpListener::bind("127.0.0.1:0").expect("binds");
    let port = taken.local_addr().expect("bound").port();
    let output = host.fails(&format!("join @token --root host --port {port}"), 1);
    assert!(output.contains(&format!("port {port} is in use by another process")), "{output}");

    let join = format!("join @token --root host --port {}", host.port);
    // Nobody listens on the advertised port.
    let output = host.fails(&format!("{join} --advertise 127.0.0.1:1"), 1);
    assert!(output.contains("the coordinator cannot reach this node at 127.0.0.1:1"), "{output}");
    assert!(output.contains("The join token can still be used"), "{output}");
    host.works(&join);
    let again = Host::new();
    fs::copy(host.path().join("token"), again.path().join("token")).expect("copied");
    let output = again.fails(&format!("join @token --root host --port {}", again.port), 4);
    assert!(output.contains("refused: the join token is not valid"), "{output}");
}

#[test]
fn a_join_token_that_was_revoked_lets_nobody_in_any_more() {
    let (c, first, second) = (Host::coordinator(), Host::new(), Host::new());
    c.token_for(&first, "--node w-* --uses 2");
    fs::copy(first.path().join("token"), second.path().join("token")).expect("copied");
    first.works(&format!("join @token --root host --node w-1 --port {}", first.port));
    let list = c.works(&c.as_admin("cluster join-token list -o json"));
    let list: serde_json::Value = serde_json::from_str(&list).expect("JSON");
    let id = list["items"][0]["id"].as_str().expect("an id");
    assert_eq!(c.works(&c.as_admin(&format!("cluster join-token revoke {id}"))), format!("revoked {id}\n"));
    let output = second.fails(&format!("join @token --root host --node w-2 --port {}", second.port), 4);
    assert!(output.contains("refused: the join token is not valid"), "{output}");
}

#[test]
fn a_run_that_was_killed_can_be_repeated() {
    let c = Host::coordinator();
    for milliseconds in (5..200).step_by(30) {
        let host = Host::new();
        c.token_for(&host, &format!("--node after-{milliseconds}"));
        for line in [
            "init --root host --node n-1 --advertise 10.0.0.1".to_owned(),
            format!("join @token --root host --node after-{milliseconds} --port {}", host.port),
        ] {
            let mut cut = p2pctl(host.path());
            cut.args(support::golden::words(&line)).stdout(Stdio::null()).stderr(Stdio::null());
            let mut cut = cut.spawn().expect("started");
            std::thread::sleep(Duration::from_millis(milliseconds));
            cut.kill().and_then(|()| cut.wait()).expect("ours");
            host.works(&line);
            assert!(host.works(&line).contains("\nunchanged: "), "after {milliseconds} ms");
            host.works("leave --root host --purge --yes");
        }
    }
}

#[test]
fn a_host_that_is_something_already_does_not_become_something_else() {
    let (c, w) = (Host::coordinator(), Host::new());
    c.token_for(&w, "--node w-1");
    let join = format!("join @token --root host --node w-1 --port {}", w.port);
    w.works(&join);
    let output = w.fails("init --root host", 1);
    assert!(output.contains("this host is already a worker"), "{output}");

    let mut other = Host::new();
    other.works(&format!(
        "init --root host --cluster-id other --node o-1 --port {} --advertise 127.0.0.1",
        other.port
    ));
    other.start("o-1");
    other.token_for(&w, "--node w-1");
    let output = w.fails(&join, 1);
    assert!(output.contains("already belongs to cluster shop, but the join token is for other"), "{output}");
    // The token is not needed any more, so that it may be gone.
    fs::remove_file(w.path().join("token")).expect("there");
    assert!(w.works(&join).contains("unchanged: w-1 is a worker of cluster shop"));
}

#[test]
fn no_advice_deletes_the_ca_without_a_warning() {
    let c = Host::coordinator();
    for (flags, advice) in [
        ("--node w-1", "use the token on another host"),
        ("--role coordinator --node c-2", "use the token on another host"),
        ("--node c-1", "create a token for another name"),
    ] {
        c.token_for(&c, flags);
        let output = c.fails("join @token --root host", 1);
        assert!(output.contains(advice) && !output.contains("--purge"), "{output}");
    }
    let output = c.fails("init --root host --cluster-id other", 1);
    assert!(output.contains("--purge") && output.contains("the cluster's CA"), "{output}");
}

#[test]
fn a_second_coordinator_joins_with_a_ca_of_its_own() {
    let (c, mut second) = (Host::coordinator(), Host::new());
    c.token_for(&second, "--role coordinator --node c-2");
    let joined = second.works(&format!("join @token --root host --port {}", second.port));
    assert!(joined.contains("c-2 is a coordinator of cluster shop"), "{joined}");
    assert!(second.file("etc/p2p/certs/ca_issuer_cert.pem").exists());
    second.start("c-2");
    c.until(&c.as_admin("cluster nodes"), &["c-2", "coordinator", "alive"]);
}

#[test]
fn join_learns_of_coordinators_and_evictions_at_an_address_that_no_certificate_has() {
    let (c, mut second, mut w) = (Host::coordinator(), Host::new(), Host::new());
    c.token_for(&second, "--role coordinator --node c-2");
    second.works(&format!("join @token --root host --port {}", second.port));
    second.start("c-2");
    c.until(&c.as_admin("cluster nodes"), &["c-2", "alive"]);

    let token = c.works(&c.as_admin("cluster join-token create --node w-1"));
    let mut token: JoinToken = token.trim().parse().expect("a token");
    token.coordinators = vec![format!("127.0.0.2:{}", c.port).parse().expect("an address")];
    fs::write(w.path().join("token"), token.to_text()).expect("written");
    let join = format!("join @token --root host --port {}", w.port);
    w.works(&join);
    let addresses = w.works("config get coordinator_addresses --file host/etc/p2p/node.yaml");
    assert!(addresses.contains(&format!(":{}", second.port)), "{addresses}");

    w.start("w-1");
    c.until(&c.as_admin("cluster nodes"), &["w-1", "alive"]);
    c.works(&c.as_admin("cluster evict w-1 --yes"));
    assert!(w.fails(&join, 4).contains("w-1 was evicted"));

    drop(c);
    for line in [&join, "join @missing --root host"] {
        assert!(w.fails(line, 0).contains("warning: cannot check for an eviction of w-1"));
    }
}

/// A running member of the cluster of `c`, and the command with which it has joined.
fn member(c: &Host, role: &str, name: &str) -> (Host, String) {
    let mut host = Host::new();
    c.token_for(&host, &format!("--role {role} --node {name}"));
    let join = format!("join @token --root host --port {}", host.port);
    host.works(&join);
    host.start(name);
    c.until(&c.as_admin("cluster nodes"), &[name, "alive"]);
    (host, join)
}

fn rotate_ca(c: &Host, options: &str) {
    c.works(&c.as_admin(&format!("ca rotate --yes {options}")));
    c.works("certs issue --admin admin --out host/etc/p2p/certs --force");
}

#[test]
fn join_finds_an_eviction_with_a_token_from_before_a_rotation() {
    let c = Host::coordinator();
    let (w, join) = member(&c, "worker", "w-1");
    rotate_ca(&c, "");
    let output = w.fails(&join, 0);
    assert!(!output.contains("cannot check"), "{output}");
    c.works(&c.as_admin("cluster evict w-1 --yes"));
    assert!(w.fails(&join, 4).contains("w-1 was evicted"));
}

#[test]
fn evicting_a_coordinator_that_has_made_bans_needs_a_choice() {
    for (choice, stays_banned) in [("--keep-bans", true), ("--lift-bans", false)] {
        let c = Host::coordinator();
        let (mut second, _) = member(&c, "coordinator", "c-2");
        let at_second =
            |line: &str| c.as_admin(line).replacen(&format!(":{}", c.port), &format!(":{}", second.port), 1);
        c.until(&at_second("cluster nodes"), &["c-1", "alive"]);
        c.works(&at_second("cluster evict stolen --unknown --yes"));
        c.works(&at_second("token revoke --subject dana"));
        c.until(&c.as_admin("token revocations"), &["dana"]);
        second.kill();

        let stop = c.fails(&c.as_admin("cluster evict c-2 --yes"), 2);
        assert!(stop.contains("readmit stolen") && stop.contains(&format!("c-2 --yes {choice}")), "{stop}");
        assert!(!c.works(&c.as_admin("token revocations")).contains("c-2"));

        c.works(&c.as_admin(&format!("cluster evict c-2 --yes {choice}")));
        assert!(c.works(&c.as_admin("cluster evict c-2 --yes")).contains("already evicted"));
        let revocations = c.works(&c.as_admin("token revocations"));
        assert_eq!(revocations.contains("stolen"), stays_banned, "{revocations}");
        assert!(revocations.contains("dana"), "{revocations}");
    }
}

#[test]
fn an_evicted_coordinator_joins_again_as_advised() {
    let c = Host::coordinator();
    let (mut second, join) = member(&c, "coordinator", "c-2");
    c.works(&c.as_admin("cluster evict c-2 --yes"));
    let output = second.fails(&join, 4);
    assert!(output.contains("under a new name") && !output.contains("--replace"), "{output}");
    second.kill();
    second.works("leave --purge --yes --root host");
    c.token_for(&second, "--role coordinator --node c-3");
    second.works(&join);
    second.start("c-3");
    c.until(&c.as_admin("cluster nodes"), &["c-3", "alive"]);
}

#[test]
fn a_rotation_waits_for_a_host_that_stayed_off_and_join_helps_one_that_was_left_behind() {
    let mut c = Host::coordinator();
    let (mut w, join) = member(&c, "worker", "w-1");
    w.kill();
    // A clean stop saves the expected members.
    c.works("leave --yes --root host");
    c.kill();
    c.start("c-1");
    let status = c.works(&c.as_admin("ca rotate --yes --no-wait"));
    assert!(status.contains("spreading") && status.contains("w-1"), "{status}");

    rotate_ca(&c, "--force w-1");
    let output = w.fails(&join, 0);
    assert!(output.contains("missed a rotation") && output.contains("--node w-1 --replace"), "{output}");
    c.token_for(&w, "--node w-1 --replace");
    for file in output.split('`').find_map(|part| part.strip_prefix("rm ")).expect(&output).split(' ') {
        fs::remove_file(w.path().join(file)).expect("removed");
    }
    w.works(&join);
    w.start("w-1");
    c.until(&c.as_admin("cluster nodes"), &["w-1", "alive"]);
}

#[test]
fn a_name_too_late_for_the_certificate_is_reported_with_the_command_that_adds_it() {
    let host = Host::new();
    let init = "init --root host --node c-1 --port 9001 --advertise 10.0.0.1 --san c-1.example";
    host.works(init);
    assert!(host.works(init).contains("\nunchanged: "));
    let more = format!("{init} --san shop.example");
    let output = host.fails(&more, 2);
    assert!(output.contains("without the name shop.example. Nothing was changed"), "{output}");
    let fix = output.split('`').find_map(|part| part.strip_prefix("p2pctl ")).expect(&output);
    host.works(fix);
    assert!(host.works(&more).contains("\nunchanged: "));
}

#[test]
fn a_later_service_is_reported_with_the_command_that_adds_it() {
    let host = Host::new();
    let init = "init --root host --node c-1 --port 9001 --advertise 10.0.0.1";
    host.works(&format!("{init} --service shop.A=http://127.0.0.1:1"));
    for (flags, missing) in [
        (
            "--service shop.A=http://127.0.0.1:1 --service shop.B=http://127.0.0.1:2",
            "shop.B at http://127.0.0.1:2",
        ),
        ("--service shop.A=http://127.0.0.1:3", "shop.A at http://127.0.0.1:3"),
    ] {
        let more = format!("{init} {flags}");
        let output = host.fails(&more, 2);
        assert!(output.contains(&format!("services is missing {missing}")), "{output}");
        let fix = output.split('`').find_map(|part| part.strip_prefix("p2pctl ")).expect(&output);
        host.works(fix);
        assert!(host.works(&more).contains("\nunchanged: "), "{fix}");
    }
    assert_eq!(
        host.works("config get services --file host/etc/p2p/node.yaml"),
        "[{name: shop.A, upstream: \"http://127.0.0.1:3\"}, {name: shop.B, upstream: \"http://127.0.0.1:2\"}]\n"
    );
}

#[test]
fn who_purges_a_ca_hears_of_it_also_where_the_configuration_does_not_read() {
    let host = Host::new();
    host.works("init --root host --cluster-id shop --node c-1 --port 9001 --advertise 10.0.0.1");
    let warning = "This host has the key of the CA of cluster shop, which was never backed up";
    for broken in [false, true] {
        if broken {
            fs::write(host.file("etc/p2p/node.yaml"), "prot: 1\n").expect("written");
        }
        let output = host.fails("leave --purge --root host", 2);
        assert!(output.contains(warning), "{output}");
    }
}

/// Runs the commands of docs/backup.md.
#[test]
fn a_root_that_was_lost_comes_back_on_another_host_and_finds_its_cluster() {
    let (c, mut w, mut other) = (Host::coordinator(), Host::new(), Host::new());
    c.token_for(&w, "--node w-1");
    w.works(&format!("join @token --root host --node w-1 --port {}", w.port));
    w.start("w-1");
    fs::write(c.path().join("pass"), "correct horse battery\n").expect("written");
    c.works("ca backup --ca-dir host/etc/p2p/certs --out ca.backup --passphrase-file pass");
    for file in ["pass", "ca.backup"] {
        fs::copy(c.path().join(file), other.path().join(file)).expect("copied");
    }
    drop(c);

    let restored = other.fails("ca restore ca.backup --ca-dir host/etc/p2p/certs --passphrase-file pass", 0);
    assert!(restored.contains("--accept-state-loss"), "{restored}");
    let init = format!("init --root host --node c-1 --port {} --advertise 127.0.0.1", other.port);
    let output = other.works(&init);
    assert!(output.contains("  node and admin of cluster shop in "), "the CA is not replaced: {output}");
    other.start("c-1");
    assert!(other.fails(&other.as_admin("cluster nodes"), 4).contains("--accept-state-loss"));
    other.kill();
    other.works(&format!(
        "config set coordinator_addresses '[\"127.0.0.1:{}\"]' --file host/etc/p2p/node.yaml",
        w.port
    ));
    other.start("c-1");
    other.until(&other.as_admin("cluster nodes"), &["w-1", "worker", "alive"]);
}

#[test]
fn a_configuration_that_is_there_is_used_and_stays() {
    let (c, host) = (Host::coordinator(), Host::new());
    c.token_for(&host, "--node w-7");
    fs::create_dir_all(host.file("etc/p2p")).expect("made");
    let file = host.file("etc/p2p/node.yaml");
    let own = format!("# Ours.\nnode_id: w-7\nport: {}\n", host.port);
    fs::write(&file, &own).expect("written");
    let output = host.fails("join @token --root host", 2);
    assert!(output.contains("names no other node in coordinator_addresses"), "{output}");
    // The advice must not lead to the file of the host that p2pctl runs on.
    assert!(output.contains("]' --file host/etc/p2p/node.yaml` adds the coordinator"), "{output}");
    let own = format!("{own}coordinator_addresses: [\"127.0.0.1:{}\"]\n", c.port);
    fs::write(&file, &own).expect("written");
    let output = host.fails("join @token --root host", 2);
    assert!(
        output.contains("ssl_cert_file /etc/p2p/certs/w-7_cert.pem --file host/etc/p2p/node.yaml` fixes it"),
        "{output}"
    );
    let own = format!("{own}ssl_cert_file: certs/w-7_cert.pem\nssl_key_file: certs/w-7_key.pem\n");
    fs::write(&file, &own).expect("written");
    let joined = host.works("join @token --root host");
    assert!(joined.contains("w-7 is a worker of cluster shop"), "{joined}");
    assert_eq!(fs::read_to_string(&file).expect("there"), own);
    assert!(host.file("etc/p2p/certs/w-7_cert.pem").exists(), "as the unit reads the file");
}
