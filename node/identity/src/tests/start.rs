use super::*;
use p2p_config::Config;
use std::{assert_matches, fs};

fn policy(coordinator: bool) -> BootstrapPolicy {
    BootstrapPolicy {
        node_id: node("n-1"),
        cluster_id: None,
        coordinator,
        ssl_verify: true,
        has_join_token: false,
        sans: vec!["10.0.0.7".parse().unwrap()],
    }
}

#[test]
fn a_coordinator_makes_its_ca_and_certificate_once() {
    let directory = tempfile::tempdir().unwrap();
    let files = files_in(&directory.path().join("not/yet/there"));
    let made = ensure(&files, &policy(true), now()).unwrap();
    assert_eq!(made, BootstrapOutcome::Certificate { new_ca: true });
    let identity = NodeIdentity::load(&files, &expect("n-1", true), now()).unwrap();
    assert_eq!(identity.spiffe().to_string(), "spiffe://p2p-core/coordinator/n-1");
    assert_eq!(identity.warnings(), []);
    assert_eq!(ensure(&files, &policy(true), now()).unwrap(), BootstrapOutcome::Nothing);
    let names = inspect(&fs::read(&files.cert).unwrap(), now()).unwrap().remove(0).ip_addresses;
    assert!(names.contains(&"10.0.0.7".parse().unwrap()));
}

#[test]
fn a_coordinator_issues_below_the_ca_that_is_there() {
    let directory = tempfile::tempdir().unwrap();
    let (files, ca) = (files_in(directory.path()), issuer("shop"));
    fs::write(&files.ca_cert, ca.cert_pem()).unwrap();
    let half = ensure(&files, &policy(true), now()).unwrap_err().to_string();
    assert!(half.contains("ca_key.pem does not; put the missing half back"), "{half}");
    fs::write(&files.ca_key, ca.key_pem()).unwrap();

    let other = BootstrapPolicy { cluster_id: Some("other".parse().unwrap()), ..policy(true) };
    let error = ensure(&files, &other, now()).unwrap_err().to_string();
    assert!(error.ends_with("the CA belongs to cluster shop, not to cluster other"), "{error}");
    assert!(!files.cert.exists() && !files.key.exists());

    assert_eq!(
        ensure(&files, &policy(true), now()).unwrap(),
        BootstrapOutcome::Certificate { new_ca: false }
    );
    assert_eq!(fs::read_to_string(&files.ca_cert).unwrap(), ca.cert_pem());
    let identity = NodeIdentity::load(&files, &expect("n-1", true), now()).unwrap();
    assert_eq!(identity.cluster_id().as_str(), "shop");
}

#[test]
fn the_error_of_a_worker_without_certificate_names_the_command() {
    let directory = tempfile::tempdir().unwrap();
    let files = files_in(directory.path());
    let error = ensure(&files, &policy(false), now()).unwrap_err().to_string();
    assert!(error.starts_with("node n-1 has no certificate: "), "{error}");
    assert!(error.contains("run `p2pctl certs generate --node n-1:worker` and copy n-1_cert.pem"), "{error}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    let joining = BootstrapPolicy { has_join_token: true, ..policy(false) };
    assert_eq!(ensure(&files, &joining, now()).unwrap(), BootstrapOutcome::MustEnrol);
}

#[test]
fn with_ssl_verify_off_a_worker_stands_alone() {
    let directory = tempfile::tempdir().unwrap();
    let files = files_in(directory.path());
    let unverified = BootstrapPolicy { ssl_verify: false, ..policy(false) };
    assert_eq!(ensure(&files, &unverified, now()).unwrap(), BootstrapOutcome::SelfSigned);
    let expected = ExpectedIdentity { may_be_standalone: true, ..expect("n-1", false) };
    assert!(NodeIdentity::load(&files, &expected, now()).unwrap().is_standalone());
    assert_eq!(ensure(&files, &unverified, now()).unwrap(), BootstrapOutcome::Nothing);
}

#[test]
fn half_a_pair_is_an_error_and_nothing_is_overwritten() {
    for coordinator in [true, false] {
        for present in ["node_cert.pem", "node_key.pem"] {
            let directory = tempfile::tempdir().unwrap();
            fs::write(directory.path().join(present), "precious").unwrap();
            let unverified = BootstrapPolicy { ssl_verify: false, ..policy(coordinator) };
            let error = ensure(&files_in(directory.path()), &unverified, now()).unwrap_err();
            assert_matches!(error, IdentityError::Half { .. });
            assert!(error.to_string().ends_with("move this one away (nothing is overwritten)"));
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
            assert_eq!(fs::read_to_string(directory.path().join(present)).unwrap(), "precious");
        }
    }
}

#[test]
fn files_are_checked_as_a_start_would_use_them_and_none_is_changed() {
    let directory = tempfile::tempdir().unwrap();
    let files = files_in(directory.path());
    let look = |more: &str| {
        let config = Config::from_yaml(&format!("node_id: n-1\n{more}"), "test").unwrap();
        let before = fs::read_dir(directory.path()).unwrap().count();
        let checked = configured::usable(&config, &files, now()).map_err(|error| error.to_string());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), before);
        checked
    };
    let advice = look("").unwrap_err();
    assert!(advice.contains("`p2pctl cluster join-token create --node n-1`"), "{advice}");
    assert_eq!(look("join_token_file: token").unwrap(), [""; 0]);
    assert_eq!(look("ssl_verify: false").unwrap(), [""; 0]);
    let messages = look("coordinator_mode: true").unwrap();
    assert!(
        messages[0].ends_with("the node will create both, and with them a cluster of its own"),
        "{messages:?}"
    );

    let ca = issuer("c");
    write_identity(directory.path(), &ca.issue(&request("spiffe://c/worker/n-1")).unwrap(), ca.cert_pem());
    assert_eq!(look("").unwrap(), [""; 0]);
    assert!(look("coordinator_mode: true").unwrap_err().contains("grants the role worker"));
    fs::remove_file(&files.ca_cert).unwrap();
    let missing = look("").unwrap_err();
    assert!(missing.contains("ca_cert.pem, which does not exist; copy ca_cert.pem here"), "{missing}");
    let pending = files.key.with_extension("pem.joining");
    fs::rename(&files.key, &pending).unwrap();
    assert_eq!(look("").unwrap(), ["a join or renewal was interrupted; the next start completes it"]);
    fs::remove_file(&pending).unwrap();
    assert!(look("").unwrap_err().contains("node_key.pem does not; put the missing file back"));
}
