use super::*;
use crate::enrolled::complete;
use std::{assert_matches, fs, os::unix::fs::PermissionsExt, path::PathBuf};

fn renewing(files: &IdentityFiles) -> PathBuf {
    files.key.with_file_name("node_key.pem.renewing")
}

/// A node `w` whose certificate, issued by `ca`, is due for renewal, and its files.
fn due(directory: &Path, ca: &Ca) -> (IdentityFiles, NodeIdentity) {
    let validity = Validity { not_before: in_days(-25), not_after: in_days(5) };
    let issued = ca.issue(&LeafRequest { validity, ..request("spiffe://shop/worker/w") }).unwrap();
    let files = write_identity(directory, &issued, ca.cert_pem());
    let identity = load(&files);
    (files, identity)
}

fn load(files: &IdentityFiles) -> NodeIdentity {
    NodeIdentity::load(files, &expect("w", false), now()).unwrap()
}

/// A coordinator's response to a request.
type Respond<'a> = &'a dyn Fn(&RenewalKey) -> Enrolled;

fn respond(ca: &Ca, key: &RenewalKey, request: &LeafRequest) -> Enrolled {
    let certificate = ca.certify(request, &proven_key(key.csr()).unwrap()).unwrap();
    Enrolled { chain: vec![certificate.to_vec()], roots: vec![], ca_chain: vec![] }
}

#[test]
fn a_checked_response_replaces_certificate_and_key() {
    let (directory, ca) = (tempfile::tempdir().unwrap(), old_issuer("shop"));
    let (files, present) = due(directory.path(), &ca);
    let first = RenewalKey::prepare(&files, &node("w")).unwrap();
    assert_eq!(fs::metadata(renewing(&files)).unwrap().permissions().mode() & 0o777, 0o600);
    // A second attempt presents the same key.
    let key = RenewalKey::prepare(&files, &node("w")).unwrap();
    assert_eq!(proven_key(key.csr()), proven_key(first.csr()));
    let response = respond(&ca, &key, &request("spiffe://shop/worker/w"));
    key.install(&files, &present, &response, None, now()).unwrap();

    let renewed = load(&files);
    assert_eq!(renewed.chain_der()[0].to_vec(), response.chain[0]);
    assert_ne!(renewed.certificate().public_key, present.certificate().public_key);
    assert!(!renewing(&files).exists());
    assert_eq!(fs::metadata(&files.key).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn one_file_for_key_and_certificate_keeps_both_however_it_is_named() {
    let (directory, ca) = (tempfile::tempdir().unwrap(), old_issuer("shop"));
    let (apart, present) = due(directory.path(), &ca);
    let both = [&apart.key, &apart.cert].map(|path| fs::read_to_string(path).unwrap()).concat();
    fs::write(&apart.key, format!("\u{feff}{}", both.replace('\n', "\r\n"))).unwrap();
    fs::create_dir(directory.path().join("below")).unwrap();
    let files = IdentityFiles { cert: directory.path().join("below/../node_key.pem"), ..apart };
    assert_eq!(load(&files).chain_der(), present.chain_der());

    let key = RenewalKey::prepare(&files, &node("w")).unwrap();
    let response = respond(&ca, &key, &request("spiffe://shop/worker/w"));
    key.install(&files, &present, &response, None, now()).unwrap();
    assert_eq!(load(&files).chain_der()[0].to_vec(), response.chain[0]);
    assert_eq!(fs::read_to_string(&files.key).unwrap().matches("-----BEGIN").count(), 2);
    assert_eq!(fs::metadata(&files.key).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!renewing(&files).exists());
}

#[test]
fn a_response_that_is_not_ours_changes_no_file() {
    let (directory, ca) = (tempfile::tempdir().unwrap(), old_issuer("shop"));
    let (files, present) = due(directory.path(), &ca);
    let refused = |change: Respond<'_>| {
        let key = RenewalKey::prepare(&files, &node("w")).unwrap();
        let response = change(&key);
        key.install(&files, &present, &response, None, now()).unwrap_err().to_string()
    };
    let own = request("spiffe://shop/worker/w");
    let cases: [(&str, Respond<'_>); 6] = [
        ("no certificate was given", &|_| Enrolled { chain: vec![], roots: vec![], ca_chain: vec![] }),
        ("for another key", &|_| Enrolled {
            chain: vec![ca.issue(&own).unwrap().der().to_vec()],
            roots: vec![],
            ca_chain: vec![],
        }),
        ("spiffe://shop/worker/x, expected spiffe://shop/worker/w", &|key| {
            respond(&ca, key, &request("spiffe://shop/worker/x"))
        }),
        ("spiffe://shop/coordinator/w, expected", &|key| {
            respond(&ca, key, &request("spiffe://shop/coordinator/w"))
        }),
        ("was issued by another CA", &|key| respond(&old_issuer("shop"), key, &own)),
        ("no later than the present one", &|key| {
            let validity = Validity { not_before: in_days(-1), not_after: present.certificate().not_after };
            respond(&ca, key, &LeafRequest { validity, ..own.clone() })
        }),
    ];
    for (expected_text, change) in cases {
        let error = refused(change);
        assert!(error.contains(expected_text), "{expected_text}: {error}");
        assert_eq!(load(&files).chain_der(), present.chain_der());
    }
}

#[test]
fn a_renewal_may_end_earlier_unless_its_ca_ends_or_it_is_due_already() {
    let (directory, ca) = (tempfile::tempdir().unwrap(), old_issuer("shop"));
    // Created by hand for 135 days, two thirds of which have passed.
    let validity = Validity { not_before: in_days(-90), not_after: in_days(45) };
    let issued = ca.issue(&LeafRequest { validity, ..request("spiffe://shop/worker/w") }).unwrap();
    let files = write_identity(directory.path(), &issued, ca.cert_pem());
    let present = load(&files);

    let ca_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let public_key = rcgen::PublicKeyData::subject_public_key_info(&ca_key);
    let (cluster, a_year_ago) = ("shop".parse().unwrap(), in_days(-355));
    let der = ca.certify_coordinator(None, &cluster, &node("c-2"), &public_key, a_year_ago).unwrap();
    let ending = Ca::from_issuer_pem(&pem::to_text(&der), &ca_key.serialize_pem()).unwrap();
    let own = request("spiffe://shop/worker/w");
    let validity = Validity { not_before: in_days(-20), not_after: in_days(1) };
    let due = LeafRequest { validity, ..own.clone() };
    for (ca, request) in [(&ending, &own), (&ca, &due)] {
        let key = RenewalKey::prepare(&files, &node("w")).unwrap();
        let mut response = respond(ca, &key, request);
        response.chain.extend(ca.chain().iter().map(|der| der.to_vec()));
        let error = key.install(&files, &present, &response, None, now()).unwrap_err();
        assert_matches!(error, EnrolledError::NoImprovement(_));
    }

    let key = RenewalKey::prepare(&files, &node("w")).unwrap();
    let response = respond(&ca, &key, &own);
    key.install(&files, &present, &response, None, now()).unwrap();
    assert_eq!(load(&files).chain_der()[0].to_vec(), response.chain[0]);
}

#[test]
fn a_renewal_that_was_cut_off_is_completed_at_the_next_start() {
    let (directory, ca) = (tempfile::tempdir().unwrap(), old_issuer("shop"));
    let (files, present) = due(directory.path(), &ca);
    // Interrupted before the certificate is written: the old pair is intact, and the key waits for the next attempt.
    let key = RenewalKey::prepare(&files, &node("w")).unwrap();
    assert!(!complete(&files).unwrap());
    assert_eq!(load(&files).chain_der(), present.chain_der());
    // Interrupted between certificate and key.
    let response = respond(&ca, &key, &request("spiffe://shop/worker/w"));
    fs::write(&files.cert, pem::to_text(&response.chain[0])).unwrap();
    assert!(NodeIdentity::load(&files, &expect("w", false), now()).is_err());
    assert!(complete(&files).unwrap());
    assert_eq!(load(&files).chain_der()[0].to_vec(), response.chain[0]);
    assert!(!complete(&files).unwrap(), "nothing is left to do");
}

#[test]
fn a_damaged_key_of_an_earlier_try_is_made_anew() {
    let (directory, ca) = (tempfile::tempdir().unwrap(), old_issuer("shop"));
    let (files, _) = due(directory.path(), &ca);
    fs::write(renewing(&files), "junk").unwrap();
    assert!(!complete(&files).unwrap());
    assert!(RenewalKey::prepare(&files, &node("w")).is_ok());
}

#[test]
fn a_near_expiry_is_reported_unless_renewal_is_not_due() {
    let warnings = |ca_ends: i64, begins: i64, ends: i64| {
        let directory = tempfile::tempdir().unwrap();
        let validity = Validity { not_before: in_days(-900), not_after: in_days(ca_ends) };
        let ca = Ca::generate(&"shop".parse().unwrap(), validity).unwrap();
        let validity = Validity { not_before: in_days(begins), not_after: in_days(ends) };
        let issued = ca.issue(&LeafRequest { validity, ..request("spiffe://shop/worker/w") }).unwrap();
        let texts = load(&write_identity(directory.path(), &issued, ca.cert_pem())).warnings().to_vec();
        texts.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    };
    assert_eq!(warnings(900, -1, 29), "", "fresh, for thirty days");
    assert_eq!(warnings(900, -10, 20), "", "not due yet");
    assert_eq!(warnings(900, -600, 31), "");
    let late = warnings(900, -600, 29);
    assert!(
        late.starts_with("the certificate of w expires on 20") && late.contains("its renewal is late"),
        "{late}"
    );
    let ca = warnings(29, -10, 20);
    assert!(ca.contains("ca_cert.pem expires on 20") && ca.contains("create a new CA in time"), "{ca}");
}
