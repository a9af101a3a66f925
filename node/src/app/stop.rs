//! The steps of a stop, in order. [`Stop::run`] lists them, and each of the longer ones has an `impl` of its own below.
//!
//! A call has *expired* once it has had its time in a step; it is still cut only at the exit. In a restart, TCP connections
//! *detach*: both ends stop reading, and the sockets wait for the next process. A relay *releases* its tunnels after its last
//! request, which may need the TCP connections in them.
//!
//! Inbound calls may need the host's listeners, so the listeners close last. `crate::server::stop::wait` decides which calls each
//! step waits for, and docs/design/restarts.md has the reasons.

use super::{node::NodeHandles, parts::Parts, publish::Departure, ready::until, tunnel_ends::TunnelEnds};
use crate::server::{
    resume::DETACH_TIMEOUT,
    stop::{
        drain::{STREAM_GRACE, TUNNEL_FLUSH},
        in_flight::POLL_INTERVAL,
        wait::{Direction, LEAVE_MIN, StopStep},
    },
};
use futures_util::future::{join, join_all, join3};
use p2p_peer::PeerPool;
use p2p_persist::marks;
use p2p_proto::v1::{AwaitCallsRequest, tunnel_end_service_client::TunnelEndServiceClient};
use p2p_transport::{liveness::with_background, shutdown::Phase};
use p2p_types::NodeId;
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

/// Apache HttpClient reuses a connection without checking it for this long.
const KEEP_ALIVE_DELAY: Duration = Duration::from_secs(2);
/// How long requests may still arrive after the GOAWAY.
const ARRIVALS_AFTER_GOAWAY: Duration = Duration::from_millis(500);
/// Timeout for leaving the cluster.
const FAREWELL: Duration = Duration::from_secs(1);

/// The time that detaching the TCP connections may add to a restart.
const DETACHING: Duration = DETACH_TIMEOUT.saturating_add(TUNNEL_FLUSH);
const _: () = assert!(DETACHING.as_millis() == p2p_gossip::relay::RELEASE_MARGIN.as_millis());

/// The longest time from the announcement that a node is leaving to its exit.
fn longest_exit(grace: Duration) -> Duration {
    let leave = StopStep::Leave(Direction::Inbound).timeout(grace).saturating_add(LEAVE_MIN);
    let cut_over = StopStep::CutOver.timeout(grace).saturating_add(FAREWELL + DETACHING);
    leave.saturating_add(cut_over)
}

/// The longest time that a stop takes.
pub(super) fn longest(grace: Duration) -> Duration {
    StopStep::Finish.timeout(grace).saturating_add(longest_exit(grace))
}

/// The stop of one node.
pub(super) struct Stop<'a> {
    node: &'a NodeHandles,
    pool: &'a Arc<PeerPool>,
    /// The value of `shutdown_grace`.
    grace: Duration,
}

impl<'a> Stop<'a> {
    pub(super) fn new(node: &'a NodeHandles) -> Self {
        Self { node, pool: node.parts.local.gossip.pool(), grace: node.live_config.config().shutdown_grace }
    }

    /// Stops the node, whose tasks are `server` and `background`.
    pub(super) async fn run(
        &self,
        server: JoinHandle<()>,
        background: impl IntoIterator<Item = JoinHandle<()>>,
    ) {
        self.save_members().await;
        self.read_retirement_request().await;
        // 1. Everything still serves, but calls prefer other providers.
        self.finish().await;
        // 2. Other nodes send no more calls. The listeners stay open while this host's servers and clients need them.
        let tunnel_ends = self.leave().await;
        // 3. Nothing is accepted, and the calls that began during the stop end.
        self.cut_over(server, tunnel_ends).await;
        self.exit(background).await;
    }

    /// Saves the current members for the next start, before others stop, too.
    async fn save_members(&self) {
        if let Some(memory) = &self.node.memory {
            memory.save().await;
        }
    }

    /// Makes this stop the node's retirement if `p2pctl leave` has asked for that.
    async fn read_retirement_request(&self) {
        let directory = self.node.live_config.config().state_directory;
        // A failure is not logged here: `p2pctl leave` reports a request that the node has not read.
        if let Ok(Ok(true)) = tokio::task::spawn_blocking(move || marks::take_retirement(&directory)).await {
            tracing::info!("retiring: the other nodes will not expect this one back");
            self.node.publisher.is_retiring.send_replace(true);
        }
    }

    /// Serves as a last resort until the calls now in flight have ended or expired.
    async fn finish(&self) {
        if self.may_carry_calls() {
            self.node.publisher.announce(Departure::Stopping).await;
            timeout(self.grace, self.await_own_and_relayed_calls(StopStep::Finish)).await.ok();
        }
    }

    /// Leaves the routes of other nodes. Returns the members that wait for this relay to release its tunnels.
    async fn leave(&self) -> Option<TunnelEnds> {
        let started = Instant::now();
        self.node.shutdown.advance(Phase::Leaving);
        if self.is_database_host() {
            self.finish_own_requests(started).await;
        }
        let releases_tunnels = self.pool.relays_tcp();
        self.announce_leaving(releases_tunnels).await;
        self.await_users_of_listeners(started).await;
        self.finish_local_calls(started).await;
        let ends = if releases_tunnels { Some(self.connect_to_tunnel_ends().await) } else { None };
        self.announce_exit(started, releases_tunnels).await;
        ends
    }

    /// Stops accepting, and waits until the `server` has no connections, or only the connections of expired calls.
    async fn cut_over(&self, server: JoinHandle<()>, ends: Option<TunnelEnds>) {
        let started = Instant::now();
        self.node.parts.router.close_queue(self.grace);
        self.node.shutdown.advance(Phase::Draining);
        self.leave_gossip().await;
        tokio::select! {
            biased;
            () = self.await_closed_connections(server) => {}
            () = self.give_up_on_calls(ends, started) => {}
        }
        self.flush_traces(started).await;
    }

    /// Hands the detached TCP connections over, ends all tasks and connections, and writes what is still in memory.
    async fn exit(&self, background: impl IntoIterator<Item = JoinHandle<()>>) {
        self.node.server.parking().hand_over();
        self.node.shutdown.advance(Phase::Stopped);
        for task in background {
            task.abort();
        }
        self.node.parts.upstreams.close();
        self.pool.close();
        let Parts { audit, insight, local, upstreams, .. } = &self.node.parts;
        tokio::join!(
            audit.flush(),
            insight.flush(),
            local.gossip.expected_members().save(),
            upstreams.leases().save()
        );
        tracing::info!("stopped");
    }
}

/// The parts of [`Stop::leave`]. `started` is the time at which that step began.
impl Stop<'_> {
    /// Whether the node has listeners for HTTP or gRPC, and is the only provider of a TCP service, but not the only provider of
    /// any HTTP or gRPC service. The only provider of an HTTP or gRPC method cannot stop this way: its requests cannot move, and
    /// may need the listeners.
    fn is_database_host(&self) -> bool {
        self.node.parts.router.is_needed_only_for_tcp() && self.node.server.has_request_listeners()
    }

    /// Lets the requests from this host end first: they may need its database, which other nodes stop reaching once it leaves.
    /// Before that, the inbound requests, which may need the listeners, move to other providers.
    async fn finish_own_requests(&self, started: Instant) {
        self.node.publisher.announce(Departure::Stopping).await;
        self.await_users_of_listeners(started).await;
        self.node.server.drain_request_listeners();
        self.await_drained_calls(&[Direction::Local, Direction::Outbound], started).await;
    }

    /// Tells other nodes to send no more calls, with the latest time at which this node may exit.
    async fn announce_leaving(&self, releases: bool) {
        let exits_within = longest_exit(self.grace);
        self.node.publisher.announce(Departure::Leaving { exits_within, detaching: false, releases }).await;
        // If gossip refuses, `announce` has just logged why.
        self.node.parts.local.gossip.announce_leaving().await.ok();
    }

    /// Waits until an announcement has spread, the inbound calls have ended, and nobody needs the listeners.
    async fn await_users_of_listeners(&self, started: Instant) {
        let step = StopStep::Leave(Direction::Inbound);
        sleep(LEAVE_MIN).await;
        self.await_own_calls(step, started).await;
        let time_left = step.timeout(self.grace).saturating_sub(started.elapsed());
        until(time_left, || self.are_listeners_unused()).await;
    }

    /// Whether no call is waiting for its provider or relay, and no client may be about to reuse its connection. Waiting calls
    /// matter because a node that has left gossip would not hear that their provider or relay is back.
    fn are_listeners_unused(&self) -> bool {
        let holds_calls =
            self.node.parts.registry.has_waiting_calls() || self.pool.has_calls_awaiting_relay();
        !holds_calls && !self.node.server.expects_requests(KEEP_ALIVE_DELAY)
    }

    /// Drains the listeners that lead to this host's own servers, since no announcement keeps their clients away.
    async fn finish_local_calls(&self, started: Instant) {
        self.node.server.drain_listeners_of_local_services();
        // The wait for inbound calls may have used up the step's timeout, so this wait is timed from a later start.
        let timed_from = started + LEAVE_MIN;
        self.await_drained_calls(&[Direction::Local], timed_from).await;
    }

    /// Waits for the calls of listeners that were just drained, whose last requests need a moment to arrive.
    async fn await_drained_calls(&self, directions: &[Direction], started: Instant) {
        sleep(POLL_INTERVAL).await;
        for direction in directions {
            self.await_own_calls(StopStep::Leave(*direction), started).await;
        }
    }

    async fn connect_to_tunnel_ends(&self) -> TunnelEnds {
        let view = self.node.parts.local.view();
        TunnelEnds::connect(self.pool, &view, &self.pool.both_tunnel_ends()).await
    }

    /// Announces a closer estimate of the exit: other nodes hold calls until then, even if this node never returns.
    async fn announce_exit(&self, started: Instant, releases: bool) {
        let mut time_left = if self.may_carry_calls() { self.grace } else { Duration::ZERO };
        let detaching = self.node.server.parking().will_detach();
        if detaching || releases {
            time_left = time_left.saturating_add(DETACHING);
        }
        let exits_within = started.elapsed().saturating_add(time_left);
        self.node.publisher.announce(Departure::Leaving { exits_within, detaching, releases }).await;
    }
}

/// The parts of [`Stop::cut_over`]. `started` is the time at which that step began.
impl Stop<'_> {
    /// Ends the gossip streams, which would never end by themselves.
    async fn leave_gossip(&self) {
        if timeout(FAREWELL, self.node.parts.local.gossip.leave()).await.is_err() {
            tracing::warn!("gossip did not leave the cluster in time");
        }
    }

    /// Waits until the `server` has no connections, and the calls over connections that this node has dialled have ended.
    async fn await_closed_connections(&self, server: JoinHandle<()>) {
        let closed = async {
            if !server.is_finished() && server.await.is_err() {
                tracing::warn!("the server task panicked");
            }
            self.pool.streams().ended().await;
        };
        // Tunnels for which this node is its own relay would keep the server from stopping.
        let release = async {
            sleep(ARRIVALS_AFTER_GOAWAY).await;
            self.pool.release_own_tunnels();
        };
        // Only `closed` ends the wait; `release` runs in the background until then.
        with_background(release, closed).await;
    }

    /// Waits until the open calls have had their time and the TCP connections have detached, and logs that the rest is cut.
    async fn give_up_on_calls(&self, ends: Option<TunnelEnds>, started: Instant) {
        let calls = timeout(self.grace, self.only_expired_calls_remain());
        let (in_time, (), ()) = join3(calls, self.detach(started), self.release_tunnels(ends, started)).await;
        if in_time.is_err() || self.node.server.in_flight().has_call_older_than(self.grace) {
            tracing::warn!(
                grace_seconds = self.grace.as_secs(),
                "calls in flight did not finish; ending them"
            );
        } else {
            tracing::info!("ending the calls that are not waited for, such as long polls");
        }
    }

    /// Waits until only expired calls are open. Never returns if no call has expired, since what then keeps a connection open
    /// is a response that is still being sent. Never returns either if the end of a tunnel has not responded, so the caller
    /// needs a timeout.
    async fn only_expired_calls_remain(&self) {
        let started = Instant::now();
        let (outcome, ()) =
            tokio::join!(self.await_own_and_relayed_calls(StopStep::CutOver), sleep(STREAM_GRACE));
        if outcome != WaitOutcome::SomeExpired {
            return std::future::pending().await;
        }
        // More calls may have arrived meanwhile.
        self.await_own_calls(StopStep::CutOver, started).await;
        sleep(TUNNEL_FLUSH).await;
    }

    /// In a restart, detaches the TCP connections. That comes after the last request, which may use a TCP connection from a
    /// client's pool.
    async fn detach(&self, started: Instant) {
        let parking = self.node.server.parking();
        let has_connections = parking.will_detach();
        if has_connections {
            self.await_last_request(started).await;
        }
        parking.detach_all().await;
        if has_connections {
            sleep(TUNNEL_FLUSH).await;
        }
    }

    /// Lets the TCP connections that this node relays detach, after the last request here and at the `ends` of its tunnels.
    async fn release_tunnels(&self, ends: Option<TunnelEnds>, started: Instant) {
        let Some(mut ends) = ends else { return };
        timeout(self.grace, join(self.await_last_request(started), ends.await_calls(self.grace))).await.ok();
        let tunnels_closed = until(DETACHING, || !self.pool.relays_tcp());
        timeout(DETACHING, join(ends.release(), tunnels_closed)).await.ok();
    }

    /// Waits for this node's calls, including those that were on their way when it sent the GOAWAY.
    async fn await_last_request(&self, started: Instant) {
        sleep(ARRIVALS_AFTER_GOAWAY).await;
        self.await_own_calls(StopStep::CutOver, started).await;
    }

    /// Sends the last spans, within what is left of the grace.
    async fn flush_traces(&self, started: Instant) {
        let time_left = self.grace.saturating_sub(started.elapsed());
        if timeout(time_left, self.node.parts.tracer.close()).await.is_err() {
            tracing::warn!("the trace collector did not accept the last spans in time");
        }
    }
}

/// How a wait for calls has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitOutcome {
    /// No call from before the wait is open.
    AllEnded,
    /// A call from before the wait is still open, but has had its time.
    SomeExpired,
    /// The end of a tunnel did not respond.
    Unknown,
}

/// The waits for calls, which all steps share.
impl Stop<'_> {
    /// Whether a call is in flight here, or may be in a tunnel that this node relays.
    fn may_carry_calls(&self) -> bool {
        !self.node.server.in_flight().is_empty() || !self.pool.tunnel_ends().is_empty()
    }

    /// Waits until the calls of this node that `step` awaits have ended or expired.
    async fn await_own_calls(&self, step: StopStep, started: Instant) -> WaitOutcome {
        let has_expired = self.node.server.in_flight().wait(step, started, self.grace).await;
        if has_expired { WaitOutcome::SomeExpired } else { WaitOutcome::AllEnded }
    }

    /// Waits for this node's calls, and for the calls at the ends of its tunnels, since a relay cannot see into them.
    async fn await_own_and_relayed_calls(&self, step: StopStep) -> WaitOutcome {
        let ends = self.pool.tunnel_ends();
        let (own, relayed) = tokio::join!(
            self.await_own_calls(step, Instant::now()),
            join_all(ends.iter().map(|end| self.await_calls_at(end, step)))
        );
        if relayed.contains(&WaitOutcome::Unknown) {
            WaitOutcome::Unknown
        } else if relayed.contains(&WaitOutcome::SomeExpired) {
            WaitOutcome::SomeExpired
        } else {
            own
        }
    }

    /// Asks the `end` of a tunnel to respond when its calls have ended or expired.
    async fn await_calls_at(&self, end: &NodeId, step: StopStep) -> WaitOutcome {
        let Some(address) = self.address_of(end) else { return WaitOutcome::Unknown };
        let Ok(connection) = self.pool.get(end, address).await else { return WaitOutcome::Unknown };
        let Ok(grace_ms) = self.grace.as_millis().try_into() else { return WaitOutcome::Unknown };
        let mut request = tonic::Request::new(AwaitCallsRequest::default());
        request.get_mut().grace_ms = grace_ms;
        request.get_mut().cutting_over = step == StopStep::CutOver;
        request.set_timeout(longest(self.grace));
        let response = TunnelEndServiceClient::new(connection.channel()).await_calls(request).await;
        match response {
            Ok(response) if response.get_ref().overdue => WaitOutcome::SomeExpired,
            Ok(_) => WaitOutcome::AllEnded,
            Err(_) => WaitOutcome::Unknown,
        }
    }

    fn address_of(&self, member: &NodeId) -> Option<SocketAddr> {
        self.node.parts.local.gossip.view().borrow().members.get(member)?.address
    }
}
