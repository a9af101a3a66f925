//! `p2pctl rpc explain`

use crate::{
    error::{Exit, Outcome},
    output::{Output, printable, table::Table},
    session::Session,
};
use clap::Args;
use p2p_policy::Allow;
use p2p_proto::v1::ExplainRequest;
use p2p_types::MethodPath;

/// Shows whether a call would be allowed, and where the call would go
///
/// Use it when a call is denied or reaches the wrong instance. The output shows the access rule that decides,
/// the route, and why each instance would or would not be chosen. p2pctl also checks with the providers.
///
/// The connected node is treated as the entry node of the call. If --as specifies a workload that does not
/// run on that node, one of the workload's nodes is used instead.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl rpc explain shop.Stock/Get
  p2pctl rpc explain shop.Stock/Get --as workload:orders")]
pub(crate) struct ExplainArgs {
    /// Method to explain, such as shop.Stock/Get
    method: MethodPath,
    /// Explain the call for another caller: workload:NAME, admin, node, anonymous, a SPIFFE ID, uid:N, or a
    /// token's subject
    #[arg(long = "as", value_name = "PRINCIPAL")]
    principal: Option<Allow>,
}

/// Runs the verb.
pub(crate) async fn run(args: &ExplainArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let principal = args.principal.as_ref().map(ToString::to_string).unwrap_or_default();
    let connection = session.connect().await?;
    let explanation = session
        .response(connection.explain(ExplainRequest { method: args.method.to_string(), principal }))
        .await?;
    output.object("Explanation", &explanation, |output| {
        let mut table = Table::new(&["NODE", "INSTANCE", "CHOSEN", "WHY"]);
        for endpoint in &explanation.endpoints {
            let instance = if endpoint.instance.is_empty() { "-" } else { &endpoint.instance };
            let cells = [
                endpoint.node_id.as_str(),
                instance,
                if endpoint.chosen { "yes" } else { "no" },
                &endpoint.reason,
            ];
            table.row(cells.map(|text| text.to_owned().into()).into());
        }
        let verdict = if explanation.allowed { "may" } else { "may not" };
        let route = if explanation.route.is_empty() { "none" } else { &explanation.route };
        let head = format!(
            "{} {verdict} call {} at {}\nrule:  {}\nroute: {route}\n\n",
            explanation.principal, args.method, explanation.node_id, explanation.reason
        );
        printable(&head)
            + &if explanation.endpoints.is_empty() {
                "No node provides it.\n".to_owned()
            } else {
                output.render(&table)
            }
    })?;
    Ok(Exit::Success)
}
