//! A grant names the providers of its service.

use crate::support::{host::Host, text};
use std::{fs, net::TcpListener};

const GRANT: &str = "access: [{methods: [db/*], allow: [ci]}]\n";

fn save(host: &Host, document: &str) {
    fs::write(host.path().join("p.yaml"), document).expect("written");
}

fn stderr_of(host: &Host, line: &str) -> String {
    text(&host.run(&host.as_admin(line)).stderr)
}

fn register(host: &Host, server: &TcpListener) -> String {
    host.as_admin(&format!("services register db --upstream tcp://{}", server.local_addr().expect("bound")))
}

/// A coordinator that provides `db`, and its server.
fn with_database() -> (Host, TcpListener) {
    let host = Host::coordinator();
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    host.works(&register(&host, &server));
    host.until(&host.as_admin("cluster nodes -o json"), &["\"db\""]);
    (host, server)
}

/// Runs the p2pctl command that `advice` quotes.
fn follow(host: &Host, advice: &str) {
    let command = advice.split('`').find_map(|part| part.strip_prefix("p2pctl policy allow ")).expect(advice);
    host.works(&host.as_admin(&format!("policy allow {command}")));
}

#[test]
fn a_refused_policy_is_accepted_with_the_lines_of_the_refusal() {
    let (host, _server) = with_database();
    save(&host, GRANT);
    let offline = host.run("policy check p.yaml");
    assert!(
        offline.status.success() && text(&offline.stderr).contains("no entry of `providers` covers db"),
        "{offline:?}"
    );
    host.fails(&host.as_admin("policy check p.yaml"), 2);
    let request = serde_json::json!({"document": GRANT});
    fs::write(host.path().join("request.json"), request.to_string()).expect("written");
    assert!(
        stderr_of(&host, "rpc call p2p.v1.PolicyService/ApplyPolicy @request.json")
            .contains("must say which nodes")
    );

    let refusal = host.fails(&host.as_admin("policy apply p.yaml"), 2);
    save(&host, &format!("{GRANT}{}", refusal.split_once("Add:\n").expect(&refusal).1));
    assert!(host.works(&host.as_admin("policy apply p.yaml")).contains("nodes: [\"c-1\"]"));
}

#[test]
fn allow_lists_the_announcers_or_requires_the_providers() {
    let (host, _server) = with_database();
    assert!(stderr_of(&host, "policy allow db --caller ci").contains("Only c-1 may provide db"));
    assert!(stderr_of(&host, "policy allow db --providers db-*").contains("Only c-1, db-* may provide db"));
    assert!(
        host.fails(&host.as_admin("policy allow api --caller ci"), 2).contains("no member announces api")
    );
    save(&host, "");
    assert!(host.fails("policy allow db --caller ci --file p.yaml", 2).contains("--providers"));
    host.works("policy allow db --caller ci --providers c-1 --file p.yaml");
}

#[test]
fn allow_stops_before_it_cuts_off_the_provider_of_a_granted_service() {
    let (host, _server) = with_database();
    save(&host, &format!("{GRANT}providers: [{{services: ['*'], nodes: ['*']}}]\n"));
    host.works(&host.as_admin("policy apply p.yaml"));
    let stop = host.fails(&host.as_admin("policy allow db --providers standby-1"), 2);
    assert!(stop.contains("stop the calls of db at c-1"), "{stop}");
    host.works(&host.as_admin("policy allow db --providers standby-1 --providers c-1"));
}

#[test]
fn allow_stops_if_its_providers_exclude_every_host_of_the_service() {
    let (host, _server) = with_database();
    let stop = host.fails(&host.as_admin("policy allow db --providers typo-1"), 2);
    assert!(stop.contains("stop the calls of db at c-1"), "{stop}");
}

#[test]
fn allow_finds_a_service_that_was_just_registered() {
    let (host, server) = with_database();
    // The node delays the publication of a change that follows another.
    for name in ["cache", "queue", "search"] {
        let upstream = server.local_addr().unwrap();
        host.works(&host.as_admin(&format!("services register {name} --upstream tcp://{upstream}")));
    }
    assert!(stderr_of(&host, "policy allow search --caller ci").contains("Only c-1 may provide search"));
}

#[test]
fn an_older_grant_is_reported_and_stands_in_the_way_of_no_removal_or_rollback() {
    let (host, _server) = with_database();
    let rules = "access: [{methods: [db/*, '*'], allow: [ci, ops]}]\n";
    save(&host, &format!("{rules}providers: [{{services: [db], nodes: [c-1]}}]\n"));
    host.works(&host.as_admin("policy apply p.yaml"));
    save(&host, rules);
    assert!(
        host.fails(&host.as_admin("policy apply p.yaml"), 2).contains("let any node take the calls of db")
    );
    assert!(stderr_of(&host, "policy apply p.yaml --yes").contains("db loses its entry"));
    host.works(&host.as_admin("policy disallow api --caller ci"));

    save(&host, "default: deny\n");
    for rollback in ["policy rollback", "policy rollback --to 2"] {
        host.works(&host.as_admin("policy apply p.yaml"));
        host.works(&host.as_admin(rollback));
    }
    let doctor = || text(&host.run(&host.as_admin("doctor -o json")).stdout);
    assert!(doctor().contains("line 1 names db, but no entry"), "{}", doctor());
    follow(&host, &doctor());
    assert!(!doctor().contains("no entry"), "{}", doctor());
}

#[test]
fn a_lost_policy_is_restored_as_it_was() {
    let mut host = Host::coordinator();
    host.works(&host.as_admin("policy default deny"));
    host.kill();
    fs::remove_file(host.file("var/lib/p2p-node/policy.json")).expect("removed");
    host.start("c-1");
    save(&host, GRANT);
    host.works(&host.as_admin("policy apply p.yaml"));
}

#[test]
fn an_unlisted_host_gets_the_command_that_lists_it() {
    let host = Host::coordinator();
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    host.works(&host.as_admin("policy allow db --providers db-1"));
    host.works(&host.as_admin("policy allow cache --providers db-1"));
    follow(&host, &text(&host.run(&register(&host, &server)).stderr));
    host.works(&register(&host, &server));

    let entry =
        format!("services: [{{name: cache, upstream: 'tcp://{}'}}]", server.local_addr().expect("bound"));
    fs::create_dir_all(host.file("etc/p2p/node.d")).expect("created");
    fs::write(host.file("etc/p2p/node.d/cache.yaml"), entry).expect("written");
    let warning = stderr_of(&host, "config reload");
    assert!(warning.contains("as a provider of cache, this node is ignored"), "{warning}");
    assert!(!stderr_of(&host, "config reload").contains("cache"));
    follow(&host, &warning);
    assert!(host.works(&host.as_admin("policy get")).contains("{services: [cache], nodes: [db-1, c-1]}"));
}
