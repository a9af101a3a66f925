//! `p2pctl context add`

use crate::{
    context::{Context, Contexts},
    error::{Exit, Failure, Outcome},
    output::Output,
    session::{Session, TokenSource},
};
use clap::Args;
use p2p_client::Endpoint;
use p2p_identity::pem;
use std::path::{self, Path, PathBuf};

/// Saves an endpoint and the paths of credential files as a context
///
/// Use it to set up p2pctl on a laptop, so that you do not have to repeat the options in every command. The
/// context gets the values of --endpoint, --ca, --cert, --key and --token @FILE, or of their environment
/// variables. It takes nothing from the current context. With several endpoints, p2pctl tries them in order.
///
/// The context stores absolute paths, so keep the files where they are. It never stores a token itself.
///
/// Your first context becomes the current one. You can safely run the command again. To change a context,
/// remove it first.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl context add shop --endpoint 10.0.0.1:8001 --ca certs/ca_cert.pem \\
      --token @dana.token
  p2pctl context add shop-admin --endpoint 10.0.0.1:8001,10.0.0.2:8001 \\
      --ca certs/ca_cert.pem --cert certs/admin_cert.pem \\
      --key certs/admin_key.pem")]
pub(crate) struct AddArgs {
    /// Name of the new context, such as the name of the cluster
    #[arg(value_parser = name)]
    name: String,
}

fn name(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.contains(char::is_control) {
        return Err("expected a name such as shop");
    }
    Ok(text.to_owned())
}

/// Runs the verb.
pub(super) fn run(args: &AddArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let context = context_of(&args.name, session)?;
    let saved = Contexts::add_new(context.clone())?;
    output.changed(saved.is_some()).object("Context", &context, |_| match &saved {
        Some(note) => format!("{note}\n"),
        None => format!("unchanged: the context {:?} already has these settings\n", context.name),
    })?;
    Ok(Exit::Success)
}

/// The context that the global options describe, once its files have proved readable.
fn context_of(name: &str, session: &Session<'_>) -> Result<Context, Failure> {
    let global = session.global();
    if !global.endpoint_given() {
        return Err(Failure::usage("--endpoint is required: the HOST:PORT of a node"));
    }
    if global.ca.is_none() && !global.endpoint().is_plain() {
        return Err(Failure::usage("--ca is required: the cluster's ca_cert.pem"));
    }
    let mut context = Context::default();
    context.name = name.to_owned();
    context.endpoint = Some(stored_form(global.endpoint())?);
    for other in global.endpoints().iter().skip(1) {
        context.other_endpoints.push(stored_form(other)?);
    }
    context.ca = global.ca.as_deref().map(regular_file_path).transpose()?;
    context.cert = global.cert.as_deref().map(regular_file_path).transpose()?;
    context.key = global.key.as_deref().map(regular_file_path).transpose()?;
    context.token = match &global.token {
        None => None,
        Some(TokenSource::File(file)) => Some(regular_file_path(file)?),
        Some(TokenSource::Text(_) | TokenSource::Stdin) => {
            return Err(Failure::usage(
                "a context stores the path of a token's file, never the token itself",
            )
            .hint("Pass --token @FILE, or leave out --token and unset P2PCTL_TOKEN"));
        }
    };
    for file in [&global.ca, &global.cert].into_iter().flatten() {
        if let Err(reason) = pem::certificates(&session.read(file)?) {
            return Err(Failure::usage(format!("{}: {reason}", file.display())));
        }
    }
    session.connect_options()?;
    Ok(context)
}

/// The text that means `endpoint` in any directory.
fn stored_form(endpoint: &Endpoint) -> Result<String, Failure> {
    if let Some(socket) = endpoint.socket() {
        return Ok(format!("unix:{}", absolute(socket)?.display()));
    }
    if endpoint.is_plain() {
        return Ok(endpoint.uri(""));
    }
    Ok(endpoint.to_string())
}

/// The absolute path of `file`, which must not be a pipe. A symbolic link is not resolved, since a renewal may point it
/// elsewhere.
fn regular_file_path(file: &Path) -> Result<PathBuf, Failure> {
    let metadata = file
        .metadata()
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", file.display())))?;
    if !metadata.is_file() {
        return Err(Failure::usage(format!("{} is not a regular file", file.display())));
    }
    absolute(file)
}

fn absolute(file: &Path) -> Result<PathBuf, Failure> {
    path::absolute(file).map_err(|error| Failure::usage(format!("{}: {error}", file.display())))
}
