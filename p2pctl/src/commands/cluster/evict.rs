//! `p2pctl cluster evict`
//!
//! Evicting a coordinator voids all that it has signed. That affects other nodes in two ways: the members that it has vouched for
//! are banned with it, and its own bans end. Those bans are its evictions, and its handovers of a name to a new host, which ban
//! the name's *former holder*. With `--keep-bans`, the connected coordinator first signs those bans again, so that they last.
//! `--lift-bans` lets them end. The user must choose, since a thief's bans must not become ours.

use super::receipt::{OtherBans, line, unconfirmed};
use crate::{
    command_line::CommandLine,
    consent::SideEffects,
    error::{Exit, Failure, Outcome},
    output::{Output, confirm},
    session::Session,
};
use clap::Args;
use futures_util::future::join;
use p2p_client::{CallError, Connection};
use p2p_proto::v1::{EvictResponse, KeepBansResponse};
use serde::Serialize;
use std::{
    io::IsTerminal as _,
    time::{Duration, Instant},
};
use tokio::time::timeout;

/// Bans a node from the cluster, and waits until the other nodes enforce the ban
///
/// Use it when a host was stolen or compromised. For a host that is only lost, use `cluster forget`. You can
/// run the command against any node, because p2pctl finds a coordinator automatically.
///
/// The other nodes close the evicted node's connections and reject everything that it publishes. The evicted
/// node cannot join again or renew its certificate. The ban covers all of the node's certificates. It lasts
/// until you run `cluster readmit`, or until a new host takes the node's name.
///
/// Evicting a coordinator also invalidates the certificates and access tokens that it issued. If it has
/// evicted or replaced other hosts, the command lists them, and you must pass `--keep-bans` or `--lift-bans`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl cluster evict worker-3
  p2pctl cluster evict worker-9 --unknown --yes
  p2pctl cluster evict worker-3 --yes -o json | jq .missing

Exit code 6 means that some live members have not confirmed the ban yet. Those members \
receive the ban through gossip. It can also mean that a coordinator's bans were not kept.")]
pub(crate) struct EvictArgs {
    /// Id of the node, as shown by `cluster nodes`
    #[arg(value_name = "NODE")]
    node: p2p_types::NodeId,
    /// Ban the id even if the cluster knows no such node
    #[arg(long)]
    unknown: bool,
    /// When you evict a coordinator, keep the bans on the hosts that the coordinator evicted or replaced
    #[arg(long)]
    keep_bans: bool,
    /// When you evict a coordinator, readmit the hosts that the coordinator evicted or replaced. Use it if an
    /// attacker has made those bans
    #[arg(long, conflicts_with = "keep_bans")]
    lift_bans: bool,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(long, short)]
    yes: bool,
}

impl EvictArgs {
    /// Whether the user has said what becomes of the node's bans.
    fn has_chosen(&self) -> bool {
        self.keep_bans || self.lift_bans
    }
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

/// How long the kept bans may take to reach all members before the eviction follows them. A member that stalls must not hold up
/// the eviction.
const HEAD_START: Duration = Duration::from_millis(250);

/// The result of the calls at the coordinator.
enum Attempt {
    /// Nothing was changed: the node has made these bans, and the user has not chosen what becomes of them.
    NeedsChoice(KeepBansResponse),
    Done(Box<Eviction>),
}

/// The coordinator's responses to an eviction.
struct Eviction {
    receipt: EvictResponse,
    /// The bans that were kept; empty without `--keep-bans`.
    kept: Result<KeepBansResponse, CallError>,
}

/// Runs the verb.
pub(crate) async fn run(args: &EvictArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let node = args.node.as_str();
    let will_prompt = !args.yes && std::io::stdin().is_terminal();
    let mut effects = String::new();
    if will_prompt {
        // A failure is ignored here: the attempt below lists the bans again if it needs them.
        let list = async |connection: &Connection| list_bans(connection, node).await;
        let bans = session.at_coordinator(output, list).await.unwrap_or_default();
        if !args.has_chosen() && has_bans(&bans) {
            return Err(require_choice(node, &bans, &CommandLine::current()));
        }
        effects = describe_effects(args, &bans);
    }
    confirm(
        &format!("{effects}Evict {node}, with all that it has signed, until it is readmitted?"),
        args.yes,
    )?;
    let started = Instant::now();
    let evict = async |connection: &Connection| attempt(connection, args).await;
    match session.at_coordinator(output, evict).await? {
        Attempt::NeedsChoice(bans) => Err(require_choice(node, &bans, &CommandLine::current())),
        Attempt::Done(eviction) => report(args, *eviction, started.elapsed(), output),
    }
}

/// Evicts the node, unless the user must first choose what becomes of its bans.
async fn attempt(connection: &Connection, args: &EvictArgs) -> Result<Attempt, CallError> {
    let node = args.node.as_str();
    if args.keep_bans {
        let eviction = evict_keeping_bans(connection, args).await?;
        return Ok(Attempt::Done(Box::new(eviction)));
    }
    if !args.lift_bans {
        let bans = list_bans(connection, node).await?;
        if has_bans(&bans) {
            return Ok(Attempt::NeedsChoice(bans));
        }
    }
    let receipt = connection.evict(node, args.unknown).await?;
    Ok(Attempt::Done(Box::new(Eviction { receipt, kept: Ok(KeepBansResponse::default()) })))
}

/// Has the node's bans signed again, and evicts the node even if that fails. The coordinator signs and sends the bans at once,
/// so they are ahead of the eviction also while it still waits for a member to confirm them.
async fn evict_keeping_bans(connection: &Connection, args: &EvictArgs) -> Result<Eviction, CallError> {
    let node = args.node.as_str();
    let dry_run = false;
    let mut keeping = Box::pin(connection.keep_bans(node, dry_run));
    let evicting = Box::pin(connection.evict(node, args.unknown));
    let (kept, receipt) = match timeout(HEAD_START, &mut keeping).await {
        Ok(kept) => (kept, evicting.await),
        Err(_elapsed) => join(keeping, evicting).await,
    };
    Ok(Eviction { receipt: receipt?, kept })
}

/// The bans that would end with the eviction of `node`, and the members that would be banned with it.
async fn list_bans(connection: &Connection, node: &str) -> Result<KeepBansResponse, CallError> {
    let dry_run = true;
    let mut bans = connection.keep_bans(node, dry_run).await?;
    // The bans of an evicted coordinator have ended already, so evicting it again lifts none.
    if has_bans(&bans) && is_evicted(connection, node).await? {
        bans.evicted.clear();
        bans.reassigned.clear();
    }
    Ok(bans)
}

async fn is_evicted(connection: &Connection, node: &str) -> Result<bool, CallError> {
    let revocations = connection.list_revocations().await?.revocations;
    Ok(revocations.iter().any(|revocation| revocation.kind == "node" && revocation.name == node))
}

fn has_bans(bans: &KeepBansResponse) -> bool {
    !bans.evicted.is_empty() || !bans.reassigned.is_empty()
}

/// The stop that lists the `bans` of `node`. `--yes` is no answer: only the user can tell whether a thief has made them.
fn require_choice(node: &str, bans: &KeepBansResponse, typed: &CommandLine) -> Failure {
    let mut side_effects = SideEffects::default();
    if !bans.evicted.is_empty() {
        side_effects.add(format!("readmit {}, which {node} has evicted", bans.evicted.join(", ")));
    }
    if !bans.reassigned.is_empty() {
        let names = bans.reassigned.join(", ");
        side_effects.add(format!("readmit the former holders of {names}, which {node} has replaced"));
    }
    let choices = [
        ("keep these hosts banned", "--keep-bans"),
        ("readmit them, because an attacker has made these bans", "--lift-bans"),
    ];
    for (purpose, flag) in choices {
        let mut command = typed.clone();
        command.add_switch(flag);
        side_effects.offer(purpose, command.to_string());
    }
    side_effects.stop()
}

/// The lines before the prompt: who is banned with the node, and who stays banned or may return.
fn describe_effects(args: &EvictArgs, bans: &KeepBansResponse) -> String {
    let effect = if args.keep_bans { "This keeps its bans of" } else { "This readmits" };
    line("This also bans the members that it has vouched for:", &bans.banned_with, ".")
        + &line(effect, &bans.evicted, ".")
        + &line(&format!("{effect} the former holders of"), &bans.reassigned, ".")
}

/// Prints the result of the eviction.
fn report(args: &EvictArgs, eviction: Eviction, elapsed: Duration, output: &Output) -> Outcome {
    let node = args.node.as_str();
    let Eviction { receipt, kept } = eviction;
    let kept_bans = match &kept {
        Ok(bans) => [bans.evicted.as_slice(), bans.reassigned.as_slice()].concat(),
        Err(error) => {
            output.note(&format!("warning: the bans that {node} has made may not have been kept: {error}"));
            Vec::new()
        }
    };
    let others = OtherBans::of(receipt.ban_changes.clone());
    let has_lifted_bans = !others.readmitted.is_empty() || !others.former_holders.is_empty();
    let has_unwanted_effect = kept.is_err() || (has_lifted_bans && !args.lift_bans);
    let body = Evicted {
        node_id: node,
        already: receipt.already,
        nodes: receipt.nodes,
        enforced: receipt.enforced,
        connections_closed: receipt.connections_closed,
        missing: &receipt.missing,
        banned_with: &receipt.banned_with,
        may_hold_root: receipt.may_hold_root,
        kept_bans: &kept_bans,
        others,
        seconds: (elapsed.as_secs_f64() * 1000.0).round() / 1000.0,
    };
    output.changed(true).object("Eviction", &body, |_| {
        let mut text = describe_eviction(node, &receipt, elapsed)
            + &line("kept its bans of", &kept_bans, "")
            + &body.others.text();
        if has_unwanted_effect {
            let unknown = if args.unknown { " --unknown" } else { "" };
            text += &format!("to keep its bans, run `p2pctl cluster evict {node}{unknown} --keep-bans`\n");
        }
        text
    })?;
    Ok(if receipt.missing.is_empty() && !has_unwanted_effect { Exit::Success } else { Exit::Degraded })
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
            "also banned, because it vouched for them: {}; stop their nodes now, since one that has missed the eviction still accepts \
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
    fn the_stop_lists_the_bans_and_offers_both_choices() {
        let bans = KeepBansResponse {
            evicted: vec!["w1".into(), "w2".into()],
            reassigned: vec!["w3".into()],
            banned_with: Vec::new(),
        };
        let typed = CommandLine::new("cluster evict c2 --yes".split(' ').map(str::to_owned));
        assert_eq!(
            require_choice("c2", &bans, &typed).message,
            "nothing was changed, because this would also:\n  - readmit w1, w2, which c2 has evicted\n  \
             - readmit the former holders of w3, which c2 has replaced\n\
             To keep these hosts banned:\n  p2pctl cluster evict c2 --yes --keep-bans\n\
             To readmit them, because an attacker has made these bans:\n  p2pctl cluster evict c2 --yes --lift-bans"
        );
    }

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
             also banned, because it vouched for them: w4, w5; stop their nodes now, since one that has missed the eviction still accepts \
             the evicted host. Then move their certificates away and join them again (`join-token create --replace`)\n\
             if w3 has the key of the root, certificates that it issues are trusted until you run `p2pctl ca rotate`\n"
        );
    }
}
