//! Matches the verified claims of an ID token against the rules of `token_exchange`.
//!
//! A CI job presents an ID token to get an access token, and the matching rule says which one. The token's *audience* (`aud`)
//! names whom it is meant for, so that a token for another service cannot be used here. A token may have several audiences, of
//! which the caller can choose one.

use super::id_token::{Claims, shortened};
use p2p_config::exchange::ExchangeRule;
use std::fmt;

/// Why no rule matches. A mismatch reveals a rule, so it is for the coordinator's log, and never for the caller.
#[derive(Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// No rule of the token's issuer has its audience.
    Audience,
    /// The caller chose an audience that the token does not have.
    ChosenAudience,
    /// Rules have the token's issuer and audience, but other claims differ.
    Claims {
        /// The number of the rule with the fewest differences, from 1.
        rule: usize,
        /// A description of each difference.
        differences: Vec<String>,
    },
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Audience => f.write_str("claim aud: no rule of this issuer has that audience"),
            Self::ChosenAudience => f.write_str("claim aud: the ID token lacks the audience of --audience"),
            Self::Claims { rule, differences } => write!(f, "rule {rule}: {}", differences.join("; ")),
        }
    }
}

/// The first of `rules` that `claims` satisfy. With an `audience`, only the rules for that audience are considered. If no
/// rule matches, the error describes the rule with the fewest differences.
pub fn find_rule<'a>(
    rules: &'a [ExchangeRule],
    claims: &Claims,
    audience: Option<&str>,
) -> Result<&'a ExchangeRule, Mismatch> {
    let mut audiences = claims.audiences();
    if let Some(chosen) = audience {
        audiences.retain(|audience| *audience == chosen);
        if audiences.is_empty() {
            return Err(Mismatch::ChosenAudience);
        }
    }
    let mut closest = Mismatch::Audience;
    let mut fewest_differences = usize::MAX;
    for (index, rule) in rules.iter().enumerate() {
        if rule.issuer != claims.issuer() || !audiences.contains(&rule.audience.as_str()) {
            continue;
        }
        let differences = describe_differences(rule, claims);
        if differences.is_empty() {
            return Ok(rule);
        }
        if differences.len() < fewest_differences {
            fewest_differences = differences.len();
            closest = Mismatch::Claims { rule: index + 1, differences };
        }
    }
    Err(closest)
}

/// Describes each claim of `rule` that has another value in `claims`. An empty list means that the rule matches.
fn describe_differences(rule: &ExchangeRule, claims: &Claims) -> Vec<String> {
    let mut differences = Vec::new();
    for (name, expected) in &rule.claims {
        match claims.text(name) {
            Some(actual) if actual == *expected => {}
            Some(actual) => {
                differences.push(format!("claim {name} is {:?}, not {expected:?}", shortened(&actual)))
            }
            None => differences.push(format!("claim {name} is missing, or is a list or an object")),
        }
    }
    differences
}
