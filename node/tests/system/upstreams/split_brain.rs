//! What the nodes of two instances do when both pass a health URL that should pass on only one.

use super::calls::worker;
use crate::support::{Binary, Certificates, Client, TestNode, eventually};
use p2p_proto::v1::{
    GetStatsRequest, ListServicesRequest, ServiceState, SetServiceStateRequest,
    insight_service_client::InsightServiceClient, registry_service_client::RegistryServiceClient,
};
use p2p_testkit::reserve_address;
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const HEALTHY: &str = "p2p_upstream_healthy{service=\"db\"}";

/// A server whose health URL passes while it is a primary.
struct Database {
    address: SocketAddr,
    is_primary: AtomicBool,
    checks: AtomicU32,
}

impl Database {
    async fn start(is_primary: bool) -> Arc<Self> {
        let address = reserve_address();
        let listener = tokio::net::TcpListener::bind(address).await.expect("a free port");
        let database = Arc::new(Self { address, is_primary: is_primary.into(), checks: AtomicU32::new(0) });
        let server = database.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(server.clone().respond(stream));
            }
        });
        database
    }

    async fn respond(self: Arc<Self>, mut stream: tokio::net::TcpStream) {
        let mut request = [0; 1024];
        if stream.read(&mut request).await.unwrap_or_default() == 0 {
            return;
        }
        let status = if self.is_primary.load(Ordering::SeqCst) { "200 OK" } else { "503 Standby" };
        self.checks.fetch_add(1, Ordering::SeqCst);
        stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n").as_bytes()).await.ok();
    }

    fn set_primary(&self, is_primary: bool) {
        self.is_primary.store(is_primary, Ordering::SeqCst);
    }

    async fn awaits_checks(&self, more: u32) {
        let wanted = self.checks.load(Ordering::SeqCst) + more;
        eventually("further checks", async || {
            let checks = self.checks.load(Ordering::SeqCst);
            if checks >= wanted { Ok(()) } else { Err(format!("{checks} checks")) }
        })
        .await;
    }

    fn entry(&self, settings: &str) -> String {
        let address = self.address;
        format!(
            "[{{name: db, upstream: 'tcp://{address}', health_url: 'http://{address}/primary', {settings}}}]"
        )
    }
}

/// The primary at c1, and its standby at w1, with an admin at each.
struct Pair {
    primary: Arc<Database>,
    standby: Arc<Database>,
    admins: [Client; 2],
    _nodes: [TestNode; 2],
    _certificates: Certificates,
}

impl Pair {
    async fn start(settings: &str) -> Self {
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
        let primary = Database::start(true).await;
        let standby = Database::start(false).await;
        let config = certificates.config("c1").set("services", &primary.entry(settings));
        let c1 = TestNode::start(Binary::Node, config).await;
        let w1 = TestNode::start(Binary::Node, worker(&certificates, &c1, &standby.entry(settings))).await;
        let admins = [certificates.client(&c1, "admin").await, certificates.client(&w1, "admin").await];
        awaits_serving(&admins[1]).await;
        standby.awaits_checks(2).await;
        awaits_findings(&admins[0], &[]).await;
        Self { primary, standby, admins, _nodes: [c1, w1], _certificates: certificates }
    }
}

async fn awaits_serving(client: &Client) {
    eventually("a serving instance", async || {
        let mut registry = RegistryServiceClient::new(client.channel.clone());
        let listed = registry.list_services(ListServicesRequest::default()).await;
        let services = listed.expect("a list").into_inner().services;
        let serves =
            services.iter().any(|service| service.name == "db" && service.state() == ServiceState::Serving);
        if serves { Ok(()) } else { Err(format!("{services:?}")) }
    })
    .await;
}

async fn awaits_findings(client: &Client, kinds: &[&str]) {
    eventually(&format!("the findings {kinds:?}"), async || {
        let stats =
            InsightServiceClient::new(client.channel.clone()).get_stats(GetStatsRequest::default()).await;
        let findings = stats.expect("statistics").into_inner().findings;
        let found: Vec<&str> = findings.iter().map(|finding| finding.check.as_str()).collect();
        if found == kinds { Ok(()) } else { Err(format!("{findings:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_primary_is_checked_as_soon_as_its_successor_is_healthy() {
    let pair = Pair::start("one_active: true, health_interval: 1h").await;
    pair.admins[0].awaits_sample(HEALTHY, 1.0).await;
    pair.primary.set_primary(false);
    pair.standby.set_primary(true);
    pair.admins[0].awaits_sample(HEALTHY, 0.0).await;
    awaits_findings(&pair.admins[0], &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_primaries_are_a_split_brain_until_one_is_drained() {
    let pair = Pair::start("one_active: true, health_interval: 100ms").await;
    pair.standby.set_primary(true);
    awaits_findings(&pair.admins[0], &["split_brain"]).await;
    let request = SetServiceStateRequest { name: "db".to_owned(), state: ServiceState::Draining.into() };
    RegistryServiceClient::new(pair.admins[0].channel.clone()).set_service_state(request).await.unwrap();
    awaits_findings(&pair.admins[0], &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_one_active_a_standby_that_joins_the_primary_is_a_warning() {
    let pair = Pair::start("health_interval: 100ms").await;
    pair.standby.set_primary(true);
    awaits_findings(&pair.admins[0], &["one_active_missing"]).await;
    pair.primary.set_primary(false);
    awaits_findings(&pair.admins[0], &[]).await;
}
