//! An engine to feed inputs to, and a keyring that accepts everything.

use bytes::Bytes;
use p2p_gossip::{
    engine::{Effect, Engine, EngineConfig, IntervalSettings, Peer, hello, negotiate},
    membership::{Life, LifeId},
    record::{Keyring, OwnRecords, Signer},
};
use p2p_proto::v1::{NodeRecord, ServiceMethod, ServiceRecord, gossip_message::Kind};
use p2p_types::{ClusterId, Epoch, MonotonicTime, NodeId, SpiffeId};
use rand::{SeedableRng as _, rngs::StdRng};
use std::{sync::Arc, time::Duration};

/// The wall-clock time at which the engine's clock starts.
pub(crate) const START_MS: u64 = 1_800_000_000_000;
/// The maximum number of effects and events taken after an input. An engine that produces them without end would hang here.
const DRAINED_MAX: usize = 100_000;

/// Accepts every signature, and gives every record the hash that its manifest lists, so that inputs reach the code behind these
/// checks. A certificate is just the signer's SPIFFE id as text.
struct AcceptAllKeyring;

impl Keyring for AcceptAllKeyring {
    fn digest(&self, _bytes: &[u8]) -> [u8; 32] {
        [7; 32]
    }

    fn sign(&self, _message: &[u8]) -> Vec<u8> {
        b"signed".to_vec()
    }

    fn verify(&self, chain: &[Bytes], _message: &[u8], _signature: &[u8]) -> Result<Signer, String> {
        let leaf = chain.first().ok_or("no certificate")?;
        let text = std::str::from_utf8(leaf).map_err(|error| error.to_string())?;
        let id: SpiffeId = text.parse().map_err(|_| "no SPIFFE id".to_owned())?;
        Ok(Signer { id, grant: None, expires_at: i64::MAX })
    }

    fn verify_at(
        &self,
        chain: &[Bytes],
        message: &[u8],
        signature: &[u8],
        _unix_s: u64,
    ) -> Result<Signer, String> {
        self.verify(chain, message, signature)
    }
}

pub(crate) fn cluster() -> ClusterId {
    "test".parse().expect("an id")
}

pub(crate) fn node(name: &str) -> NodeId {
    name.parse().expect("an id")
}

pub(crate) fn at_ms(ms: u64) -> MonotonicTime {
    MonotonicTime::at(Duration::from_millis(ms))
}

pub(crate) fn life(name: &str, port: u16) -> LifeId {
    let address = ([127, 0, 0, 1], port).into();
    Life { node: node(name), epoch: Epoch(START_MS), generation: 0, instance: port.into(), address }.into()
}

/// Stands in for the certificate of node `name`.
pub(crate) fn certificate(name: &str) -> Bytes {
    format!("spiffe://test/coordinator/{name}").into()
}

/// An engine for node `name` that has published a service.
pub(crate) fn engine(name: &str, port: u16) -> Engine {
    let interval = IntervalSettings::fixed(Duration::from_secs(1));
    let config = EngineConfig::new(cluster(), interval);
    let rng = StdRng::seed_from_u64(port.into());
    let mut engine = Engine::new(config, life(name, port), START_MS, Arc::new(AcceptAllKeyring), rng);
    let record = NodeRecord { certificate_chain: vec![certificate(name)], ..NodeRecord::default() };
    let method = ServiceMethod { name: "Get".to_owned(), ..ServiceMethod::default() };
    let service = ServiceRecord {
        name: "demo.v1.Greeter".to_owned(),
        methods: vec![method],
        ..ServiceRecord::default()
    };
    let records = OwnRecords { node: record, services: vec![service] };
    engine.publish(at_ms(0), START_MS, records).expect("good records");
    engine.tick(at_ms(0));
    engine.settle(at_ms(0), START_MS);
    engine
}

/// The result of `from`'s hello at `to`.
pub(crate) fn negotiated_peer(from: &Engine, to: &Engine) -> Peer {
    let sent = hello(&cluster(), from.own(), None);
    negotiate(&cluster(), &to.own().node, &from.own().node, &sent).expect("they fit")
}

/// Takes all effects and events of the engine, and returns the messages to be sent.
pub(crate) fn drain(engine: &mut Engine) -> Vec<Kind> {
    let effects: Vec<Effect> = std::iter::from_fn(|| engine.next_effect()).take(DRAINED_MAX).collect();
    let events = std::iter::from_fn(|| engine.next_event()).take(DRAINED_MAX).count();
    assert!(effects.len() < DRAINED_MAX && events < DRAINED_MAX, "the engine produces output without end");
    let sent = |effect| match effect {
        Effect::Send { message, .. } => Some(message),
        Effect::DialSeeds | Effect::PersistEpoch(_) | Effect::Revoked { .. } | Effect::Banned(_) => None,
    };
    effects.into_iter().filter_map(sent).collect()
}
