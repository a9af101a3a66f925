//! The messages that carry and request owners' states, whichever part sends them.

use crate::engine::context::Context;
use p2p_proto::v1::{OwnerStates, StatesRequest, gossip_message::Kind};
use p2p_types::NodeId;

/// A response with up to this many states has news that a push has lost, so its receiver passes them on like pushed states. A
/// larger response is a snapshot, as a newcomer gets. The other nodes have those states already, so it is not passed on.
pub(crate) const MAX_FORWARDED_REPAIRS: usize = 4;
/// The maximum number of bytes of states or revocations in a message.
const CHUNK_BYTES: usize = 256 * 1024;

/// Sends the stored states of `owners`. `is_response` says that `to` has requested them, or that its digest lacks them; `to` then
/// passes them on only up to `MAX_FORWARDED_REPAIRS`.
pub(crate) fn send(cx: &mut Context, to: &NodeId, owners: &[NodeId], is_response: bool) {
    for states in chunks(owners.iter().filter_map(|owner| Some(&cx.store.get(owner)?.state))) {
        cx.send_to_node(
            to,
            Kind::States(OwnerStates { states, answer: is_response, ..OwnerStates::default() }),
        );
    }
}

/// Requests the newest states of `owners`, unless there are none.
pub(crate) fn request(cx: &mut Context, from: &NodeId, owners: &[NodeId]) {
    if !owners.is_empty() {
        let owners = owners.iter().map(NodeId::to_string).collect();
        cx.send_to_node(from, Kind::StatesRequest(StatesRequest { owners }));
    }
}

/// Groups `items` into the contents of messages, of [`CHUNK_BYTES`] at most unless a single item is larger.
pub(crate) fn chunks<'a, T: prost::Message + Clone + 'a>(items: impl Iterator<Item = &'a T>) -> Vec<Vec<T>> {
    let mut chunks: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0;
    for item in items {
        let size = item.encoded_len();
        bytes += size;
        match chunks.last_mut() {
            Some(chunk) if bytes <= CHUNK_BYTES => chunk.push(item.clone()),
            Some(_) | None => {
                chunks.push(vec![item.clone()]);
                bytes = size;
            }
        }
    }
    chunks
}
