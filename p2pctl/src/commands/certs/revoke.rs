//! `p2pctl certs revoke`

use crate::{
    commands::{
        cluster::receipt::{line, unconfirmed, unreachable},
        token::{
            misspelling::{NameCheck, describe_gaps, read_records},
            records::Records,
        },
    },
    error::{Exit, Outcome},
    output::Output,
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_proto::v1::RevokeAdminResponse;
use p2p_types::{advice::quoted, unix::unix_now};
use serde::Serialize;

/// Revokes all existing certificates of an admin, and the admin's tokens, on every node
///
/// Use it when an admin leaves your team or loses a key. The nodes close the admin's open connections.
///
/// The access tokens and join tokens that the admin created are revoked too, as are the tokens that were issued
/// with them. Your applications may use some of them: `token list --issued-by NAME` shows them beforehand.
/// Tokens that were issued by release 0.11.0 or at a coordinator's socket name no admin, and stay valid.
///
/// You cannot undo a revocation, but you can issue a new certificate under the same name.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl certs revoke --admin bob
  p2pctl certs revoke --admin bob --keep-tokens

Exit code 6 means that the name may be misspelt, that a live member has not confirmed the revocation, or that \
the coordinator is too old to revoke the tokens.")]
pub(crate) struct RevokeArgs {
    /// Name of the admin, as given to `certs issue`
    #[arg(long, value_name = "NAME")]
    admin: p2p_types::NodeId,
    /// Keep the access tokens and join tokens that the admin created
    #[arg(long)]
    keep_tokens: bool,
}

/// The structured output.
#[derive(Serialize)]
struct Revoked<'a> {
    admin: &'a str,
    nodes: u32,
    enforced: u32,
    connections_closed: u32,
    missing: &'a [String],
    unreachable: &'a [String],
    tokens_revoked: bool,
    tokens: &'a [AdminToken],
    join_tokens: &'a [String],
    /// Whether `tokens` comes from the complete records of all coordinators.
    records_complete: bool,
    similar: Option<&'a str>,
}

/// An access token that stems from the admin, and has not expired.
#[derive(Serialize)]
struct AdminToken {
    id: String,
    subject: String,
    revoked: bool,
}

/// Runs the verb.
pub(crate) async fn run(args: &RevokeArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let admin = args.admin.as_str();
    let revoke = async |connection: &Connection| {
        let receipt = connection.revoke_admin(admin, !args.keep_tokens).await?;
        Ok((receipt, read_records(connection).await))
    };
    let (receipt, records) = session.at_coordinator(output, revoke).await?;
    let gaps = describe_gaps(&records);
    let (name_check, tokens) = match &records {
        Ok(records) => (check_name(admin, records), tokens_of(admin, records, unix_now())),
        Err(_reason) => (NameCheck::NoFinding, Vec::new()),
    };
    let body = Revoked {
        admin,
        nodes: receipt.nodes,
        enforced: receipt.enforced,
        connections_closed: receipt.connections_closed,
        missing: &receipt.missing,
        unreachable: &receipt.unreachable,
        tokens_revoked: receipt.tokens_revoked,
        tokens: &tokens,
        join_tokens: &receipt.join_tokens,
        records_complete: gaps.is_empty(),
        similar: name_check.similar(),
    };
    output.changed(true).object("AdminRevocation", &body, |_| describe(admin, &receipt, &tokens))?;

    for gap in &gaps {
        output.note(gap);
    }
    // A coordinator of that release gives no records.
    if receipt.tokens_revoked && !gaps.is_empty() {
        output.note("A coordinator that still runs 0.11.0 accepts the admin's join tokens; revoke them with `cluster join-token revoke`.");
    }
    let is_too_old = !args.keep_tokens && !receipt.tokens_revoked;
    if is_too_old {
        output.note(
            "This coordinator's release cannot revoke an admin's tokens. Run the command again after you upgrade it.",
        );
    }
    match &name_check {
        NameCheck::NoFinding => {}
        NameCheck::Unknown => output.note(&format!("No admin {admin} is on record; check the spelling.")),
        NameCheck::Similar(similar) => {
            let keep_tokens = if args.keep_tokens { " --keep-tokens" } else { "" };
            output.note(&format!(
                "No admin {admin} is on record, but {similar} is. If you meant that admin, run `p2pctl certs revoke \
                 --admin {}{keep_tokens}`",
                quoted(similar)
            ));
        }
    }
    let is_certain = receipt.missing.is_empty() && !is_too_old && name_check.similar().is_none();
    Ok(if is_certain { Exit::Success } else { Exit::Degraded })
}

fn check_name(admin: &str, records: &Records) -> NameCheck {
    if records.tokens.iter().any(|token| token.admin == admin) {
        return NameCheck::NoFinding;
    }
    NameCheck::of(admin, &records.admins)
}

/// The recorded tokens of `admin` that have not expired at the Unix time `now`.
fn tokens_of(admin: &str, records: &Records, now: i64) -> Vec<AdminToken> {
    let mut tokens = Vec::new();
    for token in &records.tokens {
        let has_expired = token.expires_at.as_ref().is_some_and(|end| end.seconds < now);
        if token.admin == admin && !has_expired {
            tokens.push(AdminToken {
                id: token.id.clone(),
                subject: token.subject.clone(),
                revoked: token.is_revoked,
            });
        }
    }
    tokens
}

/// Describes what is revoked, where that is enforced, and what stays valid.
fn describe(admin: &str, receipt: &RevokeAdminResponse, tokens: &[AdminToken]) -> String {
    let mut text = format!(
        "revoked the certificates of admin {admin}: enforced on {} of {} nodes\n",
        receipt.enforced, receipt.nodes
    );
    text += &unconfirmed(&receipt.missing);
    text += &unreachable(&receipt.unreachable);
    if receipt.tokens_revoked {
        text += &format!("revoked the access tokens and join tokens that {admin} created\n");
    } else {
        text += &format!("the access tokens and join tokens that {admin} created stay valid\n");
    }
    for token in tokens {
        let state = if token.revoked { "revoked" } else { "valid" };
        text += &format!("  {state}: token {} for {}\n", token.id, token.subject);
    }
    text += &line("  revoked: join tokens", &receipt.join_tokens, " of this coordinator");
    if receipt.tokens_revoked {
        text += "tokens that were issued by release 0.11.0 or at a coordinator's socket name no admin, and stay valid\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::{Timestamp, v1::TokenRecord};

    #[test]
    fn the_report_lists_only_the_unexpired_tokens_of_the_admin() {
        let token = |id: &str, admin: &str, seconds| TokenRecord {
            id: id.to_owned(),
            subject: "ci".to_owned(),
            admin: admin.to_owned(),
            expires_at: Some(Timestamp { seconds, nanos: 0 }),
            is_revoked: true,
            ..TokenRecord::default()
        };
        let tokens = vec![token("1f", "ann", 200), token("2e", "ann", 50), token("3d", "bob", 200)];
        let records = Records { tokens, ..Records::default() };
        let receipt = RevokeAdminResponse {
            nodes: 2,
            enforced: 2,
            tokens_revoked: true,
            unreachable: vec!["c2".into()],
            ..RevokeAdminResponse::default()
        };
        assert_eq!(
            describe("ann", &receipt, &tokens_of("ann", &records, 100)),
            "revoked the certificates of admin ann: enforced on 2 of 2 nodes\n\
             unreachable: c2; they enforce it only once they reach another node\n\
             revoked the access tokens and join tokens that ann created\n  \
             revoked: token 1f for ci\n\
             tokens that were issued by release 0.11.0 or at a coordinator's socket name no admin, and stay valid\n"
        );
    }
}
