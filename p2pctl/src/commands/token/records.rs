//! Fetches what the coordinators have stored about the tokens that they issued, and about their admins.

use crate::{
    error::{Exit, Failure},
    output::Output,
    session::Session,
};
use p2p_client::Connection;
use p2p_proto::v1::{TokenList, TokenRecord};
use std::collections::BTreeSet;

/// The records of all coordinators.
#[derive(Debug, Default)]
pub(crate) struct Records {
    /// Sorted by subject, then by expiry.
    pub(crate) tokens: Vec<TokenRecord>,
    /// The subjects for which tokens were issued, also tokens that have no record.
    pub(crate) subjects: BTreeSet<String>,
    /// The admins who have connected to a coordinator.
    pub(crate) admins: BTreeSet<String>,
    /// The coordinators that gave no list.
    pub(crate) silent: Vec<String>,
    /// The coordinators whose list lacks tokens.
    pub(crate) incomplete: Vec<String>,
}

impl Records {
    /// Combines the `lists` of the coordinators.
    pub(crate) fn merge(lists: Vec<TokenList>) -> Self {
        let mut records = Self::default();
        for list in lists {
            if !list.error.is_empty() {
                records.silent.push(list.coordinator);
                continue;
            }
            if list.is_incomplete {
                records.incomplete.push(list.coordinator);
            }
            // The subjects of many short-lived tokens may have displaced the subject of a lasting token.
            records.subjects.extend(list.tokens.iter().map(|token| token.subject.clone()));
            records.tokens.extend(list.tokens);
            records.subjects.extend(list.subjects);
            records.admins.extend(list.admins);
        }
        let expiry = |token: &TokenRecord| token.expires_at.as_ref().map(|end| end.seconds);
        records.tokens.sort_by(|a, b| (&a.subject, expiry(a), &a.id).cmp(&(&b.subject, expiry(b), &b.id)));
        records.silent.sort();
        records.incomplete.sort();
        records
    }
}

/// Fetches the list of each coordinator through one coordinator, which asks the others. Fails if that coordinator is unreachable,
/// or runs a release that stores no records.
pub(crate) async fn fetch_lists(session: &Session<'_>, output: &Output) -> Result<Vec<TokenList>, Failure> {
    let list = async |connection: &Connection| connection.list_tokens().await;
    session.at_coordinator_without_token(output, list).await.map_err(|failure| {
        // The request names nothing, so only its method can be unknown.
        if failure.exit != Exit::NotFound {
            return failure;
        }
        Failure::other(format!(
            "{}, or the coordinator that it names, runs an older release, which stores no records of tokens",
            session.endpoint()
        ))
        .hint("Pass the --endpoint of an upgraded coordinator; `p2pctl cluster nodes -o wide` shows the releases")
    })
}

/// A sentence for each of the `lists` that lacks tokens.
pub(crate) fn describe_gaps(lists: &[TokenList]) -> Vec<String> {
    let mut gaps = Vec::new();
    for TokenList { coordinator, error, is_incomplete, .. } in lists {
        if !error.is_empty() {
            gaps.push(format!("The list lacks the tokens of {coordinator}, because {error}"));
        } else if *is_incomplete {
            gaps.push(format!(
                "The list of {coordinator} is incomplete: its records have reached their limit, or could not be written or read"
            ));
        }
    }
    gaps
}
