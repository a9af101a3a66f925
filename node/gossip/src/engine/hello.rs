//! The first message in each direction of a gossip stream, which decides whether two nodes can work together.

use crate::{
    membership::{Life, LifeId},
    wire::FEATURE_LZ4,
};
use p2p_proto::v1::Hello;
use p2p_types::{
    ClusterId, Epoch, NodeId,
    release::{OLDEST_MEMBER, is_too_old},
};
use std::net::SocketAddr;

/// The oldest gossip protocol version that this release speaks.
pub(crate) const PROTOCOL_MIN: u32 = 1;
/// The newest gossip protocol version that this release speaks. Each release also speaks the version of the previous release.
pub(crate) const PROTOCOL_MAX: u32 = 1;

/// Why two nodes cannot gossip. The messages name both sides.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HelloMismatch {
    /// The peer belongs to another cluster.
    #[error("{peer} belongs to cluster {theirs:?}, this node to {ours}")]
    Cluster {
        /// The peer.
        peer: NodeId,
        /// The peer's cluster.
        theirs: String,
        /// This node's cluster.
        ours: ClusterId,
    },
    /// The hello and the certificate name different nodes.
    #[error("the certificate names {certificate}, the hello {hello:?}")]
    Node {
        /// The node named in the certificate.
        certificate: NodeId,
        /// The node named in the hello.
        hello: String,
    },
    /// The peer's release is older than [`OLDEST_MEMBER`]. The peer logs this, too, so it does not say "this node".
    #[error(
        "{peer} runs release {software:?}, which is too old for a cluster with nodes of {}; upgrade {peer} to \
         {OLDEST_MEMBER} first (docs/upgrading.md#upgrade-from-an-older-release)",
        env!("CARGO_PKG_VERSION")
    )]
    TooOld {
        /// The peer.
        peer: NodeId,
        /// Its release.
        software: String,
    },
    /// There is no common protocol version.
    #[error(
        "{peer} ({software}) speaks gossip protocol {min} to {max}, this node {PROTOCOL_MIN} to {PROTOCOL_MAX}; upgrade the older one"
    )]
    Protocol {
        /// The peer.
        peer: NodeId,
        /// Its release.
        software: String,
        /// Its oldest version.
        min: u32,
        /// Its newest version.
        max: u32,
    },
    /// The peer is this node itself.
    #[error("this is the node itself")]
    Ourselves,
    /// The advertised address cannot be dialled.
    #[error("{peer} advertises {address:?}, which nobody can dial; set advertise_addresses there")]
    Address {
        /// The peer.
        peer: NodeId,
        /// The advertised address.
        address: String,
    },
}

/// The result of a successful negotiation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The peer's present life.
    pub identity: LifeId,
    /// The protocol version to use.
    pub protocol: u32,
    /// The highest epoch of this node that the peer has seen.
    pub known_epoch: Option<Epoch>,
    /// Whether the peer reads compressed frames.
    pub lz4: bool,
}

/// The hello that the life `own` sends to a peer whose highest known epoch is `known_epoch`.
pub fn hello(cluster: &ClusterId, own: &LifeId, known_epoch: Option<Epoch>) -> Hello {
    Hello {
        cluster_id: cluster.to_string(),
        node_id: own.node.to_string(),
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        features: vec![FEATURE_LZ4.to_owned()],
        epoch: own.epoch.0,
        generation: own.generation,
        instance: own.instance,
        advertise_address: own.address.to_string(),
        known_epoch: known_epoch.map_or(0, |epoch| epoch.0),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        // Set by the caller when it sends the hello.
        unix_ms: 0,
    }
}

/// Checks a peer's hello. `certificate` is the node named in the connection's certificate.
pub fn negotiate(
    cluster: &ClusterId,
    own: &NodeId,
    certificate: &NodeId,
    theirs: &Hello,
) -> Result<Peer, HelloMismatch> {
    let peer = certificate.clone();
    if peer == *own {
        return Err(HelloMismatch::Ourselves);
    }
    if theirs.node_id != peer.as_str() {
        return Err(HelloMismatch::Node { certificate: peer, hello: theirs.node_id.clone() });
    }
    if theirs.cluster_id != cluster.as_str() {
        return Err(HelloMismatch::Cluster {
            peer,
            theirs: theirs.cluster_id.clone(),
            ours: cluster.clone(),
        });
    }
    if is_too_old(&theirs.version) {
        return Err(HelloMismatch::TooOld { peer, software: theirs.version.clone() });
    }
    let min = theirs.protocol_min;
    let max = theirs.protocol_max;
    if min > PROTOCOL_MAX || max < PROTOCOL_MIN || min > max {
        return Err(HelloMismatch::Protocol { peer, software: theirs.version.clone(), min, max });
    }
    let Some(address) = dialable(&theirs.advertise_address) else {
        return Err(HelloMismatch::Address { peer, address: theirs.advertise_address.clone() });
    };
    let life = Life {
        node: peer,
        epoch: Epoch(theirs.epoch),
        generation: theirs.generation,
        instance: theirs.instance,
        address,
    };
    let known_epoch = if theirs.known_epoch == 0 { None } else { Some(Epoch(theirs.known_epoch)) };
    Ok(Peer {
        identity: life.into(),
        protocol: max.min(PROTOCOL_MAX),
        known_epoch,
        lz4: theirs.features.iter().any(|feature| feature == FEATURE_LZ4),
    })
}

/// An advertised address can be dialled if it names a host and a port.
fn dialable(advertised: &str) -> Option<SocketAddr> {
    let address: SocketAddr = advertised.parse().ok()?;
    if address.ip().is_unspecified() || address.port() == 0 {
        return None;
    }
    Some(address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    fn life(node: &str) -> LifeId {
        let (epoch, generation, instance) = (Epoch(5), 1, 9);
        let address = "127.0.0.1:8001".parse().expect("address");
        Life { node: node.parse().expect("id"), epoch, generation, instance, address }.into()
    }

    #[test]
    fn a_hello_of_the_same_release_agrees() {
        let cluster: ClusterId = "c".parse().expect("id");
        let sent = hello(&cluster, &life("a"), Some(Epoch(3)));
        let peer = negotiate(&cluster, &life("b").node, &life("a").node, &sent).expect("agrees");
        assert_eq!((peer.identity, peer.known_epoch), (life("a"), Some(Epoch(3))));
    }

    #[test]
    fn a_feature_that_the_peer_does_not_name_is_not_used() {
        let cluster: ClusterId = "c".parse().expect("id");
        let reads_lz4 = |features: &[&str]| {
            let features = features.iter().map(|feature| (*feature).to_owned()).collect();
            let sent = Hello { features, ..hello(&cluster, &life("a"), None) };
            negotiate(&cluster, &life("b").node, &life("a").node, &sent).expect("agrees").lz4
        };
        assert!(reads_lz4(
            &hello(&cluster, &life("a"), None).features.iter().map(String::as_str).collect::<Vec<_>>()
        ));
        assert!(reads_lz4(&["of-the-future", "lz4"]));
        assert!(!reads_lz4(&[]));
        assert!(!reads_lz4(&["LZ4", "lz4hc"]));
    }

    #[test]
    fn a_release_before_the_previous_one_is_refused_with_the_upgrade_path() {
        let cluster: ClusterId = "c".parse().expect("id");
        let greeted_by = |version: &str| {
            let sent = Hello { version: version.to_owned(), ..hello(&cluster, &life("a"), None) };
            negotiate(&cluster, &life("b").node, &life("a").node, &sent)
        };
        assert!(greeted_by(OLDEST_MEMBER).is_ok());
        assert_matches!(greeted_by(""), Err(HelloMismatch::TooOld { .. }));
        let message = greeted_by("0.10.0").expect_err("refused").to_string();
        assert!(message.starts_with("a runs release \"0.10.0\", which is too old"), "{message}");
        assert!(message.contains("upgrade a to 0.11.0 first (docs/upgrading.md#"), "{message}");
    }

    #[test]
    fn a_mismatch_names_both_sides() {
        let cluster: ClusterId = "c".parse().expect("id");
        let other: ClusterId = "d".parse().expect("id");
        let (a, b) = (life("a").node.clone(), life("b").node.clone());
        let good = hello(&cluster, &life("a"), None);
        let message = |hello: &Hello| negotiate(&cluster, &b, &a, hello).expect_err("refused").to_string();

        assert_eq!(message(&hello(&other, &life("a"), None)), "a belongs to cluster \"d\", this node to c");
        assert_eq!(message(&hello(&cluster, &life("x"), None)), "the certificate names a, the hello \"x\"");
        assert_eq!(
            message(&Hello { protocol_min: 7, protocol_max: 9, version: "3.0.0".into(), ..good.clone() }),
            "a (3.0.0) speaks gossip protocol 7 to 9, this node 1 to 1; upgrade the older one"
        );
        assert_eq!(
            message(&Hello { advertise_address: "0.0.0.0:1".into(), ..good.clone() }),
            "a advertises \"0.0.0.0:1\", which nobody can dial; set advertise_addresses there"
        );
        assert_eq!(negotiate(&cluster, &a, &a, &good), Err(HelloMismatch::Ourselves));
    }
}
