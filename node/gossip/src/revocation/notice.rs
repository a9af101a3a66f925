//! Notices: log entries that are encoded as revoked token ids. A notice cannot be confused with a token id, because a real `jti`
//! never has a space.

use p2p_proto::v1::{Revocation, revocation::What};
use p2p_types::{Epoch, NodeId};
use std::time::Duration;

/// Longer than a member that is down stays in any view.
const FORGOTTEN_FOR: Duration = Duration::from_secs(2 * 24 * 60 * 60);

/// A coordinator's statement about a lost host or an admin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// `forget NODE EPOCH`: this start of a member is not expected back. Until the notice expires, another host may join under a
    /// worker's name.
    Forget(NodeId, Epoch),
    /// `admin NAME TIME`: the admin's certificates that were issued before this Unix time are void.
    RevokeAdmin(NodeId, u64),
    /// `retire NODE EPOCH`: nobody expects the member until it has a higher epoch. Unlike `Forget`, this notice never expires,
    /// and does not let another host take the name.
    Retire(NodeId, Epoch),
}

impl Notice {
    /// The notice in `entry`, if it is one.
    pub fn of(entry: &Revocation) -> Option<Self> {
        let Some(What::Token(id)) = &entry.what else { return None };
        let (kind, rest) = id.split_once(' ')?;
        let (name, number) = rest.split_once(' ')?;
        let name = name.parse().ok()?;
        let number = number.parse().ok()?;
        match kind {
            "forget" => Some(Self::Forget(name, Epoch(number))),
            "admin" => Some(Self::RevokeAdmin(name, number)),
            "retire" => Some(Self::Retire(name, Epoch(number))),
            _ => None,
        }
    }

    /// The entry to sign at `unix_s`.
    pub fn entry(&self, unix_s: u64) -> Revocation {
        let (id, expires_at) = match self {
            Self::Forget(node, Epoch(epoch)) => {
                (format!("forget {node} {epoch}"), unix_s + FORGOTTEN_FOR.as_secs())
            }
            Self::RevokeAdmin(name, before) => (format!("admin {name} {before}"), 0),
            Self::Retire(node, Epoch(epoch)) => (format!("retire {node} {epoch}"), 0),
        };
        Revocation { expires_at, what: Some(What::Token(id)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revocation::{MAX_TOKEN_ID_BYTES, has_expired};
    use std::assert_matches;

    #[test]
    fn the_longest_notices_are_token_ids_and_read_back() {
        let name: NodeId = "w".repeat(63).parse().unwrap();
        for notice in [
            Notice::Forget(name.clone(), Epoch(u64::MAX)),
            Notice::Retire(name.clone(), Epoch(u64::MAX)),
            Notice::RevokeAdmin(name, u64::MAX),
        ] {
            let entry = notice.entry(1);
            assert_matches!(&entry.what, Some(What::Token(id)) if id.len() <= MAX_TOKEN_ID_BYTES);
            assert_eq!(Notice::of(&entry), Some(notice));
        }
    }

    #[test]
    fn forgetting_lasts_two_days_and_revoking_an_admin_for_good() {
        let name: NodeId = "w".parse().unwrap();
        let forget = Notice::Forget(name.clone(), Epoch(1)).entry(0).expires_at;
        assert!(!has_expired(forget, 48 * 3600) && has_expired(forget, 49 * 3600));
        assert!(!has_expired(Notice::RevokeAdmin(name, 1).entry(0).expires_at, u64::MAX));
    }
}
