//! `p2pctl cluster join-token create`

use crate::{
    error::{Exit, Outcome},
    output::Output,
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_proto::v1::{CreateJoinTokenRequest, JoinTokenInfo, MemberState, NodeInfo};
use p2p_types::{
    NodeId, Role,
    grant::Grant,
    unix::{relative, unix_now},
};
use serde::Serialize;
use std::time::Duration;

/// Creates a join token at a coordinator
///
/// Use it to add a host to the cluster without copying keys. On the new host, run `p2pctl join TOKEN`, or
/// start the node yourself with `p2p-node --join`. The command prints only the token to stdout.
///
/// Treat the token like a password, because anyone who has a valid token can join the cluster.
///
/// The coordinator requires --node, because the policy grants access by node name.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl cluster join-token create --node worker-3 --ttl 15m
  p2pctl cluster join-token create --node shop-1 --allow-service 'shop.*'
  p2pctl cluster join-token create --node 'web-*' --uses 1000 --ttl 30d
  p2pctl cluster join-token create --node worker-3 --replace
  p2pctl cluster join-token create --role coordinator --node c-2
  p2pctl cluster join-token create --node worker-1 | ssh host p2pctl join -")]
pub(crate) struct CreateArgs {
    /// Role of the joining nodes: worker or coordinator. A coordinator gets a CA of its own
    #[arg(long, value_name = "ROLE", default_value = "worker", value_parser = role)]
    role: Role,
    /// Name of the only node that may join with the token, or a pattern such as 'web-*'. A pattern makes
    /// the hosts ephemeral unless they set `ephemeral: false`. When an ephemeral host stops, no alert fires,
    /// and a new host may reuse its name
    #[arg(long, value_name = "NAME", value_parser = name_or_pattern)]
    node: Option<String>,
    /// Service that the nodes may provide, such as shop.Orders or 'shop.*'. By default, all services except
    /// p2p.* and grpc.*
    #[arg(long = "allow-service", value_name = "GLOB")]
    allow_services: Vec<String>,
    /// Lifetime of the token, such as 15m, 1h or 7d
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = ttl)]
    ttl: Duration,
    /// Number of nodes that may join with the token
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// Let the new host take the name of a node that still has a valid certificate. If that node is a worker,
    /// the old certificate becomes invalid
    #[arg(long)]
    replace: bool,
}

/// The structured output.
#[derive(Serialize)]
struct Created<'a> {
    token: &'a str,
    #[serde(flatten)]
    info: &'a JoinTokenInfo,
}

fn role(text: &str) -> Result<Role, String> {
    let role: Option<Role> = text.parse().ok().filter(|role: &Role| role.is_node());
    role.ok_or_else(|| "expected worker or coordinator".to_owned())
}

/// Accepts a node name in which `*` may stand for any part.
fn name_or_pattern(text: &str) -> Result<String, String> {
    text.replace('*', "x").parse::<NodeId>().map(|_| text.to_owned()).map_err(|error| error.to_string())
}

fn ttl(text: &str) -> Result<Duration, String> {
    let ttl = p2p_config::parse_duration(text).map_err(|error| error.to_string())?;
    if ttl < Duration::from_secs(1) {
        Err("expected a duration of at least 1s, as in 1h".to_owned())
    } else {
        Ok(ttl)
    }
}

/// Runs the verb.
pub(crate) async fn run(args: &CreateArgs, session: &Session<'_>, output: &Output) -> Outcome {
    Grant::parse(&args.allow_services).map_err(|error| crate::error::Failure::usage(error.to_string()))?;
    output.prepare_for_secret()?;
    let request = CreateJoinTokenRequest {
        role: args.role.to_string(),
        node_id: args.node.clone().unwrap_or_default(),
        allow_services: args.allow_services.clone(),
        ttl_seconds: args.ttl.as_secs(),
        uses: args.uses,
        replace: args.replace,
    };
    let create = async |connection: &Connection| {
        let created = connection.create_join_token(request.clone()).await?;
        // The list of nodes is needed only for a hint, so an error is ignored.
        let nodes = if args.node.is_some() { connection.list_nodes().await.ok() } else { None };
        Ok((created, nodes.unwrap_or_default()))
    };
    let (created, nodes) = session.at_coordinator(output, create).await?;
    let info = created.info.unwrap_or_default();
    let holder = nodes.iter().find(|node| node.node_id == info.node_id);
    let advice = holder.and_then(|holder| advice_for_taken_name(holder, args.role, args.replace, unix_now()));
    output.note(&hint(&info, advice.is_some(), unix_now()));
    if let Some(advice) = advice {
        output.note(&advice);
    }
    let body = Created { token: &created.token, info: &info };
    output.changed(true).object("JoinToken", &body, |_| format!("{}\n", created.token))?;
    Ok(Exit::Success)
}

/// Describes whom the token admits, and how to use and revoke it.
fn hint(info: &JoinTokenInfo, name_is_taken: bool, now: i64) -> String {
    let admitted = match (info.node_id.as_str(), info.uses) {
        ("", 1) => "one node".to_owned(),
        ("", uses) => format!("{uses} nodes"),
        (pattern, 1) if pattern.contains('*') => format!("one node named {pattern}"),
        (pattern, uses) if pattern.contains('*') => format!("{uses} nodes named {pattern}"),
        (node, _) => format!("node {node}"),
    };
    let purpose = if name_is_taken {
        format!("the token is for {admitted}")
    } else {
        format!("{admitted} can join with it")
    };
    format!(
        "{purpose} as {}; it expires {}. On the new host, run as root: p2pctl join TOKEN\n\
         Without root, or for another node on this host: p2p-node --config FILE --join TOKEN (`p2pctl config init` creates FILE)\n\
         It is a secret. To revoke it: p2pctl cluster join-token revoke {}",
        info.role,
        relative(info.expires_at.as_ref(), now),
        info.id
    )
}

/// Advice for a token that is bound to the name of the existing member `node`; `None` if no advice applies.
fn advice_for_taken_name(node: &NodeInfo, role: Role, replace: bool, now: i64) -> Option<String> {
    let id = &node.node_id;
    let state = node.state().as_str();
    let is_running = matches!(node.state(), MemberState::Alive | MemberState::Suspect);
    let has_valid_certificate = node.cert_expires_at.as_ref().is_some_and(|end| end.seconds >= now);
    let is_coordinator = node.role == Role::Coordinator.as_str();
    if role == Role::Worker && is_coordinator {
        return Some(format!(
            "{id} is a coordinator's name, so this token will be refused. A worker needs another name; to replace the \
             coordinator, follow \"Disaster recovery\" in docs/backup.md"
        ));
    }
    if node.evicted && (!replace || role == Role::Coordinator) {
        return Some(format!(
            "{id} is evicted, so this token will be refused. A worker needs a token with --replace, and a coordinator another name"
        ));
    }
    if is_running && replace {
        return Some(format!(
            "{id} is {state}: stop that node before another host joins. Otherwise, a worker is cut off, and a coordinator takes \
             the name back"
        ));
    }
    if is_running && is_coordinator {
        return Some(format!(
            "{id} is {state}, so no other host can join with that name. To replace that coordinator, follow \
             \"Disaster recovery\" in docs/backup.md"
        ));
    }
    if is_running {
        return Some(format!(
            "{id} is {state}, so no other host can join with that name. To hand it over, stop that node, and create the token \
             with --replace"
        ));
    }
    if has_valid_certificate && !replace {
        return Some(format!(
            "{id} is {state}, but its certificate is still valid: unless it is a worker that you have forgotten (`cluster forget`), \
             another host can take the name only with a token created with --replace"
        ));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::Timestamp;

    #[test]
    fn a_role_is_one_that_nodes_have() {
        assert_eq!(role("coordinator"), Ok(Role::Coordinator));
        for wrong in ["wrker", "admin", ""] {
            assert!(role(wrong).is_err_and(|error| error.contains("worker or coordinator")), "{wrong}");
        }
    }

    #[test]
    fn the_hint_says_who_may_join_until_when() {
        let expires_at = Some(Timestamp { seconds: 3_700, nanos: 0 });
        let info = JoinTokenInfo {
            id: "ab".into(),
            role: "worker".into(),
            uses: 1,
            expires_at,
            ..Default::default()
        };
        assert_eq!(
            hint(&info, false, 100),
            "one node can join with it as worker; it expires in 1h. On the new host, run as root: p2pctl join TOKEN\n\
             Without root, or for another node on this host: p2p-node --config FILE --join TOKEN (`p2pctl config init` creates FILE)\n\
             It is a secret. To revoke it: p2pctl cluster join-token revoke ab"
        );
        let bound = JoinTokenInfo { node_id: "w-3".into(), ..info.clone() };
        assert!(hint(&bound, false, 100).starts_with("node w-3 can join"));
        assert!(hint(&bound, true, 100).starts_with("the token is for node w-3 as worker;"));
        assert!(hint(&JoinTokenInfo { uses: 7, ..info }, false, 100).starts_with("7 nodes can join"));
    }

    #[test]
    fn a_token_for_a_taken_name_comes_with_advice() {
        let node = |state: MemberState| NodeInfo {
            node_id: "w-3".into(),
            state: state.into(),
            cert_expires_at: Some(Timestamp { seconds: 100, nanos: 0 }),
            ..NodeInfo::default()
        };
        let advice = |state, replace, now| {
            advice_for_taken_name(&node(state), Role::Worker, replace, now).unwrap_or_default()
        };
        assert!(
            advice(MemberState::Alive, false, 0)
                .ends_with("stop that node, and create the token with --replace")
        );
        assert!(advice(MemberState::Alive, true, 0).contains("stop that node before another host joins"));
        assert!(advice(MemberState::Down, false, 0).starts_with("w-3 is down, but its certificate"));
        assert_eq!(advice(MemberState::Down, true, 0), "");
        let evicted = NodeInfo { evicted: true, ..node(MemberState::Down) };
        assert!(
            advice_for_taken_name(&evicted, Role::Worker, false, 0).unwrap().starts_with("w-3 is evicted")
        );
        assert!(
            advice_for_taken_name(&evicted, Role::Coordinator, true, 0)
                .unwrap()
                .starts_with("w-3 is evicted")
        );
        assert_eq!(advice_for_taken_name(&evicted, Role::Worker, true, 0), None);
        assert_eq!(advice(MemberState::Down, false, 101), "");
        let coordinator = NodeInfo { role: "coordinator".into(), ..node(MemberState::Down) };
        for replace in [false, true] {
            assert!(
                advice_for_taken_name(&coordinator, Role::Worker, replace, 0)
                    .unwrap()
                    .contains("will be refused")
            );
        }
        assert_eq!(advice_for_taken_name(&coordinator, Role::Coordinator, true, 0), None);
        let running = NodeInfo { role: "coordinator".into(), ..node(MemberState::Alive) };
        assert!(
            advice_for_taken_name(&running, Role::Coordinator, false, 0)
                .unwrap()
                .contains("Disaster recovery")
        );
    }
}
