//! Creation, storage and replacement of signing keys, and the tokens issued with them.

use crate::token::{
    Delegation, IssueError, Issuer, NewAccessToken, SignerStore, Signers, StoredSigner, Verifier,
    issuer::{DEFAULT_TTL, MAX_TTL, RevokedBefore},
    verifier::Minter,
};
use p2p_identity::{ExpectedIdentity, GenerateRequest, IdentityFiles, IdentityStore, UnixTime, generate};
use p2p_persist::PersistError;
use p2p_telemetry::Metrics;
use p2p_types::{Role, TokenHolder};
use std::{
    assert_matches,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

#[derive(Default)]
struct Memory(Mutex<Vec<StoredSigner>>);

impl SignerStore for Memory {
    fn signers(&self) -> Vec<StoredSigner> {
        self.0.lock().expect("not poisoned").clone()
    }

    fn store_signers(&self, signers: Vec<StoredSigner>) -> Result<(), PersistError> {
        *self.0.lock().expect("not poisoned") = signers;
        Ok(())
    }
}

struct Node {
    identity: Arc<IdentityStore>,
    issuer: Issuer,
    verifier: Arc<Verifier>,
}

fn certificates() -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a directory");
    let node = |name: &str, role| (name.parse().expect("an id"), role);
    let request = GenerateRequest {
        out: directory.path().to_owned(),
        cluster_id: Some("shop".parse().expect("an id")),
        nodes: vec![node("c1", Role::Coordinator), node("c2", Role::Coordinator), node("w1", Role::Worker)],
        sans: vec![],
        days: 365,
        self_signed: false,
        force: false,
    };
    generate(&request, UnixTime::now()).expect("certificates");
    directory
}

fn node(directory: &Path, name: &str, store: &Arc<Memory>, revoked: Box<RevokedBefore>) -> Node {
    let files = IdentityFiles {
        cert: directory.join(format!("{name}_cert.pem")),
        key: directory.join(format!("{name}_key.pem")),
        ca_cert: directory.join("ca_cert.pem"),
        ca_key: directory.join("ca_key.pem"),
    };
    let expected = ExpectedIdentity {
        node_id: name.parse().expect("an id"),
        cluster_id: None,
        coordinator: name.starts_with('c'),
        may_be_standalone: false,
    };
    let identity = Arc::new(IdentityStore::load(files, expected, UnixTime::now()).expect("an identity"));
    let verifier = Arc::new(Verifier::new(Signers::default(), Box::new(|_| None), &Metrics::default()));
    let issuer = Issuer::new(identity.clone(), store.clone(), verifier.clone(), revoked);
    Node { identity, issuer, verifier }
}

fn coordinator(directory: &Path, store: &Arc<Memory>) -> Node {
    node(directory, "c1", store, Box::new(|_| None))
}

fn in_days(days: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + days * 86_400))
}

fn new(ttl: Duration) -> NewAccessToken {
    let (subject, scope) = ("ci".parse().expect("a subject"), "shop.*".parse().expect("a scope"));
    NewAccessToken { subject, scope, ttl, minters: Vec::new() }
}

#[test]
fn what_a_coordinator_issues_its_own_node_and_the_next_start_verify() {
    let (directory, store) = (certificates(), Arc::new(Memory::default()));
    let c1 = coordinator(directory.path(), &store);
    let now = UnixTime::now();
    let (token, issued) = c1.issuer.issue(&new(Duration::ZERO), &Delegation::default(), now).expect("issued");
    let verified = c1.verifier.verify(&token, now).expect("genuine");
    assert_eq!(*verified.holder.jti, *issued.jti);
    assert_eq!(verified.expires_at - verified.issued_at, DEFAULT_TTL.as_secs());
    assert_eq!(issued.issuer.to_string(), "spiffe://shop/coordinator/c1");

    let again = coordinator(directory.path(), &store);
    again.issuer.rotate(now).expect("the kept key");
    assert_eq!(again.issuer.chains(), c1.issuer.chains());
    assert!(again.verifier.verify(&token, now).is_ok());
    assert_eq!(format!("{:?}", store.signers()).matches("created_at").count(), 1);
    assert!(!format!("{:?}", store.signers()).contains("key"), "no secret in debug output");
}

#[test]
fn a_token_names_all_by_which_it_was_issued_as_long_as_it_is_not_too_large() {
    let (directory, now) = (certificates(), UnixTime::now());
    let c1 = coordinator(directory.path(), &Arc::new(Memory::default()));
    let mut minters = Vec::new();
    for _ in 0..3 {
        let request = NewAccessToken { minters: minters.clone(), ..new(DEFAULT_TTL) };
        let (token, issued) = c1.issuer.issue(&request, &Delegation::default(), now).expect("issued");
        let token = c1.verifier.verify(&token, now).expect("genuine");
        assert_eq!(token.minters, minters);
        minters = token.minters_for_child();
        assert_eq!((&*minters[0].holder.jti, minters[0].issued_at), (issued.jti.as_str(), issued.issued_at));
    }
    assert_eq!(minters.len(), 3);

    let subject = "x".repeat(255).parse().expect("a subject");
    let holder = TokenHolder { subject, jti: "y".repeat(64).into() };
    let long = Minter { holder, issued_at: now.as_secs(), signer: "c1".parse().expect("an id") };
    let request = NewAccessToken { minters: vec![long; 20], ..new(DEFAULT_TTL) };
    assert_matches!(c1.issuer.issue(&request, &Delegation::default(), now), Err(IssueError::TooLarge(_)));
}

#[test]
fn a_signer_is_replaced_at_two_thirds_of_its_life_with_overlap() {
    let (directory, store) = (certificates(), Arc::new(Memory::default()));
    let c1 = coordinator(directory.path(), &store);
    let now = UnixTime::now();
    let (old_token, old) = c1.issuer.issue(&new(MAX_TTL), &Delegation::default(), now).expect("issued");
    assert!(!c1.issuer.rotate(in_days(59)).expect("nothing to do"));
    let (token, _) = c1
        .issuer
        .issue(&new(MAX_TTL), &Delegation::default(), in_days(59))
        .expect("the longest life still fits");
    assert!(c1.issuer.rotate(in_days(61)).expect("a new key"));
    assert_eq!(c1.issuer.chains().len(), 2);
    // The new key is published before it signs.
    let (_, first) = c1.issuer.issue(&new(DEFAULT_TTL), &Delegation::default(), in_days(61)).expect("issued");
    assert_eq!(first.kid, old.kid);
    let (_, later) = c1.issuer.issue(&new(DEFAULT_TTL), &Delegation::default(), in_days(62)).expect("issued");
    assert_ne!(later.kid, old.kid);
    assert!(c1.verifier.verify(&token, in_days(88)).is_ok(), "the old key still verifies");
    assert!(c1.verifier.verify(&old_token, in_days(61)).is_err(), "its own time is over");
    assert!(c1.issuer.rotate(in_days(91)).expect("the old key ends"));
    assert_eq!(c1.issuer.chains().len(), 1);
}

#[test]
fn the_longest_token_can_be_issued_at_any_time_between_two_rotations() {
    let directory = certificates();
    for signer_ttl in [Duration::from_secs(30), MAX_TTL * 3] {
        let c1 = coordinator(directory.path(), &Arc::default());
        let issuer = c1.issuer.with_signer_ttl(signer_ttl);
        let start = Duration::from_secs(UnixTime::now().as_secs());
        let after = |time| UnixTime::since_unix_epoch(start + time);
        let interval = issuer.rotation_interval();
        let longest = signer_ttl / 3;
        issuer.rotate(after(Duration::ZERO)).expect("the first key");
        let mut keys = std::collections::BTreeSet::new();
        for step in 0..25 {
            let time = longest * 2 - interval * 20 + interval * step;
            issuer.rotate(after(time)).expect("rotated");
            let (token, issued) =
                issuer.issue(&new(longest), &Delegation::default(), after(time + interval)).expect("issued");
            assert!(c1.verifier.verify(&token, after(time + interval + longest)).is_ok());
            keys.insert(issued.kid);
        }
        assert_eq!(keys.len(), 2);
        assert_matches!(
            issuer.issue(&new(longest + interval), &Delegation::default(), after(longest * 2)),
            Err(IssueError::Ttl)
        );
    }
}

#[test]
fn a_token_whose_key_went_with_its_root_is_not_remembered() {
    let (directory, new_root) = (certificates(), certificates());
    let c1 = coordinator(directory.path(), &Arc::new(Memory::default()));
    let c2 = node(directory.path(), "c2", &Arc::new(Memory::default()), Box::new(|_| None));
    let now = UnixTime::now();
    let (token, _) = c2.issuer.issue(&new(DEFAULT_TTL), &Delegation::default(), now).expect("issued");
    assert!(c1.verifier.signers().restore(&c2.issuer.chains(), &c1.identity.current().trust(), now));
    assert!(c1.verifier.verify(&token, now).is_ok());

    for file in ["ca_cert.pem", "ca_key.pem", "c1_cert.pem", "c1_key.pem"] {
        std::fs::copy(new_root.path().join(file), directory.path().join(file)).expect("copied");
    }
    c1.identity.reload(now).expect("the new root");
    c1.issuer.rotate(now).expect("a new key");
    assert_eq!(c1.verifier.verify(&token, now).expect_err("refused").as_str(), "unknown_key");
}

#[test]
fn what_cannot_be_issued_is_refused() {
    let (directory, store) = (certificates(), Arc::new(Memory::default()));
    let now = UnixTime::now();
    let w1 = node(directory.path(), "w1", &store, Box::new(|_| None));
    assert_matches!(
        w1.issuer.issue(&new(DEFAULT_TTL), &Delegation::default(), now),
        Err(IssueError::NoCa(_))
    );
    let c1 = coordinator(directory.path(), &store);
    for ttl in [MAX_TTL + Duration::from_secs(1), Duration::from_millis(1)] {
        assert_matches!(c1.issuer.issue(&new(ttl), &Delegation::default(), now), Err(IssueError::Ttl));
    }
    std::fs::remove_file(directory.path().join("ca_key.pem")).expect("removed");
    let lost = coordinator(directory.path(), &Arc::new(Memory::default()));
    assert_matches!(
        lost.issuer.issue(&new(DEFAULT_TTL), &Delegation::default(), now),
        Err(IssueError::NoCa(_))
    );
}

#[test]
fn nothing_older_than_its_revocation_is_issued_for_a_subject() {
    let (directory, store) = (certificates(), Arc::new(Memory::default()));
    let now = UnixTime::now();
    let revoked = |ahead: u64| -> Box<RevokedBefore> {
        let before = now.as_secs() + ahead;
        Box::new(move |_| Some(before))
    };
    let soon = node(directory.path(), "c1", &store, revoked(60));
    let (_, issued) = soon.issuer.issue(&new(DEFAULT_TTL), &Delegation::default(), now).expect("issued");
    assert_eq!(issued.issued_at, now.as_secs() + 60);
    let late = node(directory.path(), "c1", &store, revoked(61));
    let refused =
        late.issuer.issue(&new(DEFAULT_TTL), &Delegation::default(), now).expect_err("revoked").to_string();
    assert!(refused.starts_with("tokens of ci that are issued before 20"), "{refused}");
}
