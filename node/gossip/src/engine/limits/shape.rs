//! Estimates how much memory a message would take, before it is decoded.
//!
//! An element of a list takes two bytes on the wire and up to a hundred when decoded, and a list of empty elements
//! compresses to nearly nothing. So elements are counted first.

use p2p_proto::v1::{GossipMessage, gossip_message::Kind};
use prost::{
    DecodeError, Message as _,
    bytes::Buf,
    encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field},
};

/// The number of elements that any message may have: as many as there may be owners.
const FREE_ELEMENTS: usize = crate::record::MAX_OWNERS;
/// Beyond [`FREE_ELEMENTS`], a message must have this many bytes per element. The shortest element that honest nodes send in
/// large numbers, an entry of a digest, takes 30 bytes. A decoded element takes up to 96 bytes, so a message takes at most 1.5
/// MiB plus seven times its own length.
const BYTES_PER_ELEMENT: usize = 16;

/// Why a message was refused. Hardly any memory was allocated for it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The message cannot be decoded.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    /// The message would take many times its own length in memory.
    #[error("the message has {elements} elements in {bytes} bytes; no node sends so many in so few")]
    Dense {
        /// The number of elements in its lists, including their fields.
        elements: usize,
        /// The length of the message in bytes.
        bytes: usize,
    },
}

impl MessageError {
    /// The reason as a label for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::Dense { .. } => "bomb",
        }
    }
}

/// Decodes the message in a frame's payload. Returns `None` for a kind that only newer releases know.
///
/// # Errors
///
/// If the bytes are not a message, or if it is crafted to take up memory.
pub fn decode(payload: &[u8]) -> Result<Option<Kind>, MessageError> {
    let elements = count_elements(payload);
    if elements > FREE_ELEMENTS + payload.len() / BYTES_PER_ELEMENT {
        return Err(MessageError::Dense { elements, bytes: payload.len() });
    }
    Ok(GossipMessage::decode(payload)?.kind)
}

/// Counts the elements of a message's lists. The count stops where the bytes become invalid, and so will decoding.
fn count_elements(message: &[u8]) -> usize {
    let mut count = 0;
    for_each_field(message, &mut |kind, content| count += count_fields(content, list_depth(kind)));
    count
}

/// The nesting depth of the lists in a kind of message, given by its field number in `GossipMessage`.
fn list_depth(kind: u32) -> usize {
    match kind {
        // `Hello`: features. `StatesRequest`: owners. `TrustBundle`: signatures.
        1 | 5 | 8 => 1,
        // `States`: states and their records. `Revocations`: segments and their certificates. `RevocationPositions`: logs and
        // their ranges. `Policy`: a policy and its certificates.
        3 | 6 | 7 | 14 => 2,
        // `Digest`: ranges, their lists, and the entries of these.
        4 => 3,
        _ => 0,
    }
}

/// Counts fields down to `depth`. Bytes and strings are indistinguishable from messages here, and may count as a few extra
/// fields.
fn count_fields(message: &[u8], depth: usize) -> usize {
    if depth == 0 {
        return 0;
    }
    let mut count = 0;
    for_each_field(message, &mut |_, content| count += 1 + count_fields(content, depth - 1));
    count
}

/// Calls `visit` with the number and content of each field. Fields that are not length-delimited have empty content.
fn for_each_field(mut message: &[u8], visit: &mut dyn FnMut(u32, &[u8])) {
    while message.has_remaining() {
        let Ok((number, wire_type)) = decode_key(&mut message) else { return };
        if wire_type == WireType::LengthDelimited {
            let length = decode_varint(&mut message).ok().and_then(|length| usize::try_from(length).ok());
            let Some((content, rest)) = length.and_then(|length| message.split_at_checked(length)) else {
                return;
            };
            visit(number, content);
            message = rest;
        } else {
            if skip_field(wire_type, number, &mut message, DecodeContext::default()).is_err() {
                return;
            }
            visit(number, &[]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::{
        Digest, DigestEntries, DigestEntry, DigestRange, OwnerState, OwnerStates, Record, RevocationPosition,
        RevocationPositions, RevocationSegment, RevocationSegments, StatesRequest, TrustBundle,
        TrustBundleSignature, digest_range::Content,
    };

    const MANY: usize = 100_000;

    fn encoded(kind: Kind) -> Vec<u8> {
        GossipMessage { kind: Some(kind) }.encode_to_vec()
    }

    #[test]
    fn lists_of_nothing_are_refused_at_every_depth() {
        let records = vec![Record::default(); MANY];
        let entries = DigestEntries { entries: vec![DigestEntry::default(); MANY] };
        let range = DigestRange { content: Some(Content::Entries(entries)), ..DigestRange::default() };
        let certificates = vec![prost::bytes::Bytes::new(); MANY];
        let segment = RevocationSegment { certificate_chain: certificates, ..RevocationSegment::default() };
        for kind in [
            Kind::States(OwnerStates { states: vec![OwnerState::default(); MANY], ..OwnerStates::default() }),
            Kind::States(OwnerStates {
                states: vec![OwnerState { records, ..OwnerState::default() }],
                ..OwnerStates::default()
            }),
            Kind::States(OwnerStates {
                versions: vec![DigestEntry::default(); MANY],
                ..OwnerStates::default()
            }),
            Kind::Digest(Digest { ranges: vec![DigestRange::default(); MANY], ..Digest::default() }),
            Kind::Digest(Digest { ranges: vec![range], ..Digest::default() }),
            Kind::StatesRequest(StatesRequest { owners: vec![String::new(); MANY] }),
            Kind::Revocations(RevocationSegments { segments: vec![RevocationSegment::default(); MANY] }),
            Kind::Revocations(RevocationSegments { segments: vec![segment] }),
            Kind::RevocationPositions(RevocationPositions {
                logs: vec![RevocationPosition::default(); MANY],
                ..RevocationPositions::default()
            }),
            Kind::TrustBundle(TrustBundle {
                signatures: vec![TrustBundleSignature::default(); MANY],
                ..TrustBundle::default()
            }),
        ] {
            let message = encoded(kind);
            let error = decode(&message).expect_err("refused");
            assert_eq!(error.reason(), "bomb", "{error}");
            // The same applies if the message follows fields that the count might stumble over.
            let half = [&[0x93, 0x3f, 0x94, 0x3f][..], &message[..]].concat();
            assert!(decode(&half).is_err_and(|error| error.reason() == "bomb"));
        }
    }

    #[test]
    fn what_honest_nodes_send_most_of_is_taken() {
        let names = || (0..crate::record::MAX_OWNERS - 1).map(|number| format!("n{number}"));
        let entry = |owner| DigestEntry { owner, epoch: 1 << 40, sequence: 1, hash: vec![7; 16].into() };
        let ranges = names().collect::<Vec<_>>();
        let ranges = ranges.chunks(16).map(|names| {
            let entries = DigestEntries { entries: names.iter().cloned().map(entry).collect() };
            DigestRange { depth: 3, digits: 7, content: Some(Content::Entries(entries)) }
        });
        for kind in [
            Kind::StatesRequest(StatesRequest { owners: names().collect() }),
            Kind::Digest(Digest { ranges: ranges.collect(), ..Digest::default() }),
        ] {
            assert_eq!(decode(&encoded(kind.clone())), Ok(Some(kind)));
        }
    }

    #[test]
    fn bytes_that_are_no_message_are_malformed() {
        assert_eq!(decode(&[0xff; 64]).map_err(|error| error.reason()), Err("malformed"));
        assert_eq!(decode(&[]), Ok(None));
        // The unknown group 100, nested in itself a million times.
        assert_eq!(decode(&[0xa3, 0x06].repeat(1_000_000)).map_err(|error| error.reason()), Err("malformed"));
    }
}
