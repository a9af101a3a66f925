//! `p2pctl policy`, against a real coordinator.

use crate::support::{host::Host, text};
use std::fs;

#[test]
fn what_get_prints_can_be_applied_even_after_rolling_back_the_first_version() {
    let host = Host::coordinator();
    let save = |document: &str| fs::write(host.path().join("p.yaml"), document).expect("written");
    save("---\n# default: deny\n");
    assert!(host.fails(&host.as_admin("policy apply p.yaml"), 2).contains("p.yaml: the policy is empty"));

    save("access:\n- {methods: [a.*], allow: [token]}\n- {methods: [a.B/Delete], allow: [admin]}\n");
    for verb in ["check", "diff", "apply"] {
        let output = host.run(&host.as_admin(&format!("policy {verb} p.yaml")));
        let said = text(&output.stderr);
        assert!(output.status.success(), "{verb}: {said}");
        assert!(
            said.contains("warning: p.yaml: line 3: this entry never applies to a.B/Delete"),
            "{verb}: {said}"
        );
    }

    assert!(host.works(&host.as_admin("policy rollback")).contains("version 2 is enforced on 1 of 1 nodes"));
    let document = host.works(&host.as_admin("policy get"));
    assert_eq!(document, "default: allow\n");
    save(&document);
    assert!(host.works(&host.as_admin("policy apply p.yaml")).contains("version 3"));
}
