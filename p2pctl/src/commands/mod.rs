//! One file per verb, with its arguments, help and implementation; one folder per group of verbs.

pub(crate) mod ca;
pub(crate) mod certs;
pub(crate) mod cluster;
pub(crate) mod completions;
pub(crate) mod config;
pub(crate) mod context;
pub(crate) mod dev;
pub(crate) mod doctor;
pub(crate) mod health;
pub(crate) mod host;
pub(crate) mod listeners;
pub(crate) mod man;
pub(crate) mod metrics;
pub(crate) mod policy;
pub(crate) mod rpc;
pub(crate) mod services;
pub(crate) mod token;
pub(crate) mod top;

mod http;
mod labels;
mod members;
mod this_host;
mod watch;

use crate::{
    cli::{Cli, Command},
    error::{Exit, Failure, Outcome},
    output::{Output, READER_GONE},
    session::Session,
};
use std::{future::Future, pin::Pin, process::ExitCode};

/// Runs the verb that the command line names.
pub(crate) fn run(mut cli: Cli, output: &Output) -> ExitCode {
    if cli.command.connects() || matches!(cli.command, Command::Context(_)) {
        crate::context::Contexts::load().unwrap_or_default().warn_of_unknown_keys(output);
    }
    if cli.command.uses_credentials()
        && let Err(failure) = crate::session::refuse_empty_credentials(&cli.global)
    {
        return output.failure(&failure);
    }
    // The context supplies the settings that the flags omit. A broken context does not stop a verb that can do without a cluster.
    if cli.command.connects()
        && let Err(failure) =
            crate::context::complete(&mut cli.global, cli.command.authenticates_with_token())
        && !matches!(&cli.command, Command::Policy(command) if command.works_offline())
    {
        return output.failure(&failure);
    }
    // A node that has lost its revocations accepts no admin certificate, so root is then connected to the local socket instead.
    crate::context::use_socket_after_state_loss(&mut cli.global, output);
    let session = Session::new(&cli.global).warning_at(output);
    if let Some(change) = this_host::change_of(&cli.command)
        && let Err(failure) =
            block_on(async { this_host::check(change, &session).await.map(|()| Exit::Success) })
    {
        return output.failure(&failure);
    }
    let outcome = match cli.command {
        Command::Dev(args) => block_on(dev::run(&args, output)),
        Command::Init(args) => block_on(host::init::run(&args, output)),
        Command::Join(args) => block_on(host::join::run(&args, cli.global.timeout, output)),
        Command::Leave(args) => block_on(host::leave::run(&args, output)),
        Command::P2pHost(args) => host::helper::run(&args),
        Command::DevNode(args) => return dev::node::run(&args, output),
        Command::Certs(certs::CertsCommand::Generate(args)) => {
            certs::generate::run(args, cli.global.endpoint_flag(), output)
        }
        Command::Certs(certs::CertsCommand::Issue(args)) => certs::issue::run(args, output),
        Command::Certs(certs::CertsCommand::Inspect(args)) => certs::inspect::run(&args, output),
        Command::Certs(certs::CertsCommand::Verify(args)) => certs::verify::run(&args, output),
        Command::Certs(certs::CertsCommand::Revoke(args)) => {
            block_on(certs::revoke::run(&args, &session, output))
        }
        Command::Ca(command) => block_on(ca::run(&command, &session, output)),
        Command::Cluster(cluster::ClusterCommand::Nodes(args)) => {
            block_on(cluster::nodes::run(&args, &session, output))
        }
        Command::Cluster(cluster::ClusterCommand::Status(args)) => {
            block_on(cluster::status::run(&args, &session, output))
        }
        Command::Cluster(cluster::ClusterCommand::Why(args)) => {
            block_on(cluster::why::run(&args, &session, output))
        }
        Command::Cluster(cluster::ClusterCommand::Events(args)) => {
            block_on(cluster::events::run(&args, &session, output))
        }
        Command::Cluster(cluster::ClusterCommand::Forget(args)) => {
            block_on(cluster::forget::run(&args, &session, output))
        }
        Command::Cluster(cluster::ClusterCommand::Evict(args)) => {
            block_on(cluster::evict::run(&args, &session, output))
        }
        Command::Cluster(cluster::ClusterCommand::Readmit(args)) => {
            block_on(cluster::readmit::run(&args, &session, output))
        }
        Command::Cluster(cluster::ClusterCommand::JoinToken(command)) => {
            block_on(cluster::join_token::run(&command, &session, output))
        }
        Command::Rpc(rpc::RpcCommand::List(_)) => block_on(rpc::list::run(&session, output)),
        Command::Rpc(rpc::RpcCommand::Describe(args)) => {
            block_on(rpc::describe::run(&args, &session, output))
        }
        Command::Rpc(rpc::RpcCommand::Call(args)) => block_on(rpc::call::run(&args, &session, output)),
        Command::Rpc(rpc::RpcCommand::Explain(args)) => block_on(rpc::explain::run(&args, &session, output)),
        Command::Rpc(rpc::RpcCommand::Tap(args)) => block_on(rpc::tap::run(&args, &session, output)),
        Command::Policy(command) => block_on(policy::run(&command, &session, output)),
        Command::Listeners(command) => block_on(listeners::run(&command, &session, output)),
        Command::Services(command) => block_on(services::run(&command, &session, output)),
        Command::Rpc(rpc::RpcCommand::Broadcast(args)) => {
            block_on(rpc::broadcast::run(&args, &session, output))
        }
        Command::Completions(args) => completions::run(&args, output),
        Command::Man(args) => man::run(&args, output),
        Command::Context(command) => context::run(&command, &session, output),
        Command::Config(command) => block_on(config::run(&command, &session, output)),
        Command::Token(command) => block_on(token::run(&command, &session, output)),
        Command::Doctor(args) => block_on(doctor::run(&args, &session, output)),
        Command::Health(args) => block_on(health::run(&args, &session, output)),
        Command::Top(args) => block_on(top::run(&args, &session, output)),
        Command::Metrics(args) => block_on(metrics::run(&args, &session, output)),
    };
    match outcome {
        Ok(exit) => exit.into(),
        Err(failure) => output.failure(&failure),
    }
}

/// Runs an endless future until Ctrl-C, or until nobody reads its output.
async fn until_interrupted(endless: impl Future<Output = Result<!, Failure>>) -> Outcome {
    tokio::select! {
        // The first poll installs the handler, which must precede any output that invites Ctrl-C.
        biased;
        stop = tokio::signal::ctrl_c() => match stop {
            Ok(()) => Ok(Exit::Success),
            Err(error) => Err(Failure::other(format!("cannot listen for Ctrl-C: {error}"))),
        },
        () = READER_GONE.cancelled() => Ok(Exit::Success),
        failed = endless => match failed? {},
    }
}

/// Runs a verb on a single-threaded runtime. The future is boxed so that the runtime is not compiled again for each verb.
fn block_on<'a>(verb: impl Future<Output = Outcome> + 'a) -> Outcome {
    drive(Box::pin(verb))
}

fn drive(verb: Pin<Box<dyn Future<Output = Outcome> + '_>>) -> Outcome {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::other(format!("cannot start the I/O driver: {error}")))?
        .block_on(verb)
}
