//! `GET /cluster/nodes`: the members, filtered and in pages.
//!
//! `?state=alive,suspect&role=worker&limit=100&after=NODE_ID`: all optional. Every page but the last has `next`, the value
//! of `after` for the next one.

use p2p_proto::v1::{MemberState, NodeInfo};
use p2p_transport::error::{Fault, Reason};
use p2p_types::Role;
use serde_json::{Value, json};

/// Maximum number of members on a page, and the default.
const PAGE_MAX: usize = 1000;
const STATES: [MemberState; 4] =
    [MemberState::Alive, MemberState::Suspect, MemberState::Down, MemberState::Left];

/// The parameters of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Query {
    states: Vec<MemberState>,
    roles: Vec<Role>,
    limit: usize,
    after: Option<String>,
}

impl Query {
    /// Parses the query of a URL.
    ///
    /// # Errors
    ///
    /// [`Reason::InvalidArgument`], saying what is wrong. Unknown parameters are refused, too: an ignored filter would
    /// return more than was requested.
    pub(super) fn parse(query: &str) -> Result<Self, Fault> {
        let mut parsed = Self { states: Vec::new(), roles: Vec::new(), limit: PAGE_MAX, after: None };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "state" => parsed.states = value.split(',').map(parse_state).collect::<Result<_, _>>()?,
                "role" => parsed.roles = value.split(',').map(parse_role).collect::<Result<_, _>>()?,
                "limit" => parsed.limit = parse_limit(&value)?,
                "after" => parsed.after = Some(value.into_owned()),
                _ => {
                    return Err(invalid(format!(
                        "unknown parameter {name:?}; use state, role, limit or after"
                    )));
                }
            }
        }
        Ok(parsed)
    }

    /// Whether `node` passes the filters, and comes after the previous page.
    fn selects(&self, node: &NodeInfo) -> bool {
        let has_state = self.states.is_empty() || self.states.contains(&node.state());
        let has_role = self.roles.is_empty() || self.roles.iter().any(|role| role.to_string() == node.role);
        let is_later = self.after.as_ref().is_none_or(|after| node.node_id > *after);
        has_state && has_role && is_later
    }

    /// One page of `nodes`, which are sorted by id.
    pub(super) fn page(&self, nodes: Vec<NodeInfo>) -> Value {
        let mut selected = nodes.into_iter().filter(|node| self.selects(node));
        let items: Vec<NodeInfo> = selected.by_ref().take(self.limit).collect();
        let has_more = selected.next().is_some();
        let mut list = json!({"schema": "p2pctl/v1", "kind": "NodeList", "items": items});
        if has_more && let Some(last) = items.last() {
            list["next"] = json!(last.node_id);
        }
        list
    }
}

fn parse_state(text: &str) -> Result<MemberState, Fault> {
    let state = STATES.into_iter().find(|state| state.as_str() == text.trim());
    state.ok_or_else(|| invalid(format!("state {text:?}: write alive, suspect, down or left")))
}

fn parse_role(text: &str) -> Result<Role, Fault> {
    match text.trim().parse::<Role>() {
        Ok(role) if role.is_node() => Ok(role),
        Ok(_) | Err(_) => Err(invalid(format!("role {text:?}: write coordinator or worker"))),
    }
}

fn parse_limit(text: &str) -> Result<usize, Fault> {
    match text.parse() {
        Ok(limit @ 1..=PAGE_MAX) => Ok(limit),
        Ok(_) | Err(_) => Err(invalid(format!("limit {text:?}: write a number from 1 to {PAGE_MAX}"))),
    }
}

fn invalid(message: String) -> Fault {
    Fault::new(Reason::InvalidArgument, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes() -> Vec<NodeInfo> {
        let node = |id: &str, role: &str, state: MemberState| NodeInfo {
            node_id: id.to_owned(),
            role: role.to_owned(),
            state: state.into(),
            ..NodeInfo::default()
        };
        vec![
            node("a", "coordinator", MemberState::Alive),
            node("b", "worker", MemberState::Down),
            node("c", "worker", MemberState::Alive),
            node("d", "worker", MemberState::Suspect),
        ]
    }

    fn page_for(query: &str) -> (Vec<String>, Option<String>) {
        let page = Query::parse(query).expect("a query").page(nodes());
        let items = page["items"].as_array().expect("items").iter();
        let ids = items.filter_map(|item| item["node_id"].as_str()).map(str::to_owned).collect();
        (ids, page["next"].as_str().map(str::to_owned))
    }

    #[test]
    fn members_are_filtered_by_role_and_state() {
        assert_eq!(page_for("").0, ["a", "b", "c", "d"]);
        assert_eq!(page_for("role=worker&state=alive").0, ["c"]);
        assert_eq!(page_for("state=alive%2Csuspect").0, ["a", "c", "d"]);
        assert_eq!(page_for("state=left").0, Vec::<String>::new());
    }

    #[test]
    fn pages_follow_each_other_without_gap_or_overlap() {
        let (mut listed, mut after) = (Vec::new(), None::<String>);
        loop {
            let query = after.as_ref().map_or("limit=2".to_owned(), |after| format!("limit=2&after={after}"));
            let (page, next) = page_for(&query);
            listed.extend(page);
            after = next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(listed, ["a", "b", "c", "d"]);
        assert_eq!(page_for("limit=4").1, None, "the last page says so");
        assert_eq!(page_for("role=worker&limit=3").1, None, "and what is filtered out does not make another");
    }

    #[test]
    fn an_invalid_query_is_refused() {
        for (query, expected) in [
            ("state=well", "alive, suspect, down or left"),
            ("role=admin", "coordinator or worker"),
            ("limit=0", "1 to 1000"),
            ("limit=1001", "1 to 1000"),
            ("stat=alive", "unknown parameter"),
        ] {
            let fault = Query::parse(query).expect_err(query);
            assert!(fault.reason == Reason::InvalidArgument && fault.message.contains(expected), "{fault}");
        }
    }
}
