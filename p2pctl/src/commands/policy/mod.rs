//! `p2pctl policy`: the document that says who may call which service, and where calls go.

mod allow;
mod apply;
mod base;
mod check;
mod connect;
mod default;
mod diff;
mod disallow;
mod edit;
mod findings;
mod get;
mod history;
mod listen;
mod lockouts;
pub(super) mod methods;
mod providers;
mod side_effects;
mod typos;
pub(super) mod unlisten;
mod unopened;
mod who;

use crate::{error::Outcome, output::Output, session::Session};
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    Allow(allow::AllowArgs),
    Disallow(disallow::DisallowArgs),
    Default(default::DefaultArgs),
    Who(who::WhoArgs),
    Apply(apply::ApplyArgs),
    Get(get::GetArgs),
    Diff(diff::DiffArgs),
    Check(check::CheckArgs),
    History(history::HistoryArgs),
    Rollback(apply::RollbackArgs),
}

impl PolicyCommand {
    /// Whether the command works without a cluster.
    pub(crate) fn works_offline(&self) -> bool {
        match self {
            Self::Check(_) => true,
            Self::Allow(args) => args.edit.file.is_some(),
            Self::Disallow(args) => args.edit.file.is_some(),
            Self::Default(args) => args.edit.file.is_some(),
            Self::Who(args) => args.file.is_some(),
            Self::Apply(_) | Self::Get(_) | Self::Diff(_) | Self::History(_) | Self::Rollback(_) => false,
        }
    }
}

/// Runs the verb.
pub(crate) async fn run(command: &PolicyCommand, session: &Session<'_>, output: &Output) -> Outcome {
    match command {
        PolicyCommand::Allow(args) => allow::run(args, session, output).await,
        PolicyCommand::Disallow(args) => disallow::run(args, session, output).await,
        PolicyCommand::Default(args) => default::run(args, session, output).await,
        PolicyCommand::Who(args) => who::run(args, session, output).await,
        PolicyCommand::Apply(args) => apply::run(args, session, output).await,
        PolicyCommand::Get(args) => get::run(args, session, output).await,
        PolicyCommand::Diff(args) => diff::run(args, session, output).await,
        PolicyCommand::Check(args) => check::run(args, session, output).await,
        PolicyCommand::History(_) => history::run(session, output).await,
        PolicyCommand::Rollback(args) => apply::roll_back(args, session, output).await,
    }
}
