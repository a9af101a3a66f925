//! The first inputs of each target: the files of `corpus/`, and what two engines send when they meet, publish and revoke.

use crate::cluster::{START_MS, at_ms, certificate, cluster, drain, engine, negotiated_peer};
use p2p_gossip::{engine, wire};
use p2p_proto::v1::{
    Accusation, GossipMessage, NodeEviction, Revocation, SubjectRevocation, TrustBundle,
    gossip_message::Kind, revocation::What,
};
use p2p_types::Epoch;
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
};

/// The maximum number of inputs per target; for messages, per kind.
const INPUTS_MAX: usize = 24;
const INPUTS_PER_KIND_MAX: usize = 4;

/// Inputs by file name.
type Inputs = BTreeMap<String, Vec<u8>>;

/// All seeds, by the name of their target.
pub(crate) fn by_target() -> io::Result<BTreeMap<String, Inputs>> {
    let name = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    let mut seeds = BTreeMap::<String, Inputs>::new();
    for (target, inputs) in generated() {
        let names = (0..).map(|index| format!("generated-{index:02}"));
        seeds.insert(target.to_owned(), names.zip(inputs).collect());
    }
    for directory in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/corpus"))? {
        let directory = directory?;
        for file in fs::read_dir(directory.path())? {
            let file = file?;
            seeds.entry(name(&directory)).or_default().insert(name(&file), fs::read(file.path())?);
        }
    }
    Ok(seeds)
}

/// The seeds of gossip are generated, so that they follow the protocol.
fn generated() -> [(&'static str, Vec<Vec<u8>>); 6] {
    let transcript = conversation();
    let messages = transcript.iter().map(|kind| GossipMessage { kind: Some(kind.clone()) }.encode_to_vec());
    // The first byte of a message names its kind.
    let mut kinds = BTreeMap::<u8, Vec<Vec<u8>>>::new();
    for message in messages {
        kinds.entry(message[0]).or_default().push(message);
    }
    let messages: Vec<_> =
        kinds.into_values().flat_map(|of_kind| sample(of_kind, INPUTS_PER_KIND_MAX)).collect();
    let frames = |threshold| {
        let framed = messages.iter().map(move |message| wire::seal(message.clone().into(), threshold));
        framed.map(|frame| frame.encode_to_vec()).collect::<Vec<_>>()
    };
    let mut packets = Vec::new();
    let mut states = Vec::new();
    let mut segments = Vec::new();
    for kind in transcript {
        match kind {
            Kind::Membership(packet) => packets.push(packet.to_vec()),
            Kind::States(all) => states.extend(all.states.iter().map(|state| state.encode_to_vec())),
            Kind::Revocations(all) => {
                segments.extend(all.segments.iter().map(|segment| segment.encode_to_vec()))
            }
            Kind::Hello(_)
            | Kind::Digest(_)
            | Kind::StatesRequest(_)
            | Kind::RevocationPositions(_)
            | Kind::TrustBundle(_)
            | Kind::Policy(_)
            | Kind::Accusation(_)
            | Kind::MemberList(_) => {}
        }
    }
    let frames = [frames(None), frames(Some(16))].concat();
    let stream = |messages: &[Vec<u8>]| {
        let mut history = wire::History::default();
        let framed = messages.iter().map(|message| history.seal(message.clone().into(), Some(16)));
        framed.flat_map(|frame| frame.encode_length_delimited_to_vec()).collect()
    };
    let streams = messages.chunks(INPUTS_PER_KIND_MAX).chain([&messages[..]]).map(stream).collect();
    [
        ("frame", frames),
        ("frames", streams),
        ("message", messages),
        ("packet", sample(packets, INPUTS_MAX)),
        ("state", sample(states, INPUTS_MAX)),
        ("segment", sample(segments, INPUTS_MAX)),
    ]
}

/// At most `limit` different inputs, chosen evenly over all lengths.
fn sample(inputs: Vec<Vec<u8>>, limit: usize) -> Vec<Vec<u8>> {
    let inputs: BTreeSet<Vec<u8>> = inputs.into_iter().collect();
    let mut inputs: Vec<_> = inputs.into_iter().collect();
    inputs.sort_by_key(Vec::len);
    let step = inputs.len().div_ceil(limit).max(1);
    inputs.into_iter().step_by(step).collect()
}

/// All messages that two engines exchange within some seconds.
fn conversation() -> Vec<Kind> {
    let mut engines = [engine("n0", 1000), engine("n1", 1001)];
    let peers = [negotiated_peer(&engines[1], &engines[0]), negotiated_peer(&engines[0], &engines[1])];
    let mut transcript = vec![
        Kind::Hello(engine::hello(&cluster(), engines[1].own(), Some(Epoch(START_MS)))),
        Kind::TrustBundle(TrustBundle { body: vec![1; 40].into(), ..TrustBundle::default() }),
        Kind::Accusation(Accusation { node_id: "n1".to_owned(), epoch: START_MS, ..Accusation::default() }),
    ];
    engines[0].connected(at_ms(0), &peers[0]);
    engines[1].connected(at_ms(0), &peers[1]);
    for ms in (1..12_000).step_by(20) {
        if ms == 3_001 {
            revoke(&mut engines[0], ms);
        }
        for index in 0..2 {
            engines[index].tick(at_ms(ms));
            engines[index].settle(at_ms(ms), START_MS + ms);
            for kind in drain(&mut engines[index]) {
                transcript.push(kind.clone());
                let from = engines[index].own().node.clone();
                let to = &mut engines[1 - index];
                to.receive(at_ms(ms), START_MS + ms, &from, kind).expect("honest");
            }
        }
    }
    transcript
}

/// Revokes a token, a subject and a node, so that each kind of revocation is among the seeds.
fn revoke(engine: &mut p2p_gossip::engine::Engine, ms: u64) {
    let expires_at = START_MS / 1_000 + 100_000;
    let subject = SubjectRevocation { subject: "ci".to_owned(), ..SubjectRevocation::default() };
    let node = NodeEviction { node_id: "n9".to_owned(), counter: 1, ..NodeEviction::default() };
    for what in [What::Token("0b5c".to_owned()), What::Subject(subject), What::Node(node)] {
        let entry = Revocation { what: Some(what), expires_at };
        let revocations = engine.revoke(START_MS + ms, vec![entry], &[certificate("n0")]).expect("signed");
        engine.push_revocations(at_ms(ms), revocations);
    }
}
