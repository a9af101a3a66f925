//! `p2pctl policy`, against a real coordinator.

use crate::support::{host::Host, text};
use std::fs;

#[test]
fn the_output_of_get_can_be_applied_even_after_rolling_back_the_first_version() {
    let host = Host::coordinator();
    let save = |document: &str| fs::write(host.path().join("p.yaml"), document).expect("written");
    save("---\n# default: deny\n");
    assert!(host.fails(&host.as_admin("policy apply p.yaml"), 2).contains("p.yaml: the policy is empty"));

    save(
        "access:\n- {methods: [a.*], allow: [token]}\n- {methods: [a.B/Delete], allow: [admin]}\nproviders: [{services: [a.*], nodes: [c-1]}]\n",
    );
    for verb in ["check", "diff", "apply"] {
        let output = host.run(&host.as_admin(&format!("policy {verb} p.yaml")));
        let stderr = text(&output.stderr);
        assert!(output.status.success(), "{verb}: {stderr}");
        assert!(
            stderr.contains("warning: p.yaml: line 3: this entry never applies to a.B/Delete"),
            "{verb}: {stderr}"
        );
    }

    assert!(host.works(&host.as_admin("policy rollback")).contains("version 2 is enforced on 1 of 1 nodes"));
    let document = host.works(&host.as_admin("policy get"));
    assert_eq!(document.split_once('\n').expect("a base line").1, "mode: enforce\n");
    save(&document);
    assert!(host.works(&host.as_admin("policy apply p.yaml")).contains("version 2"));
}

#[test]
fn a_repeated_apply_makes_no_version_and_any_retained_version_can_be_restored() {
    let host = Host::coordinator();
    for name in ["first", "good", "bad", "bad"] {
        fs::write(host.path().join("p.yaml"), format!("default: deny # {name}\n")).expect("written");
        host.works(&host.as_admin("policy apply p.yaml"));
    }
    assert!(
        host.works(&host.as_admin("policy apply p.yaml --base-version 2")).contains("version 3"),
        "a retry"
    );
    assert!(host.works(&host.as_admin("policy rollback")).contains("+default: deny # good"));
    let history = host.works(&host.as_admin("policy history"));
    assert_eq!(Vec::from_iter(history.lines().skip(1).map(|line| &line[..1])), ["4", "3", "2", "1"]);
    assert!(host.works(&host.as_admin("policy get --at 3")).ends_with("\ndefault: deny # bad\n"));
    assert!(host.works(&host.as_admin("policy rollback --to 1")).contains("+default: deny # first"));
    assert!(host.fails(&host.as_admin("policy rollback --to 9"), 3).contains("version 9 is not kept"));
}

/// A policy in which only the workload `name` may call `db`. The rule is on line 5.
fn policy_that_admits(name: &str) -> String {
    format!(
        "default: deny\nworkloads: {{{name}: {{nodes: [c-1]}}}}\nproviders: [{{services: [db], nodes: [c-1]}}]\n\
         access:\n  - {{methods: [db/*], allow: ['workload:{name}']}}\n"
    )
}

#[test]
fn who_reads_an_earlier_version_or_a_file() {
    let host = Host::coordinator();
    let save = |name| fs::write(host.path().join("p.yaml"), policy_that_admits(name)).expect("written");
    for name in ["earlier", "current"] {
        save(name);
        host.works(&host.as_admin("policy apply p.yaml"));
    }
    save("proposed");

    for (flags, expected) in [("--at 1", "earlier"), ("--at 2", "current"), ("--file p.yaml", "proposed")] {
        let rows = host.works(&host.as_admin(&format!("policy who db {flags}")));
        assert!(rows.contains(&format!("workload:{expected}")), "{flags}: {rows}");
        assert_eq!(rows.matches("workload:").count(), 1, "{flags}: {rows}");
    }
    assert!(host.fails(&host.as_admin("policy who --at 9"), 3).contains("version 9 is not kept"));
    host.fails(&host.as_admin("policy who --at 1 --file p.yaml"), 2);
}

#[test]
fn who_reads_a_file_without_a_cluster() {
    let host = Host::new();
    let line = "--endpoint unix:absent.sock policy who db --file p.yaml";
    assert!(host.fails(line, 3).contains("p.yaml does not exist"));
    fs::write(host.path().join("p.yaml"), "default: maybe\n").expect("written");
    assert!(host.fails(line, 2).contains("p.yaml"));

    fs::write(host.path().join("p.yaml"), policy_that_admits("shop")).expect("written");
    let output = host.run(line);
    let (rows, notes) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{notes}");
    assert!(rows.contains("workload:shop") && rows.contains("line 5"), "{rows}");
    assert!(notes.contains("protocols are unknown") && !notes.contains("no node provides"), "{notes}");
}

#[test]
fn a_saved_file_is_applied_until_somebody_edits_the_cluster() {
    let mut host = Host::coordinator();
    let path = host.path().join("p.yaml");
    let save = |text: &str| fs::write(&path, text.replace('\n', "\r\n")).expect("written");
    host.works(&host.as_admin("policy default allow"));
    let saved = host.works(&host.as_admin("policy get"));
    for comment in ["first", "second"] {
        save(&format!("\u{feff}# {comment}\n{saved}"));
        host.fails(&host.as_admin("policy diff p.yaml --exit-code"), 6);
        assert!(!host.works(&host.as_admin("policy apply p.yaml")).contains("Based on"));
        host.works(&host.as_admin("policy diff p.yaml --exit-code"));
    }

    host.works(&host.as_admin("policy default deny"));
    host.kill();
    host.start("c-1");
    let stop = host.fails(&host.as_admin("policy apply p.yaml"), 2);
    assert!(stop.contains("-default: deny") && stop.contains("+default: allow"), "{stop}");

    let line = stop.lines().find(|line| line.contains("# Based on policy version 4")).expect(&stop);
    save(&format!("{line}\ndefault: deny # merged\n"));
    assert!(host.works(&host.as_admin("policy apply p.yaml")).contains("version 5 is enforced"));
    save(&saved);
    host.fails(&host.as_admin("policy apply p.yaml"), 2);
    host.works(&host.as_admin("policy apply p.yaml --yes"));
}

#[test]
fn the_base_line_survives_edits_and_counts_in_line_numbers() {
    let host = Host::coordinator();
    let path = host.path().join("p.yaml");
    host.works(&host.as_admin("policy default allow"));
    let saved = host.works(&host.as_admin("policy get"));
    fs::write(&path, format!("{saved}mode: strict\n")).expect("written");
    assert!(host.fails(&host.as_admin("policy apply p.yaml"), 2).contains("p.yaml: line 3: "));

    fs::write(&path, &saved).expect("written");
    host.works("policy allow db --caller ci --providers c-1 --file p.yaml");
    assert_eq!(fs::read_to_string(&path).expect("read").lines().next(), saved.lines().next());
}

#[test]
fn apply_stops_if_two_workloads_would_have_one_user() {
    let host = Host::coordinator();
    let document = "workloads: {named: {nodes: [c-1], user: root}, by-uid: {nodes: [c-1], user: 0}}\n";
    fs::write(host.path().join("p.yaml"), document).expect("written");
    let stop = host.fails(&host.as_admin("policy apply p.yaml"), 2);
    assert!(stop.contains("only the access of workload by-uid"), "{stop}");
    host.works(&host.as_admin("policy apply p.yaml --yes"));
    host.works(&host.as_admin("policy apply p.yaml"));
}

#[test]
fn names_that_the_cluster_lacks_are_warned_of() {
    let host = Host::coordinator();
    let document = "workloads: {orders: {nodes: ['*'], user: no-such-user}}\naccess: [{methods: [a.B/*], allow: [orders]}]\n\
        providers: [{services: ['*'], nodes: ['*']}]\n";
    fs::write(host.path().join("p.yaml"), document).expect("written");
    for verb in ["check", "diff", "apply"] {
        let stderr = text(&host.run(&host.as_admin(&format!("policy {verb} p.yaml"))).stderr);
        for warning in [
            "line 1: there is no Unix user no-such-user",
            "no node provides a.B",
            "did you mean workload:orders?",
        ] {
            assert!(stderr.contains(warning), "{verb}: {stderr}");
        }
    }
}

#[test]
fn concurrent_allows_lose_no_rule() {
    let host = Host::coordinator();
    fs::write(host.path().join("p.yaml"), "").expect("written");
    let allow = |name: &str, options: &str| {
        host.works(&host.as_admin(&format!(
            "policy allow db.{name} --workload {name} --nodes web-1 --providers c-1{options}"
        )))
    };
    for options in ["", " --file p.yaml"] {
        std::thread::scope(|scope| {
            for name in ["a", "b", "c"] {
                scope.spawn(move || allow(name, options));
            }
        });
        assert!(allow("d", &format!("{options} --dry-run")).contains("workload:d"));
    }
    assert!(allow("a", "").starts_with("version 3 "));
    let file = fs::read_to_string(host.path().join("p.yaml")).expect("read");
    for document in [file, host.works(&host.as_admin("policy get"))] {
        assert_eq!(document.matches("workload:").count(), 3, "{document}");
    }
}

#[test]
fn allow_stops_before_it_widens_a_workload_and_offers_a_new_one() {
    let host = Host::coordinator();
    host.works(&host.as_admin("policy allow db --workload shop --user 7 --nodes web-1 --providers c-1"));
    let before = host.works(&host.as_admin("policy get --at 1"));
    let staging =
        host.as_admin("policy allow staging.db --workload shop --nodes stage-1 stage-2 --providers c-1");

    let stop = host.fails(&staging, 2);
    assert!(stop.contains("let clients on stage-1, stage-2 call db, as workload shop"), "{stop}");
    assert!(
        stop.contains("--providers c-1 --workload shop-stage --user 7 --nodes 'stage-1,stage-2'"),
        "{stop}"
    );
    let dry_run = host.run(&format!("{staging} --dry-run"));
    assert!(dry_run.status.success() && text(&dry_run.stderr).contains("this would also"), "{dry_run:?}");
    fs::write(host.path().join("p.yaml"), &before).expect("written");
    host.fails(&format!("{staging} --file p.yaml"), 2);
    assert_eq!(fs::read_to_string(host.path().join("p.yaml")).expect("read"), before);

    assert!(host.works(&format!("{staging} --yes")).contains("version 2 is enforced"));
    assert!(host.works(&staging).starts_with("version 2 "), "a repetition needs no consent");
}

#[test]
fn allow_warns_only_of_the_mistakes_that_it_adds() {
    let host = Host::coordinator();
    let older =
        "access: [{methods: [old/*], allow: [admins]}]\nproviders: [{services: ['*'], nodes: [c-1]}]\n";
    fs::write(host.path().join("p.yaml"), older).expect("written");
    host.works(&host.as_admin("policy apply p.yaml"));
    let stderr_of = |line: &str| {
        let output = host.run(&host.as_admin(line));
        assert!(output.status.success(), "{output:?}");
        text(&output.stderr)
    };
    for _ in 0..2 {
        let stderr =
            stderr_of("policy allow db --workload shop --user no-such-user --interface br-shop --nodes c-1");
        assert!(!stderr.contains("warning"), "{stderr}");
    }
    let stderr = stderr_of("policy allow db --workload cron --user 7 --nodes c1");
    assert!(stderr.contains("did you mean c-1?") && stderr.matches("warning").count() == 1, "{stderr}");
}

#[test]
fn a_user_is_one_workload_whether_given_by_name_or_by_uid() {
    let host = Host::coordinator();
    host.works(&host.as_admin("policy allow db --workload named --user root --nodes * --providers c-1"));
    let refusal = host.fails(&host.as_admin("policy allow api --workload by-uid --user 0 --nodes *"), 2);
    assert!(refusal.contains("use --workload named"), "{refusal}");
}

#[test]
fn workloads_whose_patterns_cross_may_not_share_a_user() {
    let host = Host::coordinator();
    let document =
        "workloads:\n  shop: {nodes: ['web-*'], user: app}\n  staging: {nodes: ['*-staging'], user: app}\n";
    fs::write(host.path().join("p.yaml"), document).expect("written");
    for line in [
        host.as_admin("policy apply p.yaml"),
        host.as_admin("policy check p.yaml"),
        "policy check p.yaml".to_owned(),
    ] {
        let refusal = host.fails(&line, 2);
        assert!(refusal.contains("line 3: workloads shop and staging have the same user"), "{refusal}");
    }
}

#[test]
fn the_log_names_the_author_of_a_policy_change() {
    let host = Host::coordinator();
    host.works(&host.as_admin("policy default allow"));
    let line = host.logs("policy in force");
    assert!(line.contains("version") && line.contains("spiffe://shop/admin/admin"), "{line}");
}
