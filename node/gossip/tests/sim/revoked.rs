//! Revocations under faults. The first two nodes are the coordinators.

use crate::{
    keyring::cluster,
    secs,
    world::{START_MS, World},
};
use bytes::Bytes;
use p2p_gossip::engine::Engine;
use p2p_proto::v1::{Revocation, RevocationBody, revocation::What};
use p2p_types::{Role, SpiffeId};
use prost::Message as _;
use std::collections::BTreeSet;

/// The number of nodes that can revoke.
pub const COORDINATORS: usize = 2;

/// Has coordinator `index` revoke token `number`.
pub fn revoke(world: &mut World, index: usize, number: u64) {
    let id = SpiffeId::new(cluster(), Role::Coordinator, world.processes[index].node.clone()).to_string();
    let what = Some(What::Token(format!("t{number}")));
    let entry = Revocation { expires_at: START_MS / 1000 + 86_400, what };
    world.with(index, |engine, now, unix_ms| {
        let made = engine.revoke(unix_ms, vec![entry], &[Bytes::from(id)]).expect("signed");
        engine.push_revocations(now, made);
    });
}

/// Restarts a stopped node with the revocations on its disk.
pub fn restart(world: &mut World, index: usize) {
    let stopped = &world.processes[index].engine;
    let (segments, positions) = (stopped.revocation_segments(), stopped.revocation_positions());
    world.restart(index);
    world.with(index, |engine, _, _| {
        engine.load_revocation_positions(&positions);
        let (_, refused) =
            engine.load_revocations(segments.iter().map(|segment| (**segment).clone()).collect());
        assert!(refused.is_empty(), "{refused:?}");
    });
}

fn tokens(engine: &Engine) -> BTreeSet<String> {
    let bodies = engine.revocation_segments().into_iter().map(|segment| {
        let body = RevocationBody::decode(&*segment.body).expect("a body");
        body.entries.into_iter().filter_map(|entry| match entry.what {
            Some(What::Token(id)) => Some(id),
            Some(What::Subject(_) | What::Node(_)) | None => None,
        })
    });
    bodies.flatten().collect()
}

/// Panics unless all running nodes soon refuse the same tokens, among them all that running coordinators have revoked.
pub fn agree(world: &mut World, revoked: &[(usize, u64)]) {
    let mut difference = String::new();
    let agreed = world.until(secs(120), secs(1), |world| {
        let all: Vec<_> = world.processes.iter().filter(|process| process.running).collect();
        let first = tokens(&all[0].engine);
        let missing = revoked
            .iter()
            .find(|(by, number)| world.processes[*by].running && !first.contains(&format!("t{number}")));
        let other = all.iter().find(|process| tokens(&process.engine) != first);
        difference =
            format!("missing {missing:?}, or not the same at {:?}", other.map(|process| &process.node));
        missing.is_none() && other.is_none()
    });
    assert!(agreed.is_some(), "revocations: {difference}");
}
