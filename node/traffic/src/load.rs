//! The client of scripts/bench/train.py. It sends one request many times, in any protocol of a node, and fails unless each succeeds.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::Parser;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderName, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use reqwest::{Body, Certificate, Client, Identity};
use std::{
    fs,
    io::{self, Read as _},
    path::PathBuf,
    time::Duration,
};

/// Posts the standard input to a URL, many times
#[derive(Debug, Parser)]
struct Arguments {
    url: String,
    /// Number of requests
    #[arg(long)]
    calls: usize,
    /// Number of concurrent requests
    #[arg(long)]
    in_flight: usize,
    /// Send the input this many times in each request, as a stream
    #[arg(long, default_value_t = 1)]
    messages: usize,
    /// Add a header
    #[arg(long, value_name = "NAME: VALUE")]
    header: Vec<String>,
    /// Use HTTP/1.1 instead of HTTP/2
    #[arg(long)]
    http1: bool,
    /// CA certificate to verify the server with
    #[arg(long, value_name = "FILE")]
    ca: PathBuf,
    /// Client certificate and its key
    #[arg(long, value_name = "FILE", num_args = 2)]
    identity: Vec<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let client = client(&arguments)?;
    let mut message = Vec::new();
    io::stdin().read_to_end(&mut message)?;
    let message = Bytes::from(message);
    let calls = stream::iter(0..arguments.calls).map(Ok);
    calls.try_for_each_concurrent(arguments.in_flight, |_| call(&client, &arguments, message.clone())).await
}

fn client(arguments: &Arguments) -> anyhow::Result<Client> {
    let mut headers = HeaderMap::new();
    for header in &arguments.header {
        let (name, value) = header.split_once(": ").context("a header is NAME: VALUE")?;
        headers.append(name.parse::<HeaderName>()?, value.parse()?);
    }
    let mut builder = Client::builder()
        .no_proxy()
        .timeout(Duration::from_secs(60))
        .default_headers(headers)
        .tls_certs_only([Certificate::from_pem(&fs::read(&arguments.ca)?)?]);
    if !arguments.identity.is_empty() {
        let files = arguments.identity.iter().map(fs::read).collect::<io::Result<Vec<_>>>()?;
        builder = builder.identity(Identity::from_pem(&files.concat())?);
    }
    Ok(if arguments.http1 { builder.http1_only() } else { builder.http2_prior_knowledge() }.build()?)
}

async fn call(client: &Client, arguments: &Arguments, message: Bytes) -> anyhow::Result<()> {
    // Without a length, as gRPC clients send it.
    let frames = stream::repeat(message).take(arguments.messages).map(Frame::data);
    let body = Body::wrap(StreamBody::new(frames.map(Ok::<_, !>)));
    let response = client.post(&arguments.url).body(body).send().await?.error_for_status()?;
    let (head, body) = Response::from(response).into_parts();
    let body = body.collect().await?;
    // A response without messages may have its status in the headers.
    let end = body.trailers().unwrap_or(&head.headers);
    ensure!(end.get("grpc-status").is_none_or(|code| code == "0"), "the call failed: {end:?}");
    Ok(())
}
