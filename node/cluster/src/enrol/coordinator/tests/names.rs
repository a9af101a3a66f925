//! The names in certificates, and that renewals keep them.

use super::{reissue::Joined, *};

/// The names in a certificate, as text.
fn names(certificate: &PeerCertificate) -> Vec<String> {
    certificate.names.iter().map(ToString::to_string).collect()
}

/// `node` in the view of others, with the address 10.0.0.2.
fn member(node: &Joined, state: MemberState) -> (NodeId, MemberView) {
    let spiffe = &node.certificate.spiffe;
    let mut member = member_view(spiffe.role, state, 0);
    let record = NodeRecord {
        addresses: vec!["10.0.0.2:8001".into()],
        certificate_chain: node.chain.iter().map(|der| der.clone().into()).collect(),
        ..NodeRecord::default()
    };
    member.address = Some("10.0.0.2:8001".parse().unwrap());
    member.records = Arc::new(RecordView { node: record, ..member.records.as_ref().clone() });
    (spiffe.name.clone(), member)
}

impl Rig {
    /// A node whose certificate has `names`.
    fn named(&self, spiffe: &str, names: &[&str]) -> Joined {
        self.issued_with(names, spiffe, Validity::days(UnixTime::now(), 1).unwrap())
    }

    fn set_members<const N: usize>(&self, members: [(NodeId, MemberView); N]) {
        self.view.send_replace(Arc::new(View::from_iter(members)));
    }
}

#[tokio::test]
async fn nobody_loses_a_name_that_others_have_or_claim_too() {
    let (rig, new) = (rig().await, key());
    let given = ["shop.example", "10.0.0.2"];
    let node = rig.named("spiffe://shop/worker/w-1", &given);
    // Names given to all by `certs generate --san`, behind one address, or claimed by a stolen node.
    let neighbour = rig.named("spiffe://shop/worker/w-2", &given);
    let coordinator = rig.named("spiffe://shop/coordinator/c-2", &given);
    let expected = ["shop.example", "10.0.0.2", "192.0.2.1"];
    let look = |sees: &str| {
        let renewed = rig.renew(&node.renewal(&new), UnixTime::now()).unwrap();
        assert_eq!(names(&renewed), expected, "renewed where the view has {sees}");
        let recovered = rig.recover(&node.recovery(&new), node.after_its_end(DAY)).unwrap();
        assert_eq!(names(&recovered), expected, "recovered where the view has {sees}");
    };
    look("nobody");
    rig.set_members([&neighbour, &coordinator].map(|node| member(node, MemberState::Alive)));
    look("the others only");
    rig.set_members([&node, &neighbour, &coordinator].map(|node| member(node, MemberState::Alive)));
    look("all");
}

#[tokio::test]
async fn a_stolen_worker_gets_no_name_of_a_coordinator_whatever_it_says_of_itself() {
    let (rig, new) = (rig().await, key());
    let coordinator = rig.named("spiffe://shop/coordinator/c-2", &["shop.example"]);
    let thief = rig.named("spiffe://shop/worker/w-1", &["w-1.example"]);
    let wishes = ["shop.example", "10.0.0.2"].map(str::to_owned);
    let csr = CertificateParams::new(wishes).unwrap().serialize_request(&new).unwrap().der().to_vec();
    let renewed = |from: [u8; 4]| {
        let request = RenewRequest { from: from.into(), csr: csr.clone(), ..thief.renewal(&new) };
        names(&rig.renew(&request, UnixTime::now()).unwrap())
    };
    assert_eq!(renewed([192, 0, 2, 1]), ["w-1.example", "192.0.2.1"], "who has just started sees nobody");
    rig.set_members([&coordinator, &thief].map(|node| member(node, MemberState::Alive)));
    assert_eq!(renewed([192, 0, 2, 1]), ["w-1.example", "192.0.2.1"]);
    assert_eq!(renewed([10, 0, 0, 2]), ["w-1.example"], "behind one address with the coordinator");
}

#[tokio::test]
async fn a_new_node_gets_names_of_members_that_are_gone_and_none_of_those_who_are_there() {
    let rig = rig().await;
    let token = rig.token(NewToken { uses: 9, ..plain() }).await;
    let joined = async |name: &str| {
        let sans = ["host.example", "old", "10.0.0.2"].map(str::to_owned).to_vec();
        let request = Request { node_id: name.to_owned(), sans, ..rig.request(&token, &key()) };
        let enrolled = rig.enrolment.enrol(request).await.unwrap();
        names(&PeerCertificate::parse(&enrolled.chain[0]).unwrap())
    };
    let old = rig.named("spiffe://shop/coordinator/old", &["host.example"]);
    rig.set_members([member(&old, MemberState::Suspect)]);
    assert_eq!(joined("w-1").await, ["127.0.0.1"]);
    for (name, state) in [("w-2", MemberState::Down), ("w-3", MemberState::Left)] {
        rig.set_members([member(&old, state)]);
        assert_eq!(joined(name).await, ["host.example", "old", "10.0.0.2", "127.0.0.1"], "{state:?}");
    }
    let neighbour = rig.named("spiffe://shop/worker/old", &["host.example"]);
    rig.set_members([member(&neighbour, MemberState::Alive)]);
    assert_eq!(joined("w-4").await, ["host.example", "127.0.0.1"], "a worker on the same host");

    // An absent coordinator may return at any moment.
    let (id, mut away) = member(&old, MemberState::Down);
    let mut records = away.records.as_ref().clone();
    records.signer.expires_at = i64::MAX;
    away.records = Arc::new(records);
    rig.set_members([(id.clone(), away.clone())]);
    assert_eq!(joined("w-5").await, ["127.0.0.1"]);
    away.evicted = true;
    rig.set_members([(id, away)]);
    assert_eq!(joined("w-6").await, ["host.example", "old", "10.0.0.2", "127.0.0.1"]);
}
