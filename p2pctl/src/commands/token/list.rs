//! `p2pctl token list`

use super::records::{self, Records};
use crate::{
    error::{Exit, Outcome},
    output::{
        Detail, Format, Output, printable,
        table::{Cell, Table, Tone},
    },
    session::Session,
};
use clap::{Args, ValueEnum};
use p2p_proto::{Timestamp, v1::TokenRecord};
use p2p_types::{
    NodeId, Subject,
    unix::{relative, unix_now},
};
use serde::Serialize;

/// Lists the access tokens that the coordinators have issued, without the tokens themselves
///
/// Use it to see who has access, and what a revocation would affect. You need an admin certificate, or
/// root's socket on a coordinator.
///
/// A token stays in the list for a week after it expires. Tokens that were issued for an hour or less are
/// not listed.
///
/// Exit code 6 means that tokens may be missing. The output names the coordinator that gave no list, or an
/// incomplete list.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl token list
  p2pctl token list --subject ci -o wide
  p2pctl token list --issued-by admin --state valid
  p2pctl token list -o json | jq -r '.items[].subject'")]
pub(crate) struct ListArgs {
    /// Show only the tokens of this subject
    #[arg(long, value_name = "NAME")]
    subject: Option<Subject>,
    /// Show only the tokens that this admin has issued, directly or through other tokens
    #[arg(long, value_name = "ADMIN")]
    issued_by: Option<NodeId>,
    /// Show only the tokens in this state
    #[arg(long, value_name = "STATE", value_enum)]
    state: Option<TokenState>,
}

impl ListArgs {
    fn selects(&self, token: &TokenRecord, now: i64) -> bool {
        self.subject.as_ref().is_none_or(|subject| subject.as_str() == token.subject)
            && self.issued_by.as_ref().is_none_or(|admin| admin.as_str() == token.admin)
            && self.state.is_none_or(|state| state == TokenState::of(token, now))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
enum TokenState {
    /// Nodes accept the token
    Valid,
    /// The token is revoked, or a token or admin behind it is
    Revoked,
    /// The token's lifetime is over
    Expired,
}

impl TokenState {
    fn of(token: &TokenRecord, now: i64) -> Self {
        if token.is_revoked {
            Self::Revoked
        } else if token.expires_at.as_ref().is_some_and(|end| end.seconds < now) {
            Self::Expired
        } else {
            Self::Valid
        }
    }

    fn cell(self) -> Cell {
        match self {
            Self::Valid => Cell::new("valid", Tone::Good),
            Self::Revoked => Cell::new("revoked", Tone::Warn),
            Self::Expired => Cell::new("expired", Tone::Dim),
        }
    }
}

/// The structured output.
#[derive(Serialize)]
struct Listing<'a> {
    items: Vec<ListedToken<'a>>,
    /// The coordinators that gave no list.
    missing: &'a [String],
    incomplete: &'a [String],
}

#[derive(Serialize)]
struct ListedToken<'a> {
    jti: &'a str,
    subject: &'a str,
    state: TokenState,
    scope: &'a [String],
    may_issue: &'a [String],
    issued_by: &'a str,
    admin: &'a str,
    coordinator: &'a str,
    issued_at: Option<String>,
    expires_at: Option<String>,
}

impl<'a> ListedToken<'a> {
    fn new(token: &'a TokenRecord, now: i64) -> Self {
        Self {
            jti: &token.id,
            subject: &token.subject,
            state: TokenState::of(token, now),
            scope: &token.scope,
            may_issue: &token.may_issue,
            issued_by: &token.issued_by,
            admin: &token.admin,
            coordinator: &token.coordinator,
            issued_at: token.issued_at.as_ref().map(Timestamp::to_string),
            expires_at: token.expires_at.as_ref().map(Timestamp::to_string),
        }
    }
}

/// Runs the verb.
pub(crate) async fn run(args: &ListArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let lists = records::fetch_lists(session, output).await?;
    let gaps = records::describe_gaps(&lists);
    let Records { mut tokens, silent, incomplete, .. } = Records::merge(lists);
    let now = unix_now();
    tokens.retain(|token| args.selects(token, now));
    if output.format().is_structured() {
        let items = tokens.iter().map(|token| ListedToken::new(token, now)).collect();
        let listing = Listing { items, missing: &silent, incomplete: &incomplete };
        output.object("TokenList", &listing, |_| String::new())?;
    } else {
        let detail = if matches!(output.format(), Format::Wide) { Detail::Wide } else { Detail::Normal };
        output.data(&output.render(&table(&tokens, detail, now)))?;
    }
    for gap in &gaps {
        output.note(&printable(gap));
    }
    Ok(if gaps.is_empty() { Exit::Success } else { Exit::Degraded })
}

fn table(tokens: &[TokenRecord], detail: Detail, now: i64) -> Table {
    let mut header = vec!["ID", "SUBJECT", "STATE", "EXPIRES", "ADMIN", "SCOPE"];
    if detail == Detail::Wide {
        header.extend(["MAY ISSUE", "ISSUED", "COORDINATOR", "ISSUED BY"]);
    }
    let mut table = Table::new(&header).with_optional_columns(&["SCOPE"]);
    for token in tokens {
        let mut row: Vec<Cell> = vec![
            token.id.as_str().into(),
            token.subject.as_str().into(),
            TokenState::of(token, now).cell(),
            relative(token.expires_at.as_ref(), now).into(),
            token.admin.as_str().into(),
            token.scope.join(",").into(),
        ];
        if detail == Detail::Wide {
            row.extend::<[Cell; 4]>([
                token.may_issue.join(",").into(),
                relative(token.issued_at.as_ref(), now).into(),
                token.coordinator.as_str().into(),
                token.issued_by.as_str().into(),
            ]);
        }
        table.row(row);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(subject: &str, admin: &str, expires_at: i64, is_revoked: bool) -> TokenRecord {
        TokenRecord {
            id: "1f".to_owned(),
            subject: subject.to_owned(),
            admin: admin.to_owned(),
            scope: vec!["shop.*".to_owned()],
            expires_at: Some(Timestamp { seconds: expires_at, nanos: 0 }),
            is_revoked,
            ..TokenRecord::default()
        }
    }

    #[test]
    fn all_filters_must_match() {
        let args = ListArgs {
            subject: "dana".parse().ok(),
            issued_by: "ann".parse().ok(),
            state: Some(TokenState::Valid),
        };
        assert!(args.selects(&token("dana", "ann", 20, false), 10));
        for other in [
            token("Dana", "ann", 20, false),
            token("dana", "", 20, false),
            token("dana", "ann", 9, false),
            token("dana", "ann", 20, true),
        ] {
            assert!(!args.selects(&other, 10), "{other:?}");
        }
    }

    #[test]
    fn the_table_marks_a_revoked_token() {
        assert_eq!(
            table(&[token("dana", "ann", 3_600, true)], Detail::Normal, 0).render(false),
            "\
ID  SUBJECT  STATE    EXPIRES  ADMIN  SCOPE
1f  dana     revoked  in 1h    ann    shop.*
"
        );
    }
}
