//! `p2p.v1.SystemService`: facts about this node, and its settings.

use super::{audit_target, settings};
use crate::diagnose::node::{Connections, Examiner};
use p2p_cluster::gossip::Gossip;
use p2p_config::RunningConfig;
use p2p_proto::{
    NEW_CONNECTIONS, Timestamp,
    v1::{
        EchoRequest, EchoResponse, ExamineRequest, ExamineResponse, GetConfigRequest, GetConfigResponse,
        GetInfoRequest, GetInfoResponse, GetMetricsRequest, GetMetricsResponse, NodeTraffic, ReloadRequest,
        ReloadResponse, system_service_server::SystemService,
    },
};
use p2p_proxy::registry::Registry;
use p2p_transport::error::Fault;
use p2p_types::{ClusterId, Epoch, NodeId, Role, lock};
use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant, SystemTime},
};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate};
use tonic::{Request, Response, Status};

/// Facts that do not change while a node runs.
#[derive(Clone, Debug)]
pub(crate) struct NodeFacts {
    /// Its id.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: ClusterId,
    /// The role that its certificate grants.
    pub role: Role,
    /// The epoch of this start.
    pub epoch: Epoch,
    /// When it started.
    pub started: SystemTime,
    /// The same, on the monotonic clock.
    pub started_at: Instant,
}

/// Readings younger than this are reused: CPU usage needs an interval, and reading is expensive.
const MIN_READING_AGE: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Readings {
    /// Created at the first reading.
    system: Option<sysinfo::System>,
    taken: Option<Instant>,
}

pub(crate) struct System {
    facts: NodeFacts,
    gossip: Gossip,
    registry: Arc<Registry>,
    running: RunningConfig,
    examiner: Examiner,
    readings: Arc<Mutex<Readings>>,
}

impl System {
    pub(crate) fn new(
        facts: NodeFacts,
        gossip: Gossip,
        registry: Arc<Registry>,
        running: RunningConfig,
        examiner: Examiner,
    ) -> Self {
        Self { facts, gossip, registry, running, examiner, readings: Arc::default() }
    }

    fn traffic(&self) -> NodeTraffic {
        let calls = self.registry.calls();
        let gossip = self.gossip.cost();
        NodeTraffic {
            calls: calls.ended,
            calls_failed: calls.failed,
            unary_durations: calls.durations,
            gossip_interval_seconds: gossip.interval.as_secs_f64(),
            gossip_sent_bytes: gossip.sent,
            gossip_received_bytes: gossip.received,
        }
    }
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl SystemService for System {
    async fn echo(&self, request: Request<EchoRequest>) -> Result<Response<EchoResponse>, Status> {
        let message = request.into_inner().message;
        Ok(Response::new(EchoResponse { message, node_id: self.facts.node.to_string() }))
    }

    async fn get_info(&self, _request: Request<GetInfoRequest>) -> Result<Response<GetInfoResponse>, Status> {
        let facts = &self.facts;
        Ok(Response::new(GetInfoResponse {
            node_id: facts.node.to_string(),
            cluster_id: facts.cluster.to_string(),
            role: facts.role.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            epoch: facts.epoch.0,
            started_at: Some(Timestamp::from(facts.started)),
            hostname: sysinfo::System::host_name().unwrap_or_default(),
            os: sysinfo::System::long_os_version().unwrap_or_else(|_| std::env::consts::OS.to_owned()),
            arch: std::env::consts::ARCH.to_owned(),
            pid: std::process::id(),
            now: Some(Timestamp::from(SystemTime::now())),
        }))
    }

    async fn get_metrics(
        &self,
        _request: Request<GetMetricsRequest>,
    ) -> Result<Response<GetMetricsResponse>, Status> {
        let readings = self.readings.clone();
        let started = self.facts.started_at;
        // Reads /proc.
        let read = tokio::task::spawn_blocking(move || read(&readings, started)).await;
        let response = read.map_err(Fault::internal).and_then(|response| response.map_err(Fault::internal));
        let response = response.map_err(|fault| fault.to_status())?;
        Ok(Response::new(GetMetricsResponse { traffic: Some(self.traffic()), ..response }))
    }

    async fn examine(&self, request: Request<ExamineRequest>) -> Result<Response<ExamineResponse>, Status> {
        let connections = if request.metadata().contains_key(NEW_CONNECTIONS) {
            Connections::New
        } else {
            Connections::Pooled
        };
        Ok(Response::new(self.examiner.examine(connections).await))
    }

    async fn get_config(
        &self,
        _request: Request<GetConfigRequest>,
    ) -> Result<Response<GetConfigResponse>, Status> {
        settings::current(&self.running).map(Response::new).map_err(|fault| fault.to_status())
    }

    async fn reload(&self, request: Request<ReloadRequest>) -> Result<Response<ReloadResponse>, Status> {
        let dry_run = request.get_ref().dry_run;
        let response = settings::reload(&self.running, dry_run).await.map_err(|fault| fault.to_status())?;
        audit_target(request.extensions(), || settings::outcome(&response, dry_run));
        Ok(Response::new(response))
    }
}

/// Reads the CPU and memory usage of the host and of this process. Blocks.
fn read(readings: &Mutex<Readings>, started: Instant) -> Result<GetMetricsResponse, sysinfo::Error> {
    let mut readings = lock(readings);
    let Readings { system, taken } = &mut *readings;
    let is_first_reading = system.is_none();
    let system = match system {
        Some(system) => system,
        None => system.insert(sysinfo::System::new()?),
    };
    if taken.is_none_or(|taken| taken.elapsed() >= MIN_READING_AGE) {
        system.refresh_cpu_usage();
        if is_first_reading {
            // The first CPU reading has nothing to compare with.
            std::thread::sleep(sysinfo::MINIMUM_CPU_UPDATE_INTERVAL);
            system.refresh_cpu_usage();
        }
        system.refresh_memory();
        *taken = Some(Instant::now());
    }
    let mut response = GetMetricsResponse {
        cpu_usage_ratio: f64::from(system.global_cpu_usage()) / 100.0,
        cpu_count: u32::try_from(system.cpus().len()).unwrap_or(u32::MAX),
        memory_total_bytes: system.total_memory(),
        memory_available_bytes: system.available_memory(),
        load_average_1m: sysinfo::System::load_average()?.one,
        uptime_seconds: started.elapsed().as_secs(),
        ..GetMetricsResponse::default()
    };
    let pid = sysinfo::Pid::from_u32(std::process::id());
    let refresh_kind = ProcessRefreshKind::nothing().with_memory().with_cpu().without_tasks();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), true, refresh_kind);
    if let Some(process) = system.process(pid) {
        response.process_cpu_seconds = Duration::from_millis(process.accumulated_cpu_time()).as_secs_f64();
        response.process_resident_memory_bytes = process.memory();
    }
    Ok(response)
}
