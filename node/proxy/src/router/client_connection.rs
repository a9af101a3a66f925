//! A connection to an HTTP server belongs to one client connection. This names that one in requests, and tells their providers
//! when it has closed. A lost notice only leaves a server connection open until its idle timeout.

use super::Router;
use crate::{
    registry::Endpoint,
    upstream::{CLIENT_CONNECTION, KEEPS_CONNECTION},
};
use http::{HeaderMap, HeaderValue, Request};
use p2p_core::NodeId;
use p2p_proto::v1::{CloseConnectionsRequest, upstream_service_client::UpstreamServiceClient};
use p2p_transport::lock;
use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::runtime::Handle;
use tonic::body::Body;

/// How many of its most recent endpoints a client connection remembers.
const ENDPOINTS_MAX: usize = 16;
/// The maximum number of ids in one notice.
const IDS_MAX: usize = 4096;
/// By then, the idle timeout has done the work of the notice.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

/// The ids that wait for each provider to which a notice is in flight.
pub(super) type CloseNotices = Mutex<HashMap<NodeId, Vec<u64>>>;

/// A client's connection to this node. Put it into the extensions of its requests for HTTP services, and drop it when it closes.
#[derive(Debug)]
pub struct ClientConnection {
    router: Arc<Router>,
    /// Random, so that a restarted node repeats none.
    id: u64,
    header: HeaderValue,
    /// Those that may have a server connection for it.
    endpoints: Mutex<VecDeque<Arc<Endpoint>>>,
}

impl ClientConnection {
    /// A connection whose requests `router` routes.
    pub fn new(router: Arc<Router>) -> Arc<Self> {
        let id: u64 = rand::random();
        Arc::new(Self { router, id, header: id.into(), endpoints: Mutex::default() })
    }

    /// Takes the connection out of a request that enters here, and puts its id in place of any that the client has sent.
    pub(super) fn take_from(request: &mut Request<Body>) -> Option<Arc<Self>> {
        let client = request.extensions_mut().remove::<Arc<Self>>();
        match &client {
            Some(client) => request.headers_mut().insert(CLIENT_CONNECTION, client.header.clone()),
            None => request.headers_mut().remove(CLIENT_CONNECTION),
        };
        client
    }

    pub(super) fn note_response(&self, endpoint: &Arc<Endpoint>, metadata: &HeaderMap) {
        if metadata.contains_key(KEEPS_CONNECTION) {
            let mut endpoints = lock(&self.endpoints);
            endpoints.retain(|known| !Arc::ptr_eq(known, endpoint));
            endpoints.push_front(endpoint.clone());
            endpoints.truncate(ENDPOINTS_MAX);
        }
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        for endpoint in lock(&self.endpoints).drain(..) {
            match endpoint.upstream() {
                Some(upstream) => upstream.close_connections(self.router.registry.node(), &[self.id]),
                None => self.router.queue_notice(endpoint, self.id),
            }
        }
    }
}

impl Router {
    fn queue_notice(self: &Arc<Self>, provider: Arc<Endpoint>, id: u64) {
        let Ok(runtime) = Handle::try_current() else { return };
        if !self.registry.table().nodes.contains_key(&provider.node) {
            return;
        }
        match lock(&self.close_notices).entry(provider.node.clone()) {
            Entry::Occupied(waiting) if waiting.get().len() >= IDS_MAX => {}
            Entry::Occupied(waiting) => waiting.into_mut().push(id),
            Entry::Vacant(entry) => {
                entry.insert(vec![id]);
                runtime.spawn(self.clone().send_notices(provider));
            }
        }
    }

    async fn send_notices(self: Arc<Self>, provider: Arc<Endpoint>) {
        while let Some(ids) = self.next_notice(&provider.node) {
            let mut request = CloseConnectionsRequest::default();
            request.client_connections = ids;
            let send = async {
                let connection = self.pool.get(&provider.node, provider.address).await.ok()?;
                UpstreamServiceClient::new(connection.channel()).close_connections(request).await.ok()
            };
            tokio::time::timeout(NOTICE_TIMEOUT, send).await.ok();
        }
    }

    fn next_notice(&self, provider: &NodeId) -> Option<Vec<u64>> {
        let mut notices = lock(&self.close_notices);
        let ids = notices.get_mut(provider).map(std::mem::take).filter(|ids| !ids.is_empty());
        if ids.is_none() {
            notices.remove(provider);
        }
        ids
    }
}
