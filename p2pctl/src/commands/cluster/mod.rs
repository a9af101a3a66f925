//! `p2pctl cluster`: members and state of the cluster.

pub(crate) mod events;
pub(crate) mod evict;
pub(crate) mod forget;
pub(crate) mod join_token;
pub(crate) mod nodes;
pub(crate) mod readmit;
pub(crate) mod status;
pub(crate) mod why;

pub(crate) mod event;
pub(crate) mod evidence;
pub(crate) mod receipt;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    #[command(alias = "node")]
    Nodes(nodes::NodesArgs),
    Status(status::StatusArgs),
    Why(why::WhyArgs),
    #[command(alias = "event")]
    Events(events::EventsArgs),
    Forget(forget::ForgetArgs),
    Evict(evict::EvictArgs),
    Readmit(readmit::ReadmitArgs),
    /// Creates, lists and revokes the tokens that let hosts join the cluster
    #[command(alias = "join-tokens", subcommand)]
    #[command(after_help = "Examples:\n  p2pctl cluster join-token create --node worker-3")]
    JoinToken(join_token::JoinTokenCommand),
}
