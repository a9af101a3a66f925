//! Which subjects a token may give to the tokens that it issues.
//!
//! A token that issues another token is that token's *minter*. A token's subject is *vouched for* if an admin has chosen it, has
//! allowed it in the minter's `may_issue`, or if it is the minter's own subject and is vouched for there. Any other subject is
//! merely the minter's choice, so a policy does not honour it. Rules admit tokens by subject, so a minter could otherwise give
//! itself the access of any subject.

use super::AccessToken;
use p2p_policy::NameGlob;
use p2p_types::Subject;

/// The maximum number of patterns in `may_issue`.
const MAX_PATTERNS: usize = 16;

/// The claims by which a policy knows whether to honour a subject.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delegation {
    /// The only subjects for which the token may issue others. If the list is empty, the token may choose any subject, but
    /// vouches only for its own, and cannot give the new token a `may_issue`.
    pub may_issue: Vec<NameGlob>,
    /// Whether the admin or token that issued it was entitled to choose its subject.
    pub(super) vouched: bool,
}

impl Delegation {
    /// The delegation of a new token for `subject` that `minter`, or else an admin, issues.
    ///
    /// # Errors
    ///
    /// If the subject or a pattern lies beyond what the minter may issue.
    pub fn new(
        minter: Option<&AccessToken>,
        subject: &Subject,
        may_issue: Vec<NameGlob>,
    ) -> Result<Self, String> {
        if may_issue.len() > MAX_PATTERNS {
            return Err(format!("may_issue has more than {MAX_PATTERNS} patterns"));
        }
        // An admin may choose any subject. The token must say so, because it has the admin as a minter.
        let Some(minter) = minter else { return Ok(Self { may_issue, vouched: true }) };
        let limits = &minter.delegation.may_issue;
        let refuse = |pattern_or_subject: String| {
            let limits: Vec<_> = limits.iter().map(ToString::to_string).collect();
            Err(format!(
                "this token may not issue for {pattern_or_subject}; its may_issue is [{}]",
                limits.join(", ")
            ))
        };
        if let Some(too_wide) = may_issue.iter().find(|glob| !limits.iter().any(|limit| limit.covers(glob))) {
            return refuse(too_wide.to_string());
        }
        let is_own = subject == minter.subject();
        let is_within_limits = limits.iter().any(|limit| limit.matches(subject.as_str()));
        if !limits.is_empty() && !is_within_limits && !is_own {
            return refuse(subject.to_string());
        }
        // A token cannot shed its limits by issuing another.
        let may_issue = if may_issue.is_empty() { limits.clone() } else { may_issue };
        Ok(Self { may_issue, vouched: is_within_limits || (is_own && minter.is_vouched_for()) })
    }
}

impl AccessToken {
    /// Whether an admin has chosen the token's subject, or has allowed its minter to.
    pub(crate) fn is_vouched_for(&self) -> bool {
        self.minters.is_empty() || self.delegation.vouched
    }

    /// The subjects for which this token may issue tokens, if they are limited.
    pub fn may_issue(&self) -> &[NameGlob] {
        &self.delegation.may_issue
    }
}
