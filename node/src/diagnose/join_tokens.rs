//! Join tokens that a group of hosts depends on, and that end without a successor.
//!
//! A group that scales automatically gives each new host the same long-lived token, and silently stops growing when that expires.
//! A *successor* is a token that can take its place.

use super::expiry::{describe_expiry, expires_within, is_long_lived};
use p2p_policy::NameGlob;
use p2p_proto::v1::{Finding, JoinTokenInfo, JoinTokenState};
use p2p_types::advice::quoted;
use std::time::Duration;

/// Reports the `tokens` for future hosts that expire within the given time, and have no successor.
pub fn expiring(tokens: &[JoinTokenInfo], within: Duration, now: i64) -> Vec<Finding> {
    let for_future_hosts: Vec<&JoinTokenInfo> =
        tokens.iter().filter(|token| is_for_future_hosts(token)).collect();
    let mut findings = Vec::new();
    for token in &for_future_hosts {
        let Some(end) = &token.expires_at else { continue };
        if !expires_within(end, within, now)
            || for_future_hosts.iter().any(|other| is_successor(other, token))
        {
            continue;
        }
        let hosts = if token.node_id.is_empty() { "any host" } else { &token.node_id };
        let revoke_when = if token.node_id.is_empty() {
            "A pattern, such as 'web-*', makes its hosts ephemeral unless they set `ephemeral: false`. Afterwards"
        } else {
            "If no more hosts need it"
        };
        findings.push(Finding {
            check: "join_token_expiry".into(),
            subject: format!("join token {}", token.id),
            what: describe_expiry(
                &format!("this token for {hosts}, with {} of {} uses left,", token.uses_left, token.uses),
                end,
                now,
            ),
            why: "new hosts cannot join with an expired token, so a group that scales with it stops growing"
                .into(),
            fix: format!(
                "run `{}`, and give the new token to those hosts. {revoke_when}, run `p2pctl cluster \
                 join-token revoke {}`",
                successor_command(token),
                token.id
            ),
            ..Finding::default()
        });
    }
    findings
}

/// Whether `token` was made for hosts to come: it has a long life and uses left, and nobody has revoked it.
fn is_for_future_hosts(token: &JoinTokenInfo) -> bool {
    let (Some(start), Some(end)) = (&token.created_at, &token.expires_at) else { return false };
    token.state() != JoinTokenState::Revoked
        && token.uses_left > 0
        && is_long_lived(&(start.seconds..end.seconds))
}

/// Whether `later` outlasts `token`, and admits all its hosts in the same role.
fn is_successor(later: &JoinTokenInfo, token: &JoinTokenInfo) -> bool {
    // A token for one host does not replace the token of a group.
    if later.uses == 1 && token.uses > 1 {
        return false;
    }
    let end = |token: &JoinTokenInfo| token.expires_at.as_ref().map(|end| end.seconds);
    let (Some(later_names), Some(names)) = (names_of(later), names_of(token)) else { return false };
    end(later) > end(token) && later.role == token.role && later_names.covers(&names)
}

fn names_of(token: &JoinTokenInfo) -> Option<NameGlob> {
    let pattern = if token.node_id.is_empty() { "*" } else { &token.node_id };
    pattern.parse().ok()
}

/// The command that creates a token like `token`.
fn successor_command(token: &JoinTokenInfo) -> String {
    let mut command = format!(
        "p2pctl cluster join-token create --role {} --uses {} --ttl 30d",
        quoted(&token.role),
        token.uses
    );
    // A stored token may lack the name that a new token needs.
    let names = match (token.node_id.as_str(), token.uses) {
        ("", 1) => "NAME",
        ("", _) => "PATTERN",
        (names, _) => names,
    };
    command += &format!(" --node {}", quoted(names));
    for service in &token.allow_services {
        command += &format!(" --allow-service {}", quoted(service));
    }
    if token.replace {
        command += " --replace";
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::Timestamp;

    const DAY: i64 = 86_400;

    /// A token for `names` that was issued for `life` days, of which `left` remain at the time 0.
    fn token(names: &str, life: i64, left: i64) -> JoinTokenInfo {
        let day = |day: i64| Some(Timestamp { seconds: day * DAY, nanos: 0 });
        JoinTokenInfo {
            role: "worker".into(),
            node_id: names.into(),
            uses: 100,
            uses_left: 90,
            created_at: day(left - life),
            expires_at: day(left),
            ..JoinTokenInfo::default()
        }
    }

    fn count(tokens: &[JoinTokenInfo]) -> usize {
        expiring(tokens, Duration::from_hours(14 * 24), 0).len()
    }

    #[test]
    fn a_long_lived_token_with_uses_is_found_before_and_after_its_end() {
        assert_eq!(count(&[token("web-*", 30, 14), token("job-*", 30, -1)]), 2);
        let used = JoinTokenInfo { uses_left: 0, ..token("a-*", 30, 1) };
        let revoked = JoinTokenInfo { state: JoinTokenState::Revoked.into(), ..token("b-*", 30, 1) };
        assert_eq!(count(&[token("web-*", 30, 15), token("job-*", 7, 1), used, revoked]), 0);
    }

    #[test]
    fn the_successor_of_a_token_for_any_host_gets_a_pattern() {
        let fix = &expiring(&[token("", 30, 2)], Duration::from_hours(14 * 24), 0)[0].fix;
        assert!(fix.contains(" --node PATTERN`") && fix.contains("ephemeral"), "{fix}");
    }

    #[test]
    fn only_a_usable_later_token_for_all_its_names_is_a_successor() {
        let old = token("web-*", 30, 2);
        for names in ["web-*", "w*", ""] {
            assert_eq!(count(&[old.clone(), token(names, 30, 30)]), 0, "{names}");
        }
        let new = token("web-*", 30, 30);
        for other in [
            token("web-1", 30, 30),
            token("web-*", 3, 3),
            JoinTokenInfo { uses: 1, uses_left: 1, ..new.clone() },
            JoinTokenInfo { uses_left: 0, ..new.clone() },
            JoinTokenInfo { state: JoinTokenState::Revoked.into(), ..new.clone() },
            JoinTokenInfo { role: "coordinator".into(), ..new },
        ] {
            assert_eq!(count(&[old.clone(), other.clone()]), 1, "{other:?}");
        }
    }
}
