//! `p2pctl token rules`

use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, printable, table::Table},
    session::Session,
};
use clap::Args;
use p2p_config::GivenBy;
use p2p_proto::v1::{GetConfigResponse, Setting};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Lists the token exchange rules that the connected coordinator enforces, with their files
///
/// Use it to see which CI jobs can get an access token, for example after you remove a rule. The list includes
/// the rules of drop-in files. The first rule that matches an ID token decides.
///
/// Each coordinator has its own rules, so run the command for each of them. You must connect as an admin.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl token rules
  p2pctl token rules -o json | jq -r '.items[].file'")]
pub(crate) struct RulesArgs {}

/// A rule of `token_exchange`.
#[derive(Debug, Deserialize, Serialize)]
struct Rule {
    /// The rule's file. If the setting comes from no file, its source in parentheses.
    #[serde(skip_deserializing)]
    file: String,
    subject: String,
    issuer: String,
    audience: String,
    claims: BTreeMap<String, String>,
    #[serde(flatten)]
    other_fields: serde_json::Map<String, serde_json::Value>,
}

/// Runs the verb.
pub(super) async fn run(session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    let config = session.response(connection.config()).await?;
    let rules = rules_of(&config)?;
    output.list("ExchangeRuleList", &rules, |_| table(&rules))?;
    let node = printable(setting(&config, "node_id")?.value.trim_matches('"'));
    if setting(&config, "coordinator_mode")?.value == "true" {
        output.note(&format!("These are the rules of {node}. Any other coordinator has its own."));
    } else {
        output.note(&format!(
            "{node} is a worker, and exchanges no tokens. Select a coordinator with --endpoint."
        ));
    }
    Ok(Exit::Success)
}

fn setting<'a>(config: &'a GetConfigResponse, key: &str) -> Result<&'a Setting, Failure> {
    let setting = config.settings.iter().find(|setting| setting.key == key);
    setting.ok_or_else(|| Failure::other(format!("the node has not sent its setting {key}")))
}

fn rules_of(config: &GetConfigResponse) -> Result<Vec<Rule>, Failure> {
    let setting = setting(config, "token_exchange")?;
    let mut rules: Vec<Rule> = serde_json::from_str(&setting.value)
        .map_err(|error| Failure::other(format!("the node's rules cannot be read: {error}")))?;
    let main_source = if setting.given_by == GivenBy::File.as_str() {
        config.file.clone()
    } else {
        format!("({})", setting.given_by)
    };
    for (index, rule) in (0..).zip(&mut rules) {
        rule.file = setting.drop_ins.get(&index).unwrap_or(&main_source).clone();
    }
    Ok(rules)
}

fn table(rules: &[Rule]) -> Table {
    let mut table = Table::new(&["SUBJECT", "FILE", "ISSUER", "AUDIENCE", "CLAIMS"]);
    for rule in rules {
        let claims: Vec<String> = rule.claims.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let cells = [&rule.subject, &rule.file, &rule.issuer, &rule.audience, &claims.join(" ")];
        table.row(cells.iter().map(|text| printable(text).into()).collect());
    }
    table
}
