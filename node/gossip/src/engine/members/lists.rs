//! Comparison of member lists, for changes that gossip has missed, or that happened before a node joined.

use crate::{engine::context::Context, membership::LifeId};
use bytes::Bytes;
use p2p_proto::v1::{Digest, gossip_message::Kind};
use p2p_types::{MonotonicTime, NodeId};
use std::{collections::BTreeMap, time::Duration};

/// The minimum time between two lists sent to the same peer, whether its digest is a request or a response.
const LIST_DELAY: Duration = Duration::from_millis(500);
/// The length of the hash of a list.
const HASH_BYTES: usize = 16;

#[derive(Default)]
pub(crate) struct MemberLists {
    last_hash: Option<ListHash>,
    /// When each peer was last sent a list.
    sent_at: BTreeMap<NodeId, MonotonicTime>,
}

/// The hash of one version of the member list.
struct ListHash {
    version: u64,
    own: LifeId,
    hash: Bytes,
}

impl MemberLists {
    /// The hash of the members that this node knows. The result is cached until they change.
    pub(crate) fn hash(&mut self, cx: &Context) -> Bytes {
        let version = cx.membership.member_list_version();
        let own = cx.membership.own();
        if let Some(last) = &self.last_hash
            && last.version == version
            && last.own == *own
        {
            return last.hash.clone();
        }
        let hash =
            Bytes::copy_from_slice(&cx.keyring.digest(cx.membership.member_list().as_bytes())[..HASH_BYTES]);
        self.last_hash = Some(ListHash { version, own: own.clone(), hash: hash.clone() });
        hash
    }

    /// Sends the member list to a peer whose hash differs. If the peer still knows more, it then sends its own.
    pub(crate) fn compare(&mut self, cx: &mut Context, now: MonotonicTime, peer: &NodeId, theirs: &Digest) {
        // A list is far larger than the digest that causes it, so lists are rate-limited per peer.
        self.sent_at.retain(|_, at| now.since(*at) < LIST_DELAY);
        if theirs.members.len() != HASH_BYTES || self.sent_at.contains_key(peer) {
            return;
        }
        let members = self.hash(cx);
        let Some(life) = cx.membership.life_of(peer).cloned() else { return };
        if members == theirs.members {
            return;
        }
        send_list(cx, &life);
        self.sent_at.insert(peer.clone(), now);
        // `answer` marks this digest as a response, so that the peer sends its list and no further digest.
        if !theirs.answer {
            cx.send(&life, Kind::Digest(Digest { members, answer: true, ..Digest::default() }));
        }
    }
}

/// Sends the list of all active members, in as many parts as necessary.
pub(crate) fn send_list(cx: &mut Context, to: &LifeId) {
    for part in cx.membership.list_for(to) {
        cx.send(to, Kind::MemberList(part));
    }
}
