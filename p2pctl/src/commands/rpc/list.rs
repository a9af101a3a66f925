//! `p2pctl rpc list`

use crate::{
    error::{Exit, Outcome},
    output::{
        Detail, Output,
        table::{Cell, Table, Tone},
    },
    session::Session,
};
use clap::Args;
use p2p_proto::v1::MethodInfo;

/// Lists the methods that the cluster serves, and the nodes that provide them
///
/// Use it to look up the full name of a method.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl rpc list
  p2pctl rpc list -o json | jq -r '.items[].path'")]
pub(crate) struct ListArgs {}

/// Runs the verb.
pub(crate) async fn run(session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    let methods = session.response(connection.list_methods()).await?;
    output.list("MethodList", &methods, |detail| table(&methods, detail))?;
    Ok(Exit::Success)
}

/// The most providers to list by name; more are only counted, unless the output is wide.
const PROVIDERS_LISTED_MAX: usize = 2;

fn table(methods: &[MethodInfo], detail: Detail) -> Table {
    let mut table = Table::new(&["METHOD", "KIND", "PROVIDERS"]).with_optional_columns(&["KIND"]);
    for method in methods {
        let providers = match method.providers.len() {
            0 => Cell::new("none", Tone::Warn),
            count if count > PROVIDERS_LISTED_MAX && detail == Detail::Normal => {
                format!("{count} nodes").into()
            }
            _ => method.providers.join(",").into(),
        };
        table.row(vec![method.path.as_str().into(), method.streaming().as_str().into(), providers]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::StreamingKind;

    #[test]
    fn methods_stand_with_their_kind_and_providers() {
        let method = |path: &str, streaming: StreamingKind, providers: &[&str]| MethodInfo {
            path: path.into(),
            streaming: streaming.into(),
            providers: providers.iter().map(|&node| node.to_owned()).collect(),
            ..MethodInfo::default()
        };
        let methods = [
            method("demo.v1.Greeter/SayHello", StreamingKind::Unary, &["worker-1", "worker-2"]),
            method("demo.v1.Greeter/Watch", StreamingKind::Server, &[]),
        ];
        assert_eq!(
            table(&methods, Detail::Normal).render(false),
            "\
METHOD                    KIND              PROVIDERS
demo.v1.Greeter/SayHello  unary             worker-1,worker-2
demo.v1.Greeter/Watch     server_streaming  none
"
        );
    }
}
