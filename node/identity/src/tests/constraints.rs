//! A company's CA that is limited to its own names.

use super::*;
use rcgen::{
    BasicConstraints, CertificateParams, GeneralSubtree, IsCa, KeyPair, NameConstraints, PublicKeyData as _,
};

/// Writes a CA that permits only `subtree` into a new directory.
fn limited_to(subtree: GeneralSubtree) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.name_constraints =
        Some(NameConstraints { permitted_subtrees: vec![subtree], excluded_subtrees: Vec::new() });
    std::fs::write(directory.path().join("ca_cert.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(directory.path().join("ca_key.pem"), key.serialize_pem()).unwrap();
    directory
}

fn shop() -> tempfile::TempDir {
    limited_to(GeneralSubtree::DnsName("shop.example".to_owned()))
}

fn generate_with(directory: &Path, san: &str) -> Result<Vec<std::path::PathBuf>, GenerateError> {
    let request = GenerateRequest {
        out: directory.to_owned(),
        cluster_id: Some("c".parse().unwrap()),
        nodes: vec![(node("w"), Role::Worker)],
        sans: vec![san.parse().unwrap()],
        days: 30,
        self_signed: false,
        force: false,
    };
    generate(&request, now())
}

/// The names in a `chain` that nodes with the CA in `directory` accept.
fn accepted_names(directory: &Path, chain: &[u8]) -> Vec<String> {
    let roots = pem::read_certificates(&directory.join("ca_cert.pem")).unwrap();
    let trust = Trust::new("c".parse().unwrap(), roots).unwrap();
    let peer = trust.verify(&pem::certificates(chain).unwrap(), Usage::Server, now()).unwrap();
    peer.names.iter().map(San::to_string).collect()
}

#[test]
fn default_names_that_the_ca_forbids_are_left_out() {
    let ca = shop();
    generate_with(ca.path(), "w.shop.example").unwrap();
    let names = accepted_names(ca.path(), &std::fs::read(ca.path().join("w_cert.pem")).unwrap());
    assert!(
        names.contains(&"w.shop.example".to_owned()) && names.contains(&"127.0.0.1".to_owned()),
        "{names:?}"
    );
    assert!(!names.contains(&"localhost".to_owned()), "{names:?}");
}

#[test]
fn a_requested_forbidden_name_is_reported_before_anything_is_written() {
    let ca = shop();
    let error = generate_with(ca.path(), "w.bank.example").unwrap_err().to_string();
    assert!(error.ends_with("do not permit w.bank.example"), "{error}");
    assert!(!ca.path().join("w_cert.pem").exists());
}

#[test]
fn a_node_id_with_a_dot_does_not_pass_for_a_forbidden_host_name() {
    let directory = shop();
    let ca = Ca::load(&directory.path().join("ca_cert.pem"), &directory.path().join("ca_key.pem")).unwrap();
    let issued = ca.issue(&request("spiffe://c/worker/db.lan")).unwrap();
    assert_eq!(certificate::parse_x509(issued.der()).unwrap().subject().to_string(), "CN=db_lan");
}

#[test]
fn a_ca_from_which_nodes_accept_nothing_issues_nothing() {
    let ca = limited_to(GeneralSubtree::DirectoryName(ca::common_name("Shop")));
    let error = generate_with(ca.path(), "w.shop.example").unwrap_err().to_string();
    assert!(error.contains("only constraints on DNS names and IP addresses"), "{error}");
}

#[test]
fn a_coordinators_own_ca_obeys_the_constraints_of_its_root() {
    let ca = shop();
    let roots = ca.path().join("ca_cert.pem");
    let root = Ca::load(&roots, &ca.path().join("ca_key.pem")).unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let cluster = "c".parse().unwrap();
    let own = root
        .certify_coordinator(None, &cluster, &node("c-2"), &key.subject_public_key_info(), now())
        .unwrap();
    let key_path = ca.path().join("own_key.pem");
    std::fs::write(&key_path, key.serialize_pem()).unwrap();
    std::fs::write(crate::authority::issuer_cert_path(&key_path), pem::to_text(&own)).unwrap();

    let sans = ["localhost", "w.shop.example"].map(|name| name.parse().unwrap()).into();
    let issued =
        Ca::load(&roots, &key_path).unwrap().issue(&LeafRequest { sans, ..request("spiffe://c/worker/w") });
    assert_eq!(accepted_names(ca.path(), issued.unwrap().cert_pem.as_bytes()), ["w.shop.example"]);
}
