//! `GET /cluster/events`: what this node has observed of members and active instances, oldest first.
//!
//! `?node=NODE_ID&limit=100` selects one member, and the newest events only. Both are optional.

use p2p_proto::v1::events_response::Event;
use p2p_transport::error::{Fault, Reason};
use p2p_types::NodeId;
use serde_json::{Value, json};

/// Maximum number of events in a response, and the default.
const LIMIT_MAX: usize = 1000;

/// The parameters of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Query {
    node: Option<NodeId>,
    limit: usize,
}

impl Query {
    /// Parses the query of a URL.
    ///
    /// # Errors
    ///
    /// [`Reason::InvalidArgument`], saying what is wrong. Unknown parameters are refused, too.
    pub(super) fn parse(query: &str) -> Result<Self, Fault> {
        let invalid = |message: String| Fault::new(Reason::InvalidArgument, message);
        let mut parsed = Self { node: None, limit: LIMIT_MAX };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "node" => {
                    let node = value.parse().map_err(|error| invalid(format!("node {value:?}: {error}")))?;
                    parsed.node = Some(node);
                }
                "limit" => {
                    let limit = value.parse().ok().filter(|limit| (1..=LIMIT_MAX).contains(limit));
                    parsed.limit = limit.ok_or_else(|| {
                        invalid(format!("limit {value:?}: write a number from 1 to {LIMIT_MAX}"))
                    })?;
                }
                _ => return Err(invalid(format!("unknown parameter {name:?}; use node or limit"))),
            }
        }
        Ok(parsed)
    }

    /// The newest of `events`, which are sorted from oldest to newest, in the same order.
    pub(super) fn list(&self, mut events: Vec<Event>) -> Value {
        if let Some(node) = &self.node {
            events.retain(|event| match event {
                Event::Evidence(evidence) => evidence.node_id == node.as_str(),
                Event::ActiveInstance(change) => change.node_id == node.as_str(),
                Event::Missed(_) => false,
            });
        }
        let newest = &events[events.len().saturating_sub(self.limit)..];
        json!({"schema": "p2pctl/v1", "kind": "EventList", "items": newest})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::{ActiveInstanceChange, Evidence};

    fn list_for(query: &str) -> Vec<String> {
        let event = |(node, kind): (&str, &str)| Evidence {
            node_id: node.to_owned(),
            kind: kind.to_owned(),
            ..Evidence::default()
        };
        let events = [("a", "joined"), ("b", "joined"), ("a", "refused"), ("a", "ran_out")].map(event);
        let list = Query::parse(query).expect("a query").list(events.map(Event::Evidence).into());
        let items = list["items"].as_array().expect("items").iter();
        items.map(|item| format!("{} {}", item["node_id"], item["kind"]).replace('"', "")).collect()
    }

    #[test]
    fn the_newest_are_listed_oldest_first() {
        assert_eq!(list_for("").len(), 4);
        assert_eq!(list_for("limit=2"), ["a refused", "a ran_out"]);
        assert_eq!(list_for("node=a&limit=2"), ["a refused", "a ran_out"]);
        assert_eq!(list_for("node=b"), ["b joined"]);
        assert_eq!(list_for("node=c"), [""; 0]);
    }

    #[test]
    fn a_change_of_the_active_instance_has_a_kind_and_no_state_of_a_member() {
        let change = ActiveInstanceChange { node_id: "a".to_owned(), ..ActiveInstanceChange::default() };
        let list = Query::parse("node=a").expect("a query").list(vec![Event::ActiveInstance(change)]);
        assert_eq!(list["items"][0]["kind"], "active_instance");
        assert_eq!(list["items"][0].get("to"), None);
    }

    #[test]
    fn an_invalid_query_is_refused() {
        for (query, expected) in
            [("limit=0", "1 to 1000"), ("node=%00", "node"), ("follow=1", "unknown parameter")]
        {
            let fault = Query::parse(query).expect_err(query);
            assert!(fault.reason == Reason::InvalidArgument && fault.message.contains(expected), "{fault}");
        }
    }
}
