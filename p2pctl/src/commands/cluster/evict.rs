//! `p2pctl cluster evict`
//!
//! Evicting a coordinator voids all that it has signed. That affects other nodes in two ways: the members that it has vouched for
//! are banned with it, and its own bans end. Those bans are its evictions, and its handovers of a name to a new host, which ban
//! the name's *former holder*. With `--keep-bans`, the connected coordinator first signs those bans again, so that they last.

use super::receipt::{OtherBans, line, unconfirmed};
use crate::{
    error::{Exit, Outcome},
    output::{Output, confirm},
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_proto::v1::{EvictResponse, KeepBansResponse};
use serde::Serialize;
use std::{
    io::IsTerminal as _,
    time::{Duration, Instant},
};

/// Bans a node from the cluster, and waits until the other nodes enforce the ban
///
/// Use it when a host was stolen or compromised. For a host that is only lost, use `cluster forget`. You can
/// run the command against any node, because p2pctl finds a coordinator automatically.
///
/// The other nodes close the evicted node's connections and reject everything that it publishes. The evicted
/// node cannot join again or renew its certificate. The ban covers all of the node's certificates. It lasts
/// until you run `cluster readmit`, or until a new host takes the node's name.
///
/// Evicting a coordinator also invalidates everything that the coordinator signed, including its evictions of
/// other nodes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl cluster evict worker-3
  p2pctl cluster evict worker-9 --unknown --yes
  p2pctl cluster evict worker-3 --yes -o json | jq .missing

Exit code 6 means that some live members have not confirmed the ban yet. Those members \
receive the ban through gossip.")]
pub(crate) struct EvictArgs {
    /// Id of the node, as shown by `cluster nodes`
    #[arg(value_name = "NODE")]
    node: p2p_types::NodeId,
    /// Ban the id even if the cluster knows no such node
    #[arg(long)]
    unknown: bool,
    /// When you evict a coordinator, keep the bans on the hosts that the coordinator evicted or replaced.
    /// Omit this option if an attacker may have made those bans
    #[arg(long)]
    keep_bans: bool,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(long, short)]
    yes: bool,
}

/// The structured output.
#[derive(Serialize)]
struct Evicted<'a> {
    node_id: &'a str,
    already: bool,
    nodes: u32,
    enforced: u32,
    connections_closed: u32,
    missing: &'a [String],
    banned_with: &'a [String],
    may_hold_root: bool,
    kept_bans: &'a [String],
    #[serde(flatten)]
    others: OtherBans,
    seconds: f64,
}

/// Runs the verb.
pub(crate) async fn run(args: &EvictArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let node = args.node.as_str();
    let will_prompt = !args.yes && std::io::stdin().is_terminal();
    let effects = if will_prompt { describe_effects(args, session, output).await } else { String::new() };
    confirm(
        &format!("{effects}Evict {node}, with all that it has signed, until it is readmitted?"),
        args.yes,
    )?;
    let started = Instant::now();
    let evict = async |connection: &Connection| {
        let bans = if args.keep_bans {
            let dry_run = false;
            connection.keep_bans(node, dry_run).await?
        } else {
            KeepBansResponse::default()
        };
        let kept_bans = [bans.evicted, bans.reassigned].concat();
        let receipt = connection.evict(node, args.unknown).await?;
        Ok((kept_bans, receipt))
    };
    let (kept_bans, receipt) = session.at_coordinator(output, evict).await?;
    let elapsed = started.elapsed();
    let body = Evicted {
        node_id: args.node.as_str(),
        already: receipt.already,
        nodes: receipt.nodes,
        enforced: receipt.enforced,
        connections_closed: receipt.connections_closed,
        missing: &receipt.missing,
        banned_with: &receipt.banned_with,
        may_hold_root: receipt.may_hold_root,
        kept_bans: &kept_bans,
        others: OtherBans::of(receipt.ban_changes.clone()),
        seconds: (elapsed.as_secs_f64() * 1000.0).round() / 1000.0,
    };
    output.changed(true).object("Eviction", &body, |_| {
        let mut text = describe_eviction(node, &receipt, elapsed)
            + &line("kept its bans of", &kept_bans, "")
            + &body.others.text();
        if !body.others.readmitted.is_empty() || !body.others.former_holders.is_empty() {
            let unknown = if args.unknown { " --unknown" } else { "" };
            text += &format!("to keep them out, run `p2pctl cluster evict {node}{unknown} --keep-bans`\n");
        }
        text
    })?;
    Ok(if receipt.missing.is_empty() { Exit::Success } else { Exit::Degraded })
}

/// The lines before the prompt: who is banned with the node, and who may return.
async fn describe_effects(args: &EvictArgs, session: &Session<'_>, output: &Output) -> String {
    let dry_run = true;
    let list = async |connection: &Connection| connection.keep_bans(args.node.as_str(), dry_run).await;
    let bans = session.at_coordinator(output, list).await.unwrap_or_default();
    let banned = line("This also bans the members that it has vouched for:", &bans.banned_with, ".");
    if args.keep_bans {
        return banned;
    }
    banned
        + &line("Without --keep-bans, this readmits", &bans.evicted, ".")
        + &line("Without --keep-bans, this readmits the former holders of", &bans.reassigned, ".")
}

/// Describes how far the eviction is enforced, and what the admin still has to do.
fn describe_eviction(node: &str, receipt: &EvictResponse, elapsed: Duration) -> String {
    let plural = |count: u32| if count == 1 { "" } else { "s" };
    let mut text = format!(
        "evicted {node}{}: enforced on {} of {} node{} in {:.1} s, {} connection{} closed\n",
        if receipt.already { " (already evicted)" } else { "" },
        receipt.enforced,
        receipt.nodes,
        plural(receipt.nodes),
        elapsed.as_secs_f64(),
        receipt.connections_closed,
        plural(receipt.connections_closed),
    );
    text += &unconfirmed(&receipt.missing);
    if !receipt.banned_with.is_empty() {
        text.push_str(&format!(
            "also banned, because it vouched for them: {}; stop their nodes now, since one that has missed the eviction still admits \
             the evicted host. Then move their certificates away and join them again (`join-token create --replace`)\n",
            receipt.banned_with.join(", ")
        ));
    }
    if receipt.may_hold_root {
        text.push_str(&format!(
            "if {node} has the key of the root, certificates that it issues are trusted until you run `p2pctl ca rotate`\n"
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_receipt_is_a_sentence() {
        let all =
            EvictResponse { nodes: 15, enforced: 15, connections_closed: 3, ..EvictResponse::default() };
        assert_eq!(
            describe_eviction("worker-3", &all, Duration::from_millis(210)),
            "evicted worker-3: enforced on 15 of 15 nodes in 0.2 s, 3 connections closed\n"
        );
        let some = EvictResponse {
            nodes: 2,
            enforced: 1,
            connections_closed: 1,
            missing: vec!["w1".into()],
            already: true,
            banned_with: vec!["w4".into(), "w5".into()],
            may_hold_root: true,
            ban_changes: None,
        };
        assert_eq!(
            describe_eviction("w3", &some, Duration::from_secs(5)),
            "evicted w3 (already evicted): enforced on 1 of 2 nodes in 5.0 s, 1 connection closed\n\
             not confirmed by w1; they learn of it by gossip\n\
             also banned, because it vouched for them: w4, w5; stop their nodes now, since one that has missed the eviction still admits \
             the evicted host. Then move their certificates away and join them again (`join-token create --replace`)\n\
             if w3 has the key of the root, certificates that it issues are trusted until you run `p2pctl ca rotate`\n"
        );
    }
}
