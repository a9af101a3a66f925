//! `p2pctl rpc`: the methods that the cluster serves.
//!
//! | module | contents |
//! |---|---|
//! | [`list`] [`describe`] [`call`] [`broadcast`] [`explain`] [`tap`] | the verbs |
//! | [`payload`] | requests from the command line, a file or stdin |
//! | [`proto_text`] | a schema as `.proto` text, with its comments |
//! | [`example`] | example requests in JSON |

pub(crate) mod broadcast;
pub(crate) mod call;
pub(crate) mod describe;
mod example;
pub(crate) mod explain;
pub(crate) mod list;
mod payload;
pub(crate) mod proto_text;
pub(crate) mod tap;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum RpcCommand {
    List(list::ListArgs),
    Describe(describe::DescribeArgs),
    Call(call::CallArgs),
    Broadcast(broadcast::BroadcastArgs),
    Explain(explain::ExplainArgs),
    Tap(tap::TapArgs),
}
