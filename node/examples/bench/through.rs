//! The client that makes the calls: our own, over one connection, or p2p-client.

use crate::{
    TlsFiles,
    grpc::{self, Caller},
};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use p2p_client::{Channel, ConnectOptions, Identity};
use std::{net::SocketAddr, sync::Arc};
use tonic::body::Body;
use tower::ServiceExt as _;

/// A client. Clones share its connection.
#[derive(Clone)]
pub(crate) enum Through {
    One(Caller),
    Library(Channel, SocketAddr, Bytes),
}

impl Through {
    /// Our own client, over one connection.
    pub(crate) async fn one(address: SocketAddr, tls: &Arc<rustls::ClientConfig>) -> anyhow::Result<Self> {
        let (sender, message) =
            (grpc::connect(address, tls.clone()).await?, grpc::greeting(grpc::NAME_BYTES));
        Ok(Self::One(Caller { sender, address, message }))
    }

    /// p2p-client, which moves to one of `others` if the first node stops.
    pub(crate) async fn library(
        address: SocketAddr,
        others: &[SocketAddr],
        tls: &TlsFiles,
    ) -> anyhow::Result<Self> {
        let mut options = ConnectOptions::new(address.to_string().parse()?);
        options.others = others.iter().map(|other| other.to_string().parse()).collect::<Result<_, _>>()?;
        options.ca_pem = Some(std::fs::read(&tls.ca)?);
        let (cert_pem, key_pem) = (std::fs::read(&tls.cert)?, std::fs::read(&tls.key)?);
        options.identity = Some(Identity { cert_pem, key_pem });
        let message = grpc::greeting(grpc::NAME_BYTES);
        Ok(Self::Library(Channel::connect(&options).await?, address, message))
    }

    /// Makes a call.
    pub(crate) async fn call(&mut self) -> anyhow::Result<()> {
        match self {
            Self::One(caller) => caller.call().await,
            Self::Library(channel, address, message) => {
                let body = Body::new(Full::new(message.clone()));
                let request = grpc::request(*address, body)?;
                let (head, body) = channel.clone().oneshot(request).await?.into_parts();
                let body = body.collect().await?;
                grpc::ensure_ok(&head.headers, body.trailers())
            }
        }
    }
}
