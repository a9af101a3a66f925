//! Rotations from beginning to end, with simulated members in the view.

use super::*;
use crate::enrol::{CaMetrics, CaRenewer};
use p2p_auth::revocation::Revocations;
use p2p_gossip::record::{RecordView, Signer};
use p2p_identity::{
    AnchorsFile, Ca, ExpectedIdentity, GenerateRequest, IdentityFiles, LeafRequest, Validity,
    authority::issuer_cert_path, generate,
};
use p2p_peer::PeerPool;
use p2p_proto::v1::{MemberState, NodeRecord};
use p2p_telemetry::{Format, Metrics};
use p2p_types::{Epoch, SpiffeId};
use std::{path::Path, time::Duration};

/// A coordinator `c` of cluster `shop`, its rotation and its view.
struct Rig {
    directory: tempfile::TempDir,
    view: watch::Sender<Arc<View>>,
    rotation: Arc<Rotation>,
}

fn load(
    directory: &Path,
    view: watch::Receiver<Arc<View>>,
    node: &str,
    inherit: Box<Inherit>,
) -> Arc<Rotation> {
    let at = |name: &str| directory.join("certs").join(name);
    let files = IdentityFiles {
        cert: at(&format!("{node}_cert.pem")),
        key: at(&format!("{node}_key.pem")),
        ca_cert: at("ca_cert.pem"),
        ca_key: at("ca_key.pem"),
    };
    let node_id = node.parse().unwrap();
    let expected =
        ExpectedIdentity { node_id, cluster_id: None, coordinator: node == "c", may_be_standalone: false };
    let identity = Arc::new(IdentityStore::load(files, expected, UnixTime::now()).unwrap());
    let state = StateDirectory::open(directory.join(format!("data-{node}"))).unwrap();
    let anchors = Anchors::new(AnchorsFile::load(&state).unwrap(), identity.clone());
    Rotation::new(RotationFile::load(&state).unwrap(), identity, anchors, view, inherit)
}

/// Nobody else has revoked anything.
fn nothing() -> Box<Inherit> {
    Box::new(|_| Ok(()))
}

fn rig() -> Rig {
    let directory = tempfile::tempdir().unwrap();
    let request = GenerateRequest {
        out: directory.path().join("certs"),
        cluster_id: Some("shop".parse().unwrap()),
        nodes: vec![("c".parse().unwrap(), Role::Coordinator), ("w".parse().unwrap(), Role::Worker)],
        sans: vec![],
        days: 100,
        self_signed: false,
        force: false,
    };
    generate(&request, UnixTime::now()).unwrap();
    let (view, receiver) = watch::channel(Arc::default());
    let rotation = load(directory.path(), receiver, "c", nothing());
    Rig { directory, view, rotation }
}

impl Rig {
    fn restart(self) -> Self {
        self.restart_with(nothing())
    }

    fn restart_with(self, inherit: Box<Inherit>) -> Self {
        let Self { directory, view, rotation } = self;
        drop(rotation);
        let rotation = load(directory.path(), view.subscribe(), "c", inherit);
        Self { directory, view, rotation }
    }

    fn ca(&self) -> Ca {
        let files = self.rotation.identity.files();
        Ca::load(&files.ca_cert, &files.ca_key).unwrap()
    }

    fn roots(&self) -> usize {
        self.rotation.identity.current().trust().roots().len()
    }

    /// Shows members in the view: name, serial of their bundle, and the issuer of their certificate.
    fn set_members(&self, members: &[(&str, u64, &Ca)]) {
        let view = members.iter().map(|(name, serial, ca)| {
            let spiffe = SpiffeId::new("shop".parse().unwrap(), Role::Worker, name.parse().unwrap());
            let validity = Validity::days(UnixTime::now(), 30).unwrap();
            let leaf = LeafRequest {
                spiffe: spiffe.clone(),
                sans: vec![],
                grant: None,
                vouchers: Vec::new(),
                validity,
            };
            let node = NodeRecord {
                certificate_chain: vec![ca.issue(&leaf).unwrap().der().to_vec().into()],
                bundle_serial: *serial,
                ..NodeRecord::default()
            };
            let signer = Signer { id: spiffe, grant: None, expires_at: i64::MAX };
            let records = RecordView { node, services: Default::default(), not_granted: Vec::new(), signer };
            let member = MemberView {
                evicted: false,
                state: MemberState::Alive,
                since_unix_ms: 0,
                epoch: Epoch(1),
                current: true,
                address: None,
                rtt: p2p_gossip::membership::Rtt::default(),
                records: Arc::new(records),
            };
            (name.parse().unwrap(), member)
        });
        self.view.send_replace(Arc::new(View::from_iter(view)));
    }

    async fn run(&self, action: RotationAction, forced: &[&str]) -> (RotationStep, Vec<String>, u64) {
        let forced = forced.iter().map(|node| node.parse().unwrap()).collect();
        let status = self.rotation.run(action, forced).await.unwrap();
        (status.step(), status.waiting_for, status.serial)
    }
}

#[tokio::test]
async fn each_step_waits_for_every_member_and_can_be_resumed() {
    let rig = rig();
    let old = rig.ca();
    assert_eq!(rig.run(RotationAction::Status, &[]).await, (RotationStep::Idle, vec![], 0));
    assert_eq!(
        rig.run(RotationAction::Resume, &[]).await,
        (RotationStep::Idle, vec![], 0),
        "nothing begins by itself"
    );
    rig.set_members(&[("a", 0, &old), ("b", 0, &old)]);
    let waiting = |nodes: &[&str]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(rig.run(RotationAction::Start, &[]).await, (RotationStep::Spreading, waiting(&["a", "b"]), 1));
    assert_eq!((rig.roots(), rig.ca().cert_pem()), (2, old.cert_pem()), "the old root issues");

    let rig = rig.restart();
    rig.set_members(&[("a", 1, &old), ("b", 0, &old)]);
    assert_eq!(rig.run(RotationAction::Start, &[]).await, (RotationStep::Spreading, waiting(&["b"]), 1));
    // Members that the view has forgotten are still waited for.
    rig.set_members(&[("a", 1, &old)]);
    assert_eq!(rig.run(RotationAction::Resume, &[]).await, (RotationStep::Spreading, waiting(&["b"]), 1));
    rig.set_members(&[("a", 1, &old), ("b", 1, &old)]);
    assert_eq!(rig.run(RotationAction::Status, &[]).await, (RotationStep::Spreading, vec![], 1));
    assert_eq!(
        rig.run(RotationAction::Resume, &[]).await,
        (RotationStep::Reissuing, waiting(&["a", "b"]), 2)
    );
    let new = rig.ca();
    assert_ne!(new.cert_pem(), old.cert_pem());
    let bundle = rig.rotation.anchors.bundle().unwrap();
    let own = rig.rotation.identity.current();
    assert!(!p2p_identity::needs_reissue(&own, &bundle, UnixTime::now()), "its own certificate is new");

    let rig = rig.restart();
    rig.set_members(&[("a", 2, &new), ("b", 2, &old)]);
    assert_eq!(rig.run(RotationAction::Status, &[]).await, (RotationStep::Reissuing, waiting(&["b"]), 2));
    assert_eq!(rig.run(RotationAction::Resume, &[]).await, (RotationStep::Reissuing, waiting(&["b"]), 2));
    assert_eq!(
        rig.run(RotationAction::Status, &["b"]).await,
        (RotationStep::Reissuing, vec![], 2),
        "looking does nothing"
    );
    assert_eq!(rig.run(RotationAction::Resume, &["b"]).await, (RotationStep::Done, vec![], 3));
    assert_eq!(rig.roots(), 1);
    assert!(rig.directory.path().join("certs/ca_key.pem.retired-1").exists());

    // And the next one.
    let rig = rig.restart();
    assert_eq!(rig.run(RotationAction::Status, &[]).await, (RotationStep::Idle, vec![], 3));
    rig.set_members(&[]);
    rig.run(RotationAction::Start, &[]).await;
    assert_eq!(rig.run(RotationAction::Resume, &[]).await, (RotationStep::Done, vec![], 6));
    assert_ne!(rig.ca().cert_pem(), new.cert_pem());
}

#[tokio::test]
async fn a_rotation_pauses_with_both_roots_although_it_waits_for_nobody() {
    for forced in [&[][..], &["gone"]] {
        let rig = rig();
        let old = rig.ca();
        let members: Vec<_> = forced.iter().map(|name| (*name, 0, &old)).collect();
        rig.set_members(&members);
        assert_eq!(rig.run(RotationAction::Start, forced).await, (RotationStep::Spreading, vec![], 1));
        assert_eq!((rig.roots(), rig.ca().cert_pem()), (2, old.cert_pem()), "the old root issues");
        assert_eq!(rig.run(RotationAction::Start, forced).await, (RotationStep::Done, vec![], 3));
    }
}

#[tokio::test]
async fn the_old_root_stays_until_what_others_have_revoked_is_signed_here() {
    let full = |left_behind: &BTreeSet<NodeId>| -> Result<(), Fault> {
        Err(Fault::new(Reason::TooLarge, format!("no room for what {} revoked", left_behind.len())))
    };
    let rig = rig().restart_with(Box::new(full));
    rig.set_members(&[("gone", 0, &rig.ca())]);
    rig.run(RotationAction::Start, &["gone"]).await;
    let forced = BTreeSet::from(["gone".parse().unwrap()]);
    let fault = rig.rotation.run(RotationAction::Resume, forced).await.unwrap_err();
    assert!(fault.message.ends_with("no room for what 1 revoked"), "{fault}");
    assert_eq!(rig.roots(), 2);
    assert_eq!(rig.restart().run(RotationAction::Resume, &["gone"]).await, (RotationStep::Done, vec![], 3));
}

#[tokio::test]
async fn only_the_coordinator_that_holds_the_roots_key_rotates_it() {
    let rig = rig();
    let worker = load(rig.directory.path(), rig.view.subscribe(), "w", nothing());
    let fault = worker.run(RotationAction::Start, BTreeSet::new()).await.unwrap_err();
    assert_eq!(fault.reason, Reason::NotCoordinator);
    assert!(fault.message.starts_with("w is not a coordinator; "), "{fault}");

    let key = rig.directory.path().join("certs/ca_key.pem");
    std::fs::rename(&key, rig.directory.path().join("elsewhere")).unwrap();
    let fault = rig.rotation.run(RotationAction::Start, BTreeSet::new()).await.unwrap_err();
    assert!(fault.message.contains("cannot read"), "{fault}");
    assert_eq!(
        rig.run(RotationAction::Status, &[]).await,
        (RotationStep::Idle, vec![], 0),
        "nothing was begun"
    );
}

#[tokio::test]
async fn an_absent_member_holds_up_a_rotation_for_a_month() {
    let start = UnixTime::now().as_secs();
    let step = |rig: &Rig, action, seconds| {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(start + seconds));
        rig.rotation.run_blocking(action, &BTreeSet::new(), now).unwrap().step()
    };
    let rig = rig();
    rig.set_members(&[("gone", 0, &rig.ca())]);
    assert_eq!(step(&rig, RotationAction::Start, 0), RotationStep::Spreading);
    rig.set_members(&[]);
    let rig = rig.restart();
    assert_eq!(step(&rig, RotationAction::Resume, REMEMBER_SECONDS), RotationStep::Spreading);
    assert_eq!(step(&rig, RotationAction::Resume, REMEMBER_SECONDS + 1), RotationStep::Done);
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_checks_its_own_ca_every_hour() {
    let rig = rig();
    let identity = &rig.rotation.identity;
    let metrics = Metrics::default();
    let keeper = CaRenewer {
        identity: identity.clone(),
        anchors: rig.rotation.anchors.clone(),
        pool: Arc::new(PeerPool::new(identity.clone(), Revocations::new(&metrics), 8, &metrics)),
        view: rig.view.subscribe(),
        metrics: CaMetrics::register(&metrics),
    };
    tokio::spawn(keeper.run());
    tokio::time::sleep(Duration::from_mins(59)).await;
    let ca = rig.ca();
    let expiry = format!("ca_certificate_expiry_timestamp_seconds {}", ca.not_after().as_secs());
    let is_noticed = || metrics.encode(Format::Prometheus).unwrap().contains(&expiry);
    std::fs::write(issuer_cert_path(&identity.files().ca_key), ca.cert_pem()).unwrap();
    assert!(!is_noticed());
    tokio::time::sleep(Duration::from_mins(2)).await;
    assert!(is_noticed());
}

#[test]
fn a_rotation_is_stalled_after_a_day_without_a_step() {
    let rig = rig();
    let now = UnixTime::now();
    let after = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs() + seconds));
    assert!(!rig.rotation.is_stalled(after(STALLED_SECONDS)));
    rig.set_members(&[("w", 0, &rig.ca())]);
    rig.rotation.run_blocking(RotationAction::Start, &BTreeSet::new(), now).unwrap();
    rig.rotation.run_blocking(RotationAction::Resume, &BTreeSet::new(), after(60)).unwrap();
    let rig = rig.restart();
    assert!(!rig.rotation.is_stalled(after(STALLED_SECONDS - 1)));
    assert!(rig.rotation.is_stalled(after(STALLED_SECONDS)));
    rig.rotation.run_blocking(RotationAction::Resume, &["w".parse().unwrap()].into(), now).unwrap();
    assert!(!rig.rotation.is_stalled(after(STALLED_SECONDS)));
}
