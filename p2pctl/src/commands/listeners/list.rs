//! `p2pctl listeners list`

use crate::{
    error::{Exit, Outcome},
    output::{Detail, Output, printable, table::Table},
    session::Session,
};
use clap::Args;
use p2p_proto::v1::ListenerInfo;
use p2p_types::unix::{relative, unix_now};

/// The most providers that a row names, unless the table is wide.
const PROVIDERS_LISTED_MAX: usize = 3;
/// The position of the wide table's further column: before the last one, whose text may be long.
const VIRTUAL_IP_COLUMN: usize = 7;

/// Lists the listeners of the connected node, with providers, connections and refusals
///
/// Use it when a client cannot connect. A refused TCP client sees only a connection reset, and this command
/// shows the reason.
///
/// The column LISTEN shows what clients connect to. A name without a port works on any port, and `-o wide`
/// shows its virtual IP.
///
/// The column REFUSED counts the connections and requests that a listener has refused since it was opened.
/// The column SOURCE shows whether a listener comes from the cluster's policy or from the node's own
/// configuration.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl listeners list
  p2pctl listeners list -o json | jq '.items[].last_refusal'")]
pub(crate) struct ListArgs {}

/// Runs the verb.
pub(super) async fn run(session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    let stats = session.response(connection.node_stats()).await?;
    output.list("ListenerList", &stats.listeners, |detail| {
        let is_wide = matches!(detail, Detail::Wide);
        let mut header = vec![
            "LISTEN",
            "SERVICE",
            "PROTOCOL",
            "PROVIDERS",
            "CONNECTIONS",
            "SOURCE",
            "REFUSED",
            "LAST REFUSAL",
        ];
        if is_wide {
            header.insert(VIRTUAL_IP_COLUMN, "VIRTUAL IP");
        }
        let mut table = Table::new(&header);
        let providers_max = if is_wide { usize::MAX } else { PROVIDERS_LISTED_MAX };
        for listener in &stats.listeners {
            let mut cells = Vec::from(row(listener, providers_max));
            if is_wide {
                cells.insert(VIRTUAL_IP_COLUMN, listener.virtual_ip.clone());
            }
            table.row(cells.iter().map(|text| printable(text).into()).collect());
        }
        table
    })?;
    for listener in stats.listeners.iter().filter(|listener| listener.lacks_address) {
        let listen = printable(&listener.listen);
        output.note(&format!("warning: no interface has the address of {listen}, so no client can reach it"));
    }
    for note in stats.listeners.iter().filter_map(problem_note) {
        output.note(&printable(&note));
    }
    if stats.listeners.is_empty() {
        output.note("This node has no listeners. Add one with `p2pctl policy allow --by-name` or `p2pctl listeners add`.");
    }
    Ok(Exit::Success)
}

/// Why `listener` is not open, or else why its name does not work.
fn problem_note(listener: &ListenerInfo) -> Option<String> {
    let ListenerInfo { name, listen, problem, name_problem, .. } = listener;
    if !problem.is_empty() {
        let label = match listen.rsplit_once(':') {
            Some((_, port)) if !name.is_empty() => format!("{name}:{port}"),
            Some(_) | None => listen.clone(),
        };
        return Some(format!("warning: {label} is not open: {problem}"));
    }
    if name_problem.is_empty() {
        return None;
    }
    let prefix = if listener.is_address_only { "" } else { "warning: " };
    Some(format!("{prefix}{name} does not work, so connect to {listen}: {name_problem}"))
}

/// What clients connect to: the listener's name if that works on any port, its name and port if the name resolves, or else its
/// address.
fn authority(listener: &ListenerInfo) -> String {
    if !listener.virtual_ip.is_empty() {
        return listener.name.clone();
    }
    let has_name = !listener.name.is_empty() && listener.name_problem.is_empty();
    match listener.listen.rsplit_once(':') {
        Some((_, port)) if has_name => format!("{}:{port}", listener.name),
        Some(_) | None => listener.listen.clone(),
    }
}

fn row(listener: &ListenerInfo, providers_max: usize) -> [String; 8] {
    let service = if listener.service.is_empty() { "*" } else { &listener.service };
    let dot = if listener.namespace.is_empty() { "" } else { "." };
    let named = &listener.providers[..listener.providers.len().min(providers_max)];
    let providers = match listener.provider_count.saturating_sub(named.len() as u64) {
        0 => named.join(","),
        more => format!("{} and {more} more", named.join(",")),
    };
    let refusal = listener.last_refusal.as_ref();
    [
        authority(listener),
        format!("{}{dot}{service}", listener.namespace),
        listener.protocol.clone(),
        providers,
        match (listener.open, listener.lacks_address) {
            (false, _) => "not open".to_owned(),
            (true, true) => "no address".to_owned(),
            (true, false) => listener.connections.to_string(),
        },
        if listener.from_policy { "policy" } else { "node" }.to_owned(),
        listener.refusals.to_string(),
        refusal
            .map(|refusal| format!("{}: {}", relative(refusal.time.as_ref(), unix_now()), refusal.reason))
            .unwrap_or_default(),
    ]
}
