//! Thousands of synthetic members around one real node, for scripts/bench/scale.py. Each has its own certificate, key and port
//! on loopback. The last one reports a failing instance.
//!
//! One thread serves them all, so that the benchmark can measure a node in a large cluster on one machine.

mod gossip;
mod member;
mod stats;

use clap::Parser;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use gossip::{Crowd, MemberService};
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use member::Member;
use p2p_identity::{Ca, UnixTime};
use p2p_proto::v1::gossip_service_server::GossipServiceServer;
use p2p_types::{ClusterId, Epoch};
use rcgen::{KeyPair, PublicKeyData as _};
use stats::Report;
use std::{
    cell::RefCell,
    io::{self, Write as _},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::{MissedTickBehavior, interval},
};
use tokio_rustls::TlsAcceptor;
use tonic::{codegen::Service as _, server::Grpc};
use tonic_prost::ProstCodec;

/// Prints the address of a seed. SIGUSR1 starts the changes of records, and stops them again
#[derive(Debug, Parser)]
struct Arguments {
    cluster: ClusterId,
    /// Certificate of the root CA
    ca: PathBuf,
    /// Its key
    ca_key: PathBuf,
    #[arg(long)]
    members: usize,
    /// Changes per second
    #[arg(long)]
    rate: u32,
}

/// A coordinator's own CA, which issues the certificates of workers that join.
fn issuer(Arguments { cluster, ca, ca_key, .. }: &Arguments) -> anyhow::Result<Ca> {
    let root = Ca::load(ca, ca_key)?;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let der = root.certify_coordinator(
        None,
        cluster,
        &"coordinator".parse()?,
        &key.subject_public_key_info(),
        UnixTime::now(),
    )?;
    Ok(Ca::from_issuer_pem(&p2p_identity::pem::to_text(&der), &key.serialize_pem())?)
}

/// Serves one connection to a member: its statistics, and its gossip service.
async fn serve(
    tcp: TcpStream,
    tls: rustls::ServerConfig,
    service: MemberService,
    report: Report,
) -> anyhow::Result<()> {
    tcp.set_nodelay(true)?;
    let tls = TlsAcceptor::from(Arc::new(tls)).accept(tcp).await?;
    let server = GossipServiceServer::new(service);
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let mut server = server.clone();
        let report = report.clone();
        async move {
            match request.uri().path() {
                stats::PATH => Ok(Grpc::new(ProstCodec::default()).unary(report, request).await),
                _ => server.call(request).await,
            }
        }
    });
    Ok(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(tls), service).await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let ca = issuer(&arguments)?;
    let epoch = Epoch(gossip::unix_ms());
    let mut members = Vec::new();
    let (accepted_sender, mut accepted) = mpsc::unbounded_channel();
    let (opened_sender, mut opened) = mpsc::unbounded_channel();
    for number in 0..arguments.members {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let accepted_sender = accepted_sender.clone();
        members.push(Member::new(number, listener.local_addr()?, &arguments.cluster, &ca, epoch)?);
        tokio::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                accepted_sender.send((number, tcp)).ok();
            }
        });
    }
    let crowd = RefCell::new(Crowd::new(arguments.cluster, members)?);
    let mut toggle = signal(SignalKind::user_defined1())?;
    let mut is_changing = false;
    let mut changes = interval(Duration::from_secs(1) / arguments.rate);
    let mut streams = FuturesUnordered::new();
    changes.set_missed_tick_behavior(MissedTickBehavior::Skip);
    writeln!(io::stdout(), "{}", crowd.borrow().members[0].life.address)?;
    loop {
        tokio::select! {
            Some((number, tcp)) = accepted.recv() => {
                let member = &crowd.borrow().members[number];
                let is_last = number + 1 == arguments.members;
                let report = Report(member.stats(is_last));
                let service = MemberService { member_index: number, streams: opened_sender.clone() };
                tokio::spawn(serve(tcp, member.tls()?, service, report));
            }
            Some(stream) = opened.recv() => streams.push(gossip::serve_stream(&crowd, stream)),
            Some(_ended) = streams.next() => {}
            _ = toggle.recv() => is_changing = !is_changing,
            _ = changes.tick(), if is_changing => crowd.borrow_mut().change()?,
        }
    }
}
