//! One function per decoder of foreign bytes.

use crate::cluster::{START_MS, at_ms, cluster, drain, engine, negotiated_peer, node};
use p2p_config::{Config, ConfigErrors};
use p2p_gossip::{engine, revocation::Notice, wire};
use p2p_node::server;
use p2p_policy::DefaultAccess;
use p2p_proto::v1::{
    GossipFrame, GossipMessage, Hello, OwnerState, OwnerStates, PolicyOffer, PolicyStamp, Revocation,
    RevocationSegment, RevocationSegments, SignedPolicy, gossip_message::Kind, revocation::What,
};
use p2p_types::portable;
use p2pctl_edit::{
    policy::{Declaration, Draft, Methods, workload_entry},
    yaml,
};
use prost::Message as _;
use std::{fmt::Display, fs, str::FromStr};

/// A named function that takes an input.
pub(crate) struct Target {
    pub(crate) name: &'static str,
    pub(crate) run: fn(&[u8]),
}

/// All targets.
pub(crate) const TARGETS: [Target; 21] = [
    Target { name: "frame", run: frame },
    Target { name: "frames", run: frames },
    Target { name: "message", run: message },
    Target { name: "packet", run: |bytes| feed(Kind::Membership(bytes.to_vec().into())) },
    Target { name: "state", run: state },
    Target { name: "segment", run: segment },
    Target { name: "policy", run: policy },
    Target { name: "config", run: config },
    Target { name: "drop_in", run: drop_in },
    Target { name: "edit", run: edit },
    Target { name: "proxy", run: proxy },
    Target { name: "portable", run: portable_globs },
    Target { name: "names", run: names },
    Target { name: "host", run: host },
    Target { name: "proto", run: proto },
    Target { name: "database", run: p2p_proxy::database::fuzz },
    Target { name: "id_token", run: p2p_auth::exchange::fuzz },
    Target { name: "connection", run: server::fuzz::connection },
    Target { name: "head", run: server::fuzz::head },
    Target { name: "body", run: server::fuzz::body },
    Target { name: "handover", run: server::fuzz::handover },
];

/// Decodes a frame and its envelope. The content must be bounded, and unchanged after another round trip.
fn frame(bytes: &[u8]) {
    let Ok(frame) = GossipFrame::decode(bytes) else { return };
    let length_max = frame.payload.len().max(frame.lz4.len() * wire::MAX_RATIO);
    let Ok(message) = wire::open(frame) else { return };
    assert!(message.len() <= length_max, "{} bytes from {}", message.len(), bytes.len());
    let again = wire::open(wire::seal(message.clone(), Some(0)));
    assert_eq!(again, Ok(message));
}

/// Decodes a stream of length-delimited frames, which may refer to earlier frames. Each content must be bounded, and unchanged
/// after a round trip on another stream.
fn frames(mut bytes: &[u8]) {
    let [mut received, mut sent, mut received_again] = <[wire::History; 3]>::default();
    while let Ok(frame) = GossipFrame::decode_length_delimited(&mut bytes) {
        let length_max = frame.payload.len().max(frame.lz4.len() * wire::MAX_RATIO);
        let Ok(message) = received.open(frame) else { return };
        assert!(message.len() <= length_max, "{} bytes, and at most {length_max}", message.len());
        assert_eq!(received_again.open(sent.seal(message.clone(), Some(0))), Ok(message));
    }
}

/// Reads `bytes` as all that concerns `p2p-host`: a hosts file, a name, and the headers of a SYN.
fn host(bytes: &[u8]) {
    p2p_node::host::hosts_file::fuzz(bytes);
    p2p_node::host::syn_mark::user_of(bytes);
    p2p_node::host::syn_mark::proven_mark(bytes);
    if let Ok(name) = String::from_utf8_lossy(bytes).parse::<p2p_types::host_name::HostName>() {
        assert!(!name.as_str().contains(|c: char| c.is_whitespace() || c == '#'), "{name:?}");
    }
}

/// Measures the nesting of a .proto file. Each level takes a byte, and a comment before the source adds no level.
fn proto(bytes: &[u8]) {
    let source = String::from_utf8_lossy(bytes);
    let depth = p2p_schema::sources::depth(&source);
    assert!(depth <= source.len());
    assert_eq!(p2p_schema::sources::depth(&format!("/* {{ */{source}")), depth);
}

/// Decodes a message of any kind.
fn message(bytes: &[u8]) {
    if let Ok(Some(kind)) = engine::decode(bytes) {
        let again = GossipMessage { kind: Some(kind.clone()) }.encode_to_vec();
        assert_eq!(
            engine::decode(&again).as_ref(),
            Ok(&Some(kind.clone())),
            "the message changes when it is encoded again"
        );
        if let Kind::Hello(hello) = &kind {
            meet(hello);
        }
        feed(kind);
    }
}

/// Processes the hello of a peer, and connects with it if it fits.
fn meet(hello: &Hello) {
    let mut engine = engine("n0", 1000);
    match engine::negotiate(&cluster(), &node("n0"), &node("n1"), hello) {
        Ok(peer) => engine.connected(at_ms(0), &peer),
        Err(mismatch) => assert!(!mismatch.to_string().is_empty()),
    }
    engine.settle(at_ms(0), START_MS);
    drain(&mut engine);
}

/// Reads the YAML of a policy, and the same bytes as the content of a signed policy.
fn policy(bytes: &[u8]) {
    let messages = match p2p_config::policy::review(&String::from_utf8_lossy(bytes)) {
        Ok(document) => document.warnings(Some(&Default::default())),
        Err(errors) => errors.0,
    };
    assert!(messages.iter().all(|message| !message.contains(char::is_control)), "{messages:?}");
    let policy = Some(SignedPolicy { content: bytes.to_vec().into(), ..SignedPolicy::default() });
    feed(Kind::Policy(PolicyOffer {
        stamp: Some(PolicyStamp { version: 1, ..PolicyStamp::default() }),
        policy,
    }));
}

/// Reads a node's configuration.
fn config(bytes: &[u8]) {
    assert_printable(Config::from_yaml(&String::from_utf8_lossy(bytes), "node.yaml"));
}

/// Reads a file of `node.d`, in any encoding, beside lists that it may clash with.
fn drop_in(bytes: &[u8]) {
    const MAIN: &str = "node_id: web-1
services: [{name: shop.Prices, upstream: 'http://127.0.0.1:50050'}]
listeners: [{listen: 8000}]";
    let directory = tempfile::Builder::new().prefix("node").suffix(".d").tempdir().expect("a directory");
    fs::write(directory.path().join("shop.yaml"), bytes).expect("a file");
    assert_printable(Config::from_yaml_at(MAIN, &directory.path().with_extension("yaml")));
}

/// Edits a text as a configuration and as a policy. An edit may be refused, but repeating a successful edit must change nothing.
fn edit(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let entries = p2p_config::raw::entries(text, "node.yaml").unwrap_or_default();
    for key in entries.iter().take(2).map(|(key, _)| key.as_str()).chain(["labels"]) {
        for value in [None, entries.last().map(|(_, value)| value)] {
            if let Ok(Some(splice)) = yaml::edit(text, key, value) {
                assert_eq!(yaml::edit(&splice.apply(text), key, value), Ok(None));
            }
        }
    }
    edit_policy(text);
}

/// Applies each kind of edit to a policy, and checks the effects. Returns `None` at the first edit that is refused.
fn edit_policy(text: &str) -> Option<()> {
    let methods = Methods { glob: "a.B/*".parse().expect("a glob"), protocol: None };
    let nodes = vec!["web-1".parse().expect("a glob")];
    let workload = Declaration { name: node("shop"), user: Some("shop".to_owned()), nodes, replace: true };
    let caller = workload_entry(&workload.name);
    let stored = |draft: &Draft| Some(Draft::new(&draft.finish().ok()?).expect("a valid policy"));

    let mut draft = Draft::new(text).ok()?;
    draft.set_default(DefaultAccess::Unset).ok()?;
    draft.set_default(DefaultAccess::Deny).ok()?;
    draft.declare(&workload, None, &methods.glob).ok()?;
    draft.allow(&methods, &caller).ok()?;
    draft.provide("a.B", &workload.nodes).ok()?;
    draft = stored(&draft)?;
    assert_eq!(draft.policy().excludes(&node("web-1"), "a.B"), None);
    assert!(draft.policy().default == DefaultAccess::Deny && draft.admission(&methods, &caller).is_some());
    draft.disallow(&methods.glob, std::slice::from_ref(&caller)).ok()?;
    assert!(!stored(&draft)?.policy().access.find("a.B/Get").expect("a rule").allow.contains(&caller));
    Some(())
}

/// Errors, with the lines that were located for them, are printed to terminals.
fn assert_printable(config: Result<Config, ConfigErrors>) {
    if let Err(errors) = config {
        let errors = errors.to_string();
        assert!(!errors.contains(|c: char| c.is_control() && c != '\n'), "{errors:?}");
    }
}

/// Reads `https_proxy` from the first line, `no_proxy` from the second, and hosts from the rest.
fn proxy(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let variable = |name: &str| text.lines().nth(usize::from(name == "no_proxy")).map(str::to_owned);
    let Some(proxy) = p2p_transport::connect::ProxyEnv::read(variable) else { return };
    assert!(proxy.problem().is_none_or(|problem| !problem.contains(char::is_control)));
    for host in text.lines().skip(2) {
        assert_eq!(proxy.exempts(host), proxy.exempts(&host.to_ascii_uppercase()), "{host:?}");
    }
}

/// Reads each line as a glob of a credential. Unescaping must not turn it into a right.
fn portable_globs(bytes: &[u8]) {
    for glob in String::from_utf8_lossy(bytes).lines() {
        assert_eq!(portable::unescape(glob).starts_with("p2p."), glob.starts_with("p2p."), "{glob:?}");
    }
}

/// Reads each line as every kind of name and address. What is read must read the same after it is printed.
fn names(bytes: &[u8]) {
    fn read<T: FromStr + Display>(text: &str) {
        let printed = |text: &str| text.parse::<T>().ok().map(|value| value.to_string());
        if let Some(once) = printed(text) {
            assert_eq!(printed(&once).as_ref(), Some(&once), "{text:?} as {}", std::any::type_name::<T>());
        }
    }
    for text in String::from_utf8_lossy(bytes).lines() {
        if let Some(notice) =
            Notice::of(&Revocation { expires_at: 0, what: Some(What::Token(text.to_owned())) })
        {
            assert_eq!(Notice::of(&notice.entry(0)), Some(notice));
        }
        read::<p2p_types::NodeId>(text);
        read::<p2p_types::MethodPath>(text);
        read::<p2p_types::Scope>(text);
        read::<p2p_types::SpiffeId>(text);
        read::<p2p_types::Subject>(text);
        read::<p2p_types::namespace::Namespace>(text);
        read::<p2p_config::service::HealthUrl>(text);
        drop(p2p_types::redact::message(text));
        read::<p2p_config::service::UpstreamTarget>(text);
        read::<p2p_policy::Allow>(text);
        read::<p2p_policy::NameGlob>(text);
        read::<p2p_config::AdvertiseAddress>(text);
        read::<p2p_config::Network>(text);
        read::<p2p_config::SeedAddress>(text);
        read::<p2p_config::service::UpstreamAddress>(text);
        read::<p2p_identity::San>(text);
        if let Ok(duration) = p2p_config::parse_duration(text) {
            assert_eq!(
                p2p_config::parse_duration(&p2p_config::format_duration(duration)),
                Ok(duration),
                "{text:?}"
            );
        }
    }
}

/// Decodes a manifest with its records.
fn state(bytes: &[u8]) {
    if let Ok(state) = OwnerState::decode(bytes) {
        feed(Kind::States(OwnerStates { states: vec![state], ..OwnerStates::default() }));
    }
}

/// Decodes a segment of revocations.
fn segment(bytes: &[u8]) {
    if let Ok(segment) = RevocationSegment::decode(bytes) {
        feed(Kind::Revocations(RevocationSegments { segments: vec![segment] }));
    }
}

/// Feeds `kind` to an engine with one member, twice, and lets the engine run for a while. Errors are acceptable.
fn feed(kind: Kind) {
    let mut ours = engine("n0", 1000);
    let theirs = engine("n1", 1001);
    ours.connected(at_ms(0), &negotiated_peer(&theirs, &ours));
    for ms in [1, 100] {
        let result = ours.receive(at_ms(ms), START_MS + ms, &node("n1"), kind.clone());
        ours.settle(at_ms(ms), START_MS + ms);
        if let Err(error) = result {
            assert!(!error.to_string().is_empty());
        }
        drain(&mut ours);
    }
    for ms in [200, 1_000, 20_000, 70_000] {
        ours.tick(at_ms(ms));
        ours.settle(at_ms(ms), START_MS + ms);
        assert!(ours.next_deadline() > at_ms(ms), "the engine would spin");
        drain(&mut ours);
    }
}
