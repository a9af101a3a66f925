//! The entry that says which nodes may provide a service.
//!
//! Without an entry in `providers`, any node could register the service and take its calls. Only the first entry that covers a
//! service applies.

use super::{Draft, strings, workload::globs_not_covered};
use anyhow::Result;
use p2p_config::policy::{parse, providers};
use p2p_policy::NameGlob;
use p2p_types::ServiceName;
use serde_yaml::Value;

impl Draft {
    /// The services and packages that the edits have newly named, and that still need an entry.
    pub fn required_providers(&self) -> Result<Vec<ServiceName>> {
        Ok(providers::required(&self.policy, &parse(&self.original)?.policy))
    }

    /// Lets `nodes` provide `service`, which may be a package or `*`, beside the nodes that its entry lists. Nothing changes for
    /// other services: if the entry also covers other services, `service` gets a separate entry before that entry.
    pub fn provide(&mut self, service: &str, nodes: &[NameGlob]) -> Result<()> {
        let mut entries = self.get("providers")?.as_sequence().cloned().unwrap_or_default();
        let Some(entry) = self.policy.providers_of(service) else {
            entries.push(new_entry(service, nodes));
            return self.set("providers", entries.into());
        };
        let index =
            self.policy.providers.entries().iter().take_while(|other| !std::ptr::eq(*other, entry)).count();
        let mut other_services = entries[index]["services"].as_sequence().cloned().unwrap_or_default();
        other_services.retain(|name| name.as_str() != Some(service));

        let mut allowed_nodes = entry.nodes.clone();
        // A user who names providers does not want the new entry to inherit `*` from a wider entry.
        if !other_services.is_empty() {
            allowed_nodes.retain(|glob| glob.to_string() != "*");
        }
        let missing: Vec<NameGlob> = globs_not_covered(nodes, &allowed_nodes).into_iter().cloned().collect();
        allowed_nodes.extend(missing);
        if allowed_nodes == entry.nodes {
            return Ok(());
        }
        if other_services.is_empty() {
            entries[index]["nodes"] = strings(allowed_nodes);
            return self.set("providers", entries.into());
        }
        // Two steps, so that comments stay with their entries.
        entries[index]["services"] = other_services.into();
        self.set("providers", entries.clone().into())?;
        entries.insert(index, new_entry(service, &allowed_nodes));
        self.set("providers", entries.into())
    }
}

fn new_entry(service: &str, nodes: &[NameGlob]) -> Value {
    let mut entry = Value::Null;
    entry["services"] = strings([service]);
    entry["nodes"] = strings(nodes);
    entry
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::comma_separated;

    #[test]
    fn only_the_named_service_gains_the_nodes() {
        for (services, nodes, of_orders, of_users) in [
            ("api", "web-1", "db-2", None),
            ("db.orders", "db-1", "db-1, db-2", None),
            ("db.orders", "db-*", "db-*", None),
            ("db.*", "db-1", "db-1, db-2", Some("db-1")),
            ("db.orders, db.users", "db-1", "db-1, db-2", Some("db-1")),
            ("'*'", "'*'", "db-2", Some("*")),
        ] {
            let text = format!("providers:\n  - {{services: [{services}], nodes: [{nodes}]}} # kept\n");
            let provide = |text: &str| {
                let mut draft = Draft::new(text).unwrap();
                draft.provide("db.orders", &["db-2".parse().unwrap()]).unwrap();
                draft.finish().unwrap()
            };
            let edited = provide(&text);
            let document = parse(&edited).unwrap();
            let nodes_of =
                |service| document.policy.providers_of(service).map(|entry| comma_separated(&entry.nodes));
            assert_eq!(nodes_of("db.orders").as_deref(), Some(of_orders), "{edited}");
            assert_eq!(nodes_of("db.users").as_deref(), of_users, "{edited}");
            assert!(edited.contains("# kept") && document.warnings(None).is_empty(), "{edited}");
            assert_eq!(provide(&edited), edited);
        }
    }
}
