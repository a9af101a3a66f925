//! `p2pctl cluster why`

use super::evidence::{change, time};
use crate::{
    error::{Exit, Outcome},
    output::{Output, printable, table::Table},
    session::Session,
};
use clap::Args;
use p2p_proto::v1::{Evidence, MemberState, WhyResponse};
use p2p_types::unix::{relative, unix_now};

/// Explains why the connected node considers a member alive, suspect, down or left
///
/// Use it to find out why a member is suspect or down. The output lists the evidence, such as a refused
/// connection, a timeout or a report from another node. For a failed probe, the output includes the members
/// that were asked to repeat the probe. You also see how a member recovered.
///
/// A node keeps the last 16 pieces of evidence for each member. Each node collects evidence separately, so
/// use --endpoint to ask another node. If the latest evidence came from another node, p2pctl prints the
/// command that asks that node.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl cluster why worker-3
  p2pctl cluster why worker-3 -o json | jq -r '.evidence[-1].reason'")]
pub(crate) struct WhyArgs {
    /// Id of the node, as shown by `cluster nodes`
    #[arg(value_name = "NODE")]
    node: p2p_types::NodeId,
}

/// Runs the verb.
pub(crate) async fn run(args: &WhyArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    let explanation = session.lookup("p2pctl cluster nodes", connection.why(args.node.as_str())).await?;
    output.object("Why", &explanation, |output| text(&explanation, output, unix_now()))?;
    // A caller who may run this command need not be allowed to list nodes, so a failure only omits the note.
    if let Some(reporter) = reporter_of(&explanation)
        && let Ok(nodes) = session.response(connection.list_nodes()).await
        && let Some(node) = nodes.iter().find(|node| node.node_id == reporter)
        && let (MemberState::Alive, Some(address)) = (node.state(), node.addresses.first())
    {
        let command = format!("p2pctl --endpoint {address} cluster why {}", args.node);
        output.note(&format!("{reporter} reported it. To see what it knows: {command}"));
    }
    Ok(Exit::Success)
}

/// The node that reported the member as suspect or down, unless the connected node has found evidence of its own since.
fn reporter_of(explanation: &WhyResponse) -> Option<&str> {
    let is_suspect_or_down =
        |evidence: &&Evidence| matches!(evidence.to(), MemberState::Suspect | MemberState::Down);
    // "ran_out" means only that a suspicion was not refuted in time, so the evidence before it decides.
    let latest = explanation
        .evidence
        .iter()
        .rev()
        .take_while(is_suspect_or_down)
        .find(|evidence| evidence.kind != "ran_out")?;
    // A "rumour" is the report of another node, which `by` names.
    if latest.kind == "rumour" { Some(latest.by.as_str()) } else { None }
}

fn text(explanation: &WhyResponse, output: &Output, now: i64) -> String {
    let state = if explanation.evicted { "evicted" } else { explanation.state().as_str() };
    let since = explanation.since.as_ref().map(ToString::to_string).unwrap_or_default();
    let ago = relative(explanation.since.as_ref(), now);
    let summary = format!(
        "{}: {state} since {since} ({ago}), according to {}\n",
        explanation.node_id, explanation.seen_by
    );
    let reachability = match (explanation.via.join(", ").as_str(), explanation.outbound_only) {
        ("", false) => String::new(),
        ("", true) if !explanation.local_address.is_empty() => {
            format!("It is outbound-only, and reached directly at {}.\n", explanation.local_address)
        }
        ("", true) => "It is outbound-only, and connected to no relay.\n".to_owned(),
        (via, true) => format!("It is outbound-only, and reached via {via}.\n"),
        (via, false) => format!("There is no direct connection to it; it is reached via {via}.\n"),
    };
    let summary = printable(&(summary + &reachability));
    if explanation.evidence.is_empty() {
        let reason = if explanation.node_id == explanation.seen_by {
            "This is the answering node itself; ask another node about it."
        } else {
            "There is no evidence about it."
        };
        return format!("{summary}{reason}\n");
    }
    let mut table = Table::new(&["TIME", "AGO", "STATE", "WHY"]).with_optional_columns(&["TIME"]);
    for evidence in &explanation.evidence {
        table.row(vec![
            time(evidence).into(),
            relative(evidence.at.as_ref(), now).into(),
            change(evidence),
            evidence.reason.as_str().into(),
        ]);
    }
    format!("{summary}\n{}", output.render(&table))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;
    use p2p_proto::Timestamp;

    fn at(seconds: i64) -> Option<Timestamp> {
        Some(Timestamp { seconds, nanos: 250_000_000 })
    }

    #[test]
    fn the_state_and_its_evidence_read_as_sentences() {
        let evidence = |seconds, from: MemberState, to: MemberState, reason: &str| Evidence {
            at: at(seconds),
            node_id: "worker-3".into(),
            from: from.into(),
            to: to.into(),
            reason: reason.into(),
            ..Evidence::default()
        };
        let explanation = WhyResponse {
            node_id: "worker-3".into(),
            state: MemberState::Down.into(),
            since: at(1_004),
            seen_by: "coordinator-1".into(),
            evidence: vec![
                evidence(900, MemberState::Unspecified, MemberState::Alive, "first reported by worker-1"),
                evidence(1_001, MemberState::Alive, MemberState::Suspect, "reported by worker-1"),
                evidence(1_002, MemberState::Suspect, MemberState::Suspect, "no answer"),
                evidence(1_004, MemberState::Suspect, MemberState::Down, "it did not refute"),
            ],
            ..WhyResponse::default()
        };
        let output = Output::new(Format::Table);
        assert_eq!(
            text(&explanation, &output, 1_010),
            "\
worker-3: down since 1970-01-01T00:16:44.250Z (6s ago), according to coordinator-1

TIME                      AGO     STATE             WHY
1970-01-01T00:15:00.250Z  1m ago  new -> alive      first reported by worker-1
1970-01-01T00:16:41.250Z  9s ago  alive -> suspect  reported by worker-1
1970-01-01T00:16:42.250Z  8s ago  suspect           no answer
1970-01-01T00:16:44.250Z  6s ago  suspect -> down   it did not refute
"
        );
    }

    #[test]
    fn who_only_knows_a_suspicion_by_hearsay_names_the_witness() {
        let evidence = |to: MemberState, kind: &str, by: &str| Evidence {
            to: to.into(),
            kind: kind.into(),
            by: by.into(),
            ..Evidence::default()
        };
        let suspected = |kind, by| evidence(MemberState::Suspect, kind, by);
        let ran_out = evidence(MemberState::Down, "ran_out", "");
        let joined = evidence(MemberState::Alive, "joined", "w9");
        for (heard, named) in [
            (vec![joined.clone(), suspected("rumour", "w1")], Some("w1")),
            (vec![suspected("rumour", "w1"), ran_out.clone()], Some("w1")),
            (vec![suspected("rumour", "w1"), suspected("probe_failed", ""), ran_out], None),
            (vec![suspected("rumour", "w1"), evidence(MemberState::Alive, "refuted", "w3")], None),
            (vec![joined], None),
            (vec![], None),
        ] {
            let explanation = WhyResponse { evidence: heard, ..WhyResponse::default() };
            assert_eq!(reporter_of(&explanation), named, "{explanation:?}");
        }
    }

    #[test]
    fn a_node_refers_to_other_nodes_for_its_own_state() {
        let explanation = WhyResponse {
            node_id: "w1".into(),
            seen_by: "w1".into(),
            state: MemberState::Alive.into(),
            since: at(5),
            ..WhyResponse::default()
        };
        assert_eq!(
            text(&explanation, &Output::new(Format::Table), 5),
            "w1: alive since 1970-01-01T00:00:05.250Z (0s ago), according to w1\n\
             This is the answering node itself; ask another node about it.\n"
        );
    }
}
