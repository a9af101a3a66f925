//! The greeter without a node: on tonic's own server, set up as in its documentation.

use crate::{TlsFiles, service::Greetings};
use anyhow::Context as _;
use clap::Args;
use greeter_proto::greeter_server::GreeterServer;
use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};

#[derive(Debug, Args)]
pub(crate) struct BareArgs {
    /// Address to listen on
    #[arg(long)]
    listen: SocketAddr,
    /// Where to write the descriptors of the greeter, with which a node can serve this one as an upstream
    #[arg(long, value_name = "FILE")]
    descriptors: PathBuf,
    #[command(flatten)]
    tls: TlsFiles,
}

pub(crate) fn run(args: BareArgs) -> anyhow::Result<()> {
    fs::write(&args.descriptors, greeter_proto::DESCRIPTORS).context("cannot write the descriptors")?;
    let read = |path: &Path| fs::read(path).with_context(|| path.display().to_string());
    // Client certificates are verified but optional, as on a node.
    let tls = ServerTlsConfig::new()
        .identity(Identity::from_pem(read(&args.tls.cert)?, read(&args.tls.key)?))
        .client_ca_root(Certificate::from_pem(read(&args.tls.ca)?))
        .client_auth_optional(true);
    let greeter = GreeterServer::new(Greetings { node: "bare".to_owned() });
    // The same runtime as `#[tokio::main]` creates for a process pinned to one core.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    runtime.block_on(async {
        let serving = Server::builder().tls_config(tls)?.add_service(greeter).serve(args.listen);
        // On a worker thread, like the connections of a node, not on the thread that waits here.
        Ok(tokio::spawn(serving).await??)
    })
}
