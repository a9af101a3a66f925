//! The streaming kind of a method on which its providers disagree.
//!
//! Calls to a provider with the wrong kind would fail. The first provider must not decide, since a single wrong node could then
//! exclude all others from routing. Nor may a node that takes over while another restarts keep the restarting node out.

use super::Table;
use p2p_proto::v1::{ServiceRecord, ServiceState};
use p2p_types::method::StreamingKind;
use std::{cmp::Reverse, collections::HashMap};

const KINDS: [StreamingKind; 5] = [
    StreamingKind::Unspecified,
    StreamingKind::Unary,
    StreamingKind::Server,
    StreamingKind::Client,
    StreamingKind::Bidi,
];

/// The number of providers for each kind.
type Votes = [usize; KINDS.len()];

/// The votes on the streaming kind of one method.
#[derive(Default)]
struct MethodVotes {
    /// The votes of the providers that serve the method.
    serving: Votes,
    /// The votes of all providers that publish the method.
    publishing: Votes,
}

impl MethodVotes {
    fn is_disputed(&self) -> bool {
        self.publishing.iter().filter(|votes| **votes > 0).count() > 1
    }
}

/// The streaming kind that applies to a method on which providers disagree.
#[derive(Clone, Copy, Debug)]
pub(super) struct MajorityKind {
    /// The kind of most providers that serve the method. In a tie, `of_publishing` wins.
    pub(super) of_serving: StreamingKind,
    /// The kind of most providers that publish the method, whether they serve it or not. In a tie, the previous kind wins.
    of_publishing: StreamingKind,
}

/// The majority kinds, by wire path, of the methods on which `records` disagree.
pub(super) fn majority_kinds<'a>(
    records: impl Iterator<Item = &'a ServiceRecord>,
    before: &Table,
) -> HashMap<Box<str>, MajorityKind> {
    let mut by_method = HashMap::<(&str, &str), MethodVotes>::new();
    for service in records {
        for method in &service.methods {
            let votes = by_method.entry((&service.name, &method.name)).or_default();
            let index = kind(method.streaming) as usize;
            votes.publishing[index] += 1;
            if is_serving(service) {
                votes.serving[index] += 1;
            }
        }
    }
    let mut kinds = HashMap::new();
    for ((service, method), votes) in by_method {
        if !votes.is_disputed() {
            continue;
        }
        let path = format!("/{service}/{method}").into_boxed_str();
        let of_publishing = winner(&votes.publishing, previous_kind(before, &path));
        let of_serving = winner(&votes.serving, Some(of_publishing));
        kinds.insert(path, MajorityKind { of_serving, of_publishing });
    }
    kinds
}

/// The kind that the method at `path` had in the table `before`, whether or not the method was disputed then.
fn previous_kind(before: &Table, path: &str) -> Option<StreamingKind> {
    match before.kinds.get(path) {
        Some(majority) => Some(majority.of_publishing),
        None => before.methods.get(path).map(|method| method.info.streaming),
    }
}

/// The kind with the most votes. In a tie, the `preferred` kind wins, or else the first of `KINDS`.
fn winner(votes: &Votes, preferred: Option<StreamingKind>) -> StreamingKind {
    let rank =
        |kind: &StreamingKind| (votes[*kind as usize], preferred == Some(*kind), Reverse(*kind as usize));
    KINDS.into_iter().max_by_key(rank).unwrap_or(StreamingKind::Unspecified)
}

/// The streaming kind published in a record.
pub(super) fn kind(published: i32) -> StreamingKind {
    StreamingKind::try_from(published).unwrap_or(StreamingKind::Unspecified)
}

/// Whether the provider takes calls, if only as a last resort.
pub(super) fn is_serving(service: &ServiceRecord) -> bool {
    service.unresponsive || service.state == i32::from(ServiceState::Serving)
}
