//! Revocations of coordinators that are gone, after the root was replaced.

use super::{
    super::{Bans, RESERVED},
    *,
};
use crate::{
    record::{Keyring, Signer},
    revocation::Orphaned,
};

/// The root that `gone`'s certificates lead to is no longer trusted.
struct Rotated(TestKeyring);

impl Keyring for Rotated {
    fn digest(&self, bytes: &[u8]) -> [u8; 32] {
        self.0.digest(bytes)
    }

    fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.0.sign(message)
    }

    fn verify(&self, chain: &[Bytes], message: &[u8], signature: &[u8]) -> Result<Signer, String> {
        let signer = self.0.verify(chain, message, signature)?;
        if signer.id.name == node("gone") { Err("it leads to no root".to_owned()) } else { Ok(signer) }
    }

    fn verify_at(&self, chain: &[Bytes], message: &[u8], signature: &[u8], _: u64) -> Result<Signer, String> {
        self.verify(chain, message, signature)
    }
}

fn eviction(name: &str, counter: u64) -> Revocation {
    let node = NodeEviction { node_id: name.to_owned(), counter, ..NodeEviction::default() };
    Revocation { expires_at: 0, what: Some(What::Node(node)) }
}

#[test]
fn what_coordinators_that_are_gone_have_revoked_is_signed_once_more_before_their_root_is_dropped() {
    let (own, mut store, mut bans) = (node("c"), store(), Bans::default());
    append(&mut store, "c", vec![token("own", 0), token("both", 0)]);
    append(&mut store, "stays", vec![token("another's", 0)]);
    append(
        &mut store,
        "gone",
        vec![
            token("both", 0),
            token("leaked", 0),
            token("old", NOW - 3600),
            eviction("w", 1),
            eviction("c", 1),
        ],
    );
    append(&mut store, "thief", vec![token("of-the-thief", 0), eviction("x", 1)]);
    bans.record(&own, &NodeEviction { node_id: "thief".into(), counter: 1, ..NodeEviction::default() });
    bans.decide();
    let orphaned = |store: &Segments| store.orphaned(&own, &|signer| *signer == node("stays"), &bans, NOW);
    let Orphaned { entries, left_out } = orphaned(&store);
    let expected = [token("leaked", 0), eviction("w", 1), token("of-the-thief", 0)];
    assert_eq!((&*entries, left_out), (&expected[..], 0));
    append(&mut store, "c", entries);
    assert_eq!(orphaned(&store), Orphaned { entries: vec![], left_out: 0 }, "once is enough");

    // A node that joins under the new root is not sent, again and again, what it would refuse.
    let rotated = Rotated(TestKeyring::of(&own));
    let mut newcomer = self::store();
    for segment in store.lacking(&newcomer.positions(true, NOW), NOW, &rotated) {
        assert!(newcomer.merge((*segment).clone(), NOW, &rotated).expect("trusted").is_some());
    }
    assert!(tokens(&newcomer).contains("leaked"));
    assert!(store.lacking(&newcomer.positions(true, NOW), NOW, &rotated).is_empty());
}

#[test]
fn a_thief_that_has_filled_its_log_does_not_fill_that_of_its_heir() {
    let (own, mut store) = (node("c"), store());
    append(&mut store, "thief", (0..MAX_OF_SIGNER).map(|number| token(number, 0)).collect());
    let Orphaned { entries, left_out } = store.orphaned(&own, &|_| false, &Bans::default(), NOW);
    assert_eq!((entries.len(), left_out), (MAX_OF_SIGNER / 2, MAX_OF_SIGNER / 2));
    append(&mut store, "c", entries);
    append(&mut store, "c", (0..RESERVED).map(|number| token(format!("n{number}"), 0)).collect());
}
