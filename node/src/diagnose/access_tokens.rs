//! Access tokens that expire soon, and whose subject has no later token.

use super::expiry::{describe_expiry, expires_within};
use p2p_proto::v1::{Finding, TokenRecord};
use p2p_types::advice::quoted;
use std::{collections::BTreeMap, time::Duration};

/// Reports the last unrevoked token of each subject if it expires within the given time, the most urgent first. An expired
/// token is not reported, because nodes forget whether it was revoked.
pub fn expiring(tokens: &[TokenRecord], within: Duration, now: i64) -> Vec<Finding> {
    let expiry = |token: &TokenRecord| token.expires_at.as_ref().map_or(0, |end| end.seconds);
    let mut last_tokens: BTreeMap<&str, &TokenRecord> = BTreeMap::new();
    for token in tokens.iter().filter(|token| !token.is_revoked && expiry(token) > now) {
        let last = last_tokens.entry(&token.subject).or_insert(token);
        if expiry(token) > expiry(last) {
            *last = token;
        }
    }
    let mut last_tokens: Vec<&TokenRecord> = last_tokens.into_values().collect();
    last_tokens.sort_by_key(|token| expiry(token));
    let mut findings = Vec::new();
    for token in last_tokens {
        let Some(end) = &token.expires_at else { continue };
        if !expires_within(end, within, now) {
            continue;
        }
        findings.push(Finding {
            check: "token_expiry".into(),
            subject: format!("token of {}", token.subject),
            what: describe_expiry(&format!("its last token, {},", token.id), end, now),
            why: "nodes reject an expired token, and it cannot renew itself".into(),
            fix: format!(
                "issue a new one with `p2pctl token issue`; `p2pctl token list --subject={} -o wide` shows the scope. If \
                 nobody needs it, run `p2pctl token revoke --jti {}`",
                quoted(&token.subject),
                quoted(&token.id)
            ),
            ..Finding::default()
        });
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::Timestamp;

    #[test]
    fn only_the_last_unrevoked_token_of_a_subject_is_reported() {
        let token = |subject: &str, days_left: i64, is_revoked| TokenRecord {
            subject: subject.to_owned(),
            expires_at: Some(Timestamp { seconds: days_left * 86_400, nanos: 0 }),
            is_revoked,
            ..TokenRecord::default()
        };
        let tokens = [
            token("renewed", 2, false),
            token("renewed", 30, false),
            token("dana", 3, false),
            token("dana", 4, false),
            token("till", 1, false),
            token("till", 30, true),
            token("removed", 1, true),
            token("expired", -1, false),
        ];
        let findings = expiring(&tokens, Duration::from_hours(14 * 24), 0);
        let subjects: Vec<&str> = findings.iter().map(|finding| finding.subject.as_str()).collect();
        assert_eq!(subjects, ["token of till", "token of dana"]);
    }
}
