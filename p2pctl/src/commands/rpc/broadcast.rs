//! `p2pctl rpc broadcast`

use super::payload;
use crate::{
    commands::labels,
    error::{Exit, Failure, Outcome, code_label},
    output::{
        Output,
        table::{Cell, Table, Tone},
    },
    session::Session,
};
use clap::Args;
use p2p_proto::v1::{BroadcastRequest, BroadcastResponse, broadcast_request::Payload, broadcast_response};
use p2p_types::{MethodPath, Role};
use serde::Serialize;
use tonic::Code;

/// Fixed column widths, because rows are printed as they arrive; a longer value shifts the rest of its row.
const NODE_WIDTH: usize = 16;
const RESULT_WIDTH: usize = 17;
const TIME_WIDTH: usize = 7;

/// Calls a unary method on every node that provides it, and prints the responses as they arrive
///
/// Use it to send the same request to all providers of a service. To reach every node, call a method of
/// `p2p.v1.SystemService`. If one node fails, you still get the responses of the other nodes.
///
/// --timeout applies to the whole broadcast. A tenth of that time, at most 1s, is reserved for reporting the
/// nodes that did not respond.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl rpc broadcast p2p.v1.SystemService/GetInfo
  p2pctl rpc broadcast shop.Cache/Flush '{\"prefix\": \"users/\"}' --role worker \\
      --label disk=ssd
  p2pctl rpc broadcast p2p.v1.SystemService/GetMetrics -o json | jq -r \\
      'select(.ok) | .node_id'

Exit codes: 0 if all nodes responded, 7 if only some responded, 1 if no node responded, 3 if no node matches.
With -o json, each line is one node's result.")]
pub(crate) struct BroadcastArgs {
    /// Method to call, as shown by `rpc list`: package.Service/Method
    method: MethodPath,
    /// Request message as JSON. @FILE reads a file, and - reads stdin
    #[arg(default_value = "{}", value_name = "JSON|@FILE|-", allow_hyphen_values = true)]
    payload: String,
    /// Call only nodes with this role: coordinator or worker
    #[arg(long, value_name = "ROLE", value_parser = role)]
    role: Option<Role>,
    /// Call only nodes with this label. If you repeat the option, a node must have all the labels
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = labels::pair)]
    labels: Vec<(String, String)>,
}

fn role(text: &str) -> Result<Role, String> {
    let role = text.parse::<Role>().ok().filter(|role| role.is_node());
    role.ok_or_else(|| "expected coordinator or worker".to_owned())
}

/// The result from one node, as structured output.
#[derive(Debug, PartialEq, Serialize)]
struct NodeResult {
    node_id: String,
    ok: bool,
    elapsed_ms: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "answer")]
    response: Option<serde_json::Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<NodeError>,
    /// The response as received, with its number formats and field order.
    #[serde(skip)]
    text: String,
}

#[derive(Debug, PartialEq, Serialize)]
struct NodeError {
    code: &'static str,
    message: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    details: Vec<serde_json::Value>,
}

/// Runs the verb.
pub(crate) async fn run(args: &BroadcastArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let request = BroadcastRequest {
        method: args.method.to_string(),
        payload: Some(Payload::Json(payload::one(&args.payload)?)),
        role: args.role.map(|role| role.to_string()).unwrap_or_default(),
        labels: labels::by_name(&args.labels)?,
    };
    // As with `rpc call`, a rate limit's refusal of the user's own call is reported instead of being waited out.
    let connection = session.connect().await?.waiting_for_rate_limits(std::time::Duration::ZERO);
    let mut results = session.response(connection.broadcast(request)).await?;
    if !output.format().is_structured() {
        output.data(&output.render(&row(&["NODE", "RESULT", "TIME", "ANSWER"].map(Cell::from))))?;
    }
    let mut succeeded = 0_usize;
    let mut failed = Vec::new();
    while let Some(response) = session.response(results.next()).await? {
        let result = node_result(response);
        output.next("BroadcastResult", &result, |output| output.render(&row(&cells(&result))))?;
        if result.ok { succeeded += 1 } else { failed.push(result.node_id) }
    }
    verdict(succeeded, &failed)
}

fn node_result(response: BroadcastResponse) -> NodeResult {
    let mut result = NodeResult {
        node_id: response.node,
        ok: false,
        elapsed_ms: response.elapsed_ms,
        response: None,
        error: None,
        text: String::new(),
    };
    match response.result {
        Some(broadcast_response::Result::Json(json)) => {
            result.ok = true;
            result.response = serde_json::from_str(&json).ok();
            result.text = json;
        }
        Some(broadcast_response::Result::Error(error)) => {
            let code = code_label(Code::from_i32(error.code));
            let details = p2p_schema::details::to_json(&error.details, None);
            result.error = Some(NodeError { code, message: error.message.clone(), details });
            result.text = error.message;
        }
        Some(broadcast_response::Result::Binary(_)) | None => {
            let message = "the response has an unexpected format".to_owned();
            result.error = Some(NodeError { code: "failure", message: message.clone(), details: Vec::new() });
            result.text = message;
        }
    }
    result
}

fn cells(result: &NodeResult) -> [Cell; 4] {
    let (label, tone) = match &result.error {
        None => ("ok", Tone::Good),
        Some(error) => (error.code, Tone::Bad),
    };
    [
        result.node_id.as_str().into(),
        Cell::new(label, tone),
        format!("{}ms", result.elapsed_ms).into(),
        result.text.as_str().into(),
    ]
}

/// One row, with the same column widths as all others.
fn row(cells: &[Cell; 4]) -> Table {
    let mut table = Table::lines("");
    let [node, result, time, response] = cells;
    table.row(vec![
        node.padded(NODE_WIDTH),
        result.padded(RESULT_WIDTH),
        time.padded(TIME_WIDTH),
        response.clone(),
    ]);
    table
}

/// The outcome of the broadcast, given the number of nodes that `succeeded` and the ids of the nodes that `failed`.
fn verdict(succeeded: usize, failed: &[String]) -> Outcome {
    if failed.is_empty() {
        return Ok(Exit::Success);
    }
    let total = succeeded + failed.len();
    let names = failed.join(", ");
    Err(match succeeded {
        0 => Failure::other(format!("all {total} nodes failed: {names}")),
        _ => Failure::partial(format!("{} of {total} nodes failed: {names}", failed.len())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::CallError;

    fn response(node: &str, result: broadcast_response::Result) -> BroadcastResponse {
        BroadcastResponse { node: node.to_owned(), result: Some(result), elapsed_ms: 12, nodes: 2 }
    }

    #[test]
    fn each_node_has_its_row_and_its_line_of_json() {
        let good =
            node_result(response("worker-1", broadcast_response::Result::Json(r#"{"pid":7}"#.to_owned())));
        let error = CallError { code: 14, message: "connection\nrefused".to_owned(), ..CallError::default() };
        let bad = node_result(response("w2", broadcast_response::Result::Error(error)));
        let lines: Vec<String> = [&good, &bad].map(|result| row(&cells(result)).render(false)).to_vec();
        assert_eq!(
            lines,
            [
                "worker-1          ok                 12ms     {\"pid\":7}\n",
                "w2                unavailable        12ms     connection refused\n",
            ]
        );
        assert_eq!(
            serde_json::to_string(&good).expect("serializes"),
            r#"{"node_id":"worker-1","ok":true,"elapsed_ms":12,"answer":{"pid":7}}"#
        );
        assert_eq!(
            serde_json::to_string(&bad).expect("serializes"),
            r#"{"node_id":"w2","ok":false,"elapsed_ms":12,"error":{"code":"unavailable","message":"connection\nrefused"}}"#
        );
    }

    #[test]
    fn the_exit_code_says_whether_all_some_or_none_succeeded() {
        let number = |outcome: Outcome| outcome.map_or_else(|failure| failure.exit.number(), Exit::number);
        let failed = ["w1".to_owned(), "w2".to_owned()];
        assert_eq!(number(verdict(2, &[])), 0);
        assert_eq!(number(verdict(1, &failed)), 7);
        assert_eq!(number(verdict(0, &failed)), 1);
        let failure = verdict(1, &failed).expect_err("partial");
        assert_eq!(failure.message, "2 of 3 nodes failed: w1, w2");
    }
}
