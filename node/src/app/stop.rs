//! The steps of a stop. Inbound calls may need the host's listeners, so those close last.

use super::{node::NodeParts, publish::Departure, ready::until, tunnel_ends::TunnelEnds};
use crate::{
    peer::PeerPool,
    persist::marks,
    rpc::Parts,
    server::{
        resume::DETACH_TIMEOUT,
        stop::{
            drain::{STREAM_GRACE, TUNNEL_FLUSH},
            in_flight::POLL_INTERVAL,
        },
    },
    shutdown::Phase,
};
use futures_util::future::{join, join_all, join3};
use p2p_core::{
    NodeId,
    stop::{Direction, LEAVE_MIN, Step},
};
use p2p_proto::v1::{AwaitCallsRequest, tunnel_end_service_client::TunnelEndServiceClient};
use p2p_transport::liveness::beside;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

/// Apache HttpClient reuses a connection without checking it for this long.
const KEEP_ALIVE_PAUSE: Duration = Duration::from_secs(2);
/// How long requests may still arrive after the GOAWAY.
const ARRIVALS_AFTER_GOAWAY: Duration = Duration::from_millis(500);
/// Timeout for leaving the cluster.
const FAREWELL: Duration = Duration::from_secs(1);

/// What the TCP connections of a restart may add.
const DETACHING: Duration = DETACH_TIMEOUT.saturating_add(TUNNEL_FLUSH);
const _: () = assert!(DETACHING.as_millis() == p2p_core::relay::RELEASE_MARGIN.as_millis());

/// The longest time from the announcement that a node is leaving to its exit.
fn longest_exit(grace: Duration) -> Duration {
    Step::Leave(Direction::Inbound)
        .timeout(grace)
        .saturating_add(grace)
        .saturating_add(LEAVE_MIN + FAREWELL + DETACHING)
}

/// The longest time that a stop takes.
pub(super) fn longest(grace: Duration) -> Duration {
    longest_exit(grace).saturating_add(grace)
}

pub(super) struct Stop<'a> {
    node: &'a NodeParts,
    pool: &'a Arc<PeerPool>,
    grace: Duration,
}

impl<'a> Stop<'a> {
    pub(super) fn new(node: &'a NodeParts) -> Self {
        Self { node, pool: node.shared.gossip.pool(), grace: node.live.config().shutdown_grace }
    }

    /// Saves the present members for the next start, before others stop, too.
    pub(super) async fn save_members(&self) {
        if let Some(memory) = &self.node.memory {
            memory.save().await;
        }
    }

    /// Makes this stop the node's retirement if `p2pctl leave` has asked for that.
    pub(super) async fn heed_retirement(&self) {
        let directory = self.node.live.config().state_directory;
        // `p2pctl leave` reports a request that is still there.
        if let Ok(Ok(true)) = tokio::task::spawn_blocking(move || marks::take_retirement(&directory)).await {
            tracing::info!("retiring: the other nodes will not expect this one back");
            self.node.publisher.is_retiring.send_replace(true);
        }
    }

    /// Serves as a last resort until the calls now in flight have ended or expired.
    pub(super) async fn finish(&self) {
        if self.may_carry_calls() {
            self.node.publisher.announce(Departure::Stopping).await;
            timeout(self.grace, self.await_calls(Step::Finish)).await.ok();
        }
    }

    /// Has other nodes send no more calls, and keeps the listeners open while this host's servers and clients need them.
    /// Returns the members that wait for this relay to release its tunnels.
    pub(super) async fn leave(&self) -> Option<TunnelEnds> {
        let NodeParts { server, publisher, shutdown, shared: Parts { gossip, router, .. }, .. } = self.node;
        let began = Instant::now();
        shutdown.advance(Phase::Leaving);
        if router.is_needed_only_for_tcp() && server.has_request_listeners() {
            self.finish_own_requests(began).await;
        }
        let releases = self.pool.relays_tcp();
        publisher
            .announce(Departure::Leaving {
                exits_within: longest_exit(self.grace),
                detaching: false,
                releases,
            })
            .await;
        // A refusal was logged just now.
        gossip.announce_leaving().await.ok();
        self.await_users_of_listeners(began).await;

        // No announcement keeps this host's own clients away from its servers.
        server.drain_listeners_of_local_services();
        self.drained_calls_ended(&[Direction::Local], began + LEAVE_MIN).await;

        let view = gossip.view().borrow().clone();
        let ends = if releases {
            Some(TunnelEnds::connect(self.pool, &view, &self.pool.both_tunnel_ends()).await)
        } else {
            None
        };

        // Other nodes hold calls until then, even if this one never returns.
        let rest = if self.may_carry_calls() { self.grace } else { Duration::ZERO };
        let detaching = server.parking().will_detach();
        let rest = rest.saturating_add(if detaching || releases { DETACHING } else { Duration::ZERO });
        publisher
            .announce(Departure::Leaving {
                exits_within: began.elapsed().saturating_add(rest),
                detaching,
                releases,
            })
            .await;
        ends
    }

    /// A request from this host may need its database, which other nodes stop reaching once it leaves. Such requests can
    /// therefore end first, once the inbound ones, which may need the listeners, have moved to other providers.
    async fn finish_own_requests(&self, began: Instant) {
        let NodeParts { server, publisher, .. } = self.node;
        publisher.announce(Departure::Stopping).await;
        self.await_users_of_listeners(began).await;
        server.drain_request_listeners();
        self.drained_calls_ended(&[Direction::Local, Direction::Outbound], began).await;
    }

    /// Waits until the calls that a `step` awaits have ended or expired. Returns whether one from before `began` is still open.
    async fn calls_ended(&self, step: Step, began: Instant) -> bool {
        self.node.server.in_flight().wait(step, began, self.grace).await
    }

    /// The same after listeners were drained, whose last requests need a moment to arrive.
    async fn drained_calls_ended(&self, directions: &[Direction], began: Instant) {
        sleep(POLL_INTERVAL).await;
        for direction in directions {
            self.calls_ended(Step::Leave(*direction), began).await;
        }
    }

    /// Waits until an announcement has spread, the inbound calls have ended, and nobody needs the listeners.
    async fn await_users_of_listeners(&self, began: Instant) {
        let step = Step::Leave(Direction::Inbound);
        sleep(LEAVE_MIN).await;
        self.calls_ended(step, began).await;
        until(step.timeout(self.grace).saturating_sub(began.elapsed()), || self.are_listeners_unused()).await;
    }

    /// A client may be about to reuse its connection. And once it has left, the node would not hear that the provider or relay
    /// of a held call is back.
    fn are_listeners_unused(&self) -> bool {
        let holds_calls = self.node.shared.router.registry().holds_calls() || self.pool.holds_calls();
        !holds_calls && !self.node.server.expects_requests(KEEP_ALIVE_PAUSE)
    }

    /// Stops accepting, and waits until the `server` has no connections, or only those of expired calls.
    pub(super) async fn cut_over(&self, server: JoinHandle<()>, ends: Option<TunnelEnds>) {
        let NodeParts { shutdown, shared: Parts { gossip, router, .. }, .. } = self.node;
        let began = Instant::now();
        router.close_queue();
        shutdown.advance(Phase::Draining);
        // Gossip streams would never end by themselves.
        if timeout(FAREWELL, gossip.leave()).await.is_err() {
            tracing::warn!("gossip did not leave the cluster in time");
        }
        let closed = async {
            if !server.is_finished() && server.await.is_err() {
                tracing::warn!("the server task panicked");
            }
            // Calls that arrived over connections dialled by this node.
            self.pool.streams().ended().await;
        };
        let release = async {
            sleep(ARRIVALS_AFTER_GOAWAY).await;
            self.pool.release_own_tunnels();
        };
        let calls = timeout(self.grace, self.only_expired_calls_remain());
        tokio::select! {
            biased;
            () = beside(release, closed) => {}
            (expired, (), ()) = join3(calls, self.detach(began), self.release_tunnels(ends, began)) => {
                if expired.is_err() || self.node.server.in_flight().has_call_of(self.grace) {
                    tracing::warn!(grace_seconds = self.grace.as_secs(), "calls in flight did not finish; ending them");
                } else {
                    tracing::info!("ending the calls that are not waited for, such as long polls");
                }
            }
        }
        if timeout(self.grace.saturating_sub(began.elapsed()), router.tracer().close()).await.is_err() {
            tracing::warn!("the trace collector did not accept the last spans in time");
        }
    }

    /// In a restart, detaches the TCP connections. That comes after the last request, which may use one of a pool.
    async fn detach(&self, began: Instant) {
        let server = &self.node.server;
        let has_connections = server.parking().will_detach();
        if has_connections {
            sleep(ARRIVALS_AFTER_GOAWAY).await;
            self.calls_ended(Step::CutOver, began).await;
        }
        server.parking().detach_all().await;
        if has_connections {
            sleep(TUNNEL_FLUSH).await;
        }
    }

    /// The same for the TCP connections that this node relays.
    async fn release_tunnels(&self, ends: Option<TunnelEnds>, began: Instant) {
        let Some(mut ends) = ends else { return };
        let own = async {
            sleep(ARRIVALS_AFTER_GOAWAY).await;
            self.calls_ended(Step::CutOver, began).await
        };
        timeout(self.grace, join(own, ends.await_calls(self.grace))).await.ok();
        timeout(DETACHING, join(ends.release(), until(DETACHING, || !self.pool.relays_tcp()))).await.ok();
    }

    /// Ends everything.
    pub(super) async fn exit(&self, background: impl IntoIterator<Item = JoinHandle<()>>) {
        self.node.server.parking().hand_over();
        self.node.shutdown.advance(Phase::Stopped);
        background.into_iter().for_each(|task| task.abort());
        self.node.shared.upstreams.close();
        self.pool.close();
        let Parts { audit, router, gossip, .. } = &self.node.shared;
        tokio::join!(audit.flush(), router.insight().flush(), gossip.roll_call().save());
        tracing::info!("stopped");
    }

    fn may_carry_calls(&self) -> bool {
        !self.node.server.in_flight().is_empty() || !self.pool.tunnel_ends().is_empty()
    }

    /// Never resolves without an expired call: what then keeps a connection open is a response that is still being sent.
    async fn only_expired_calls_remain(&self) {
        let began = Instant::now();
        let (has_expired, ()) = tokio::join!(self.await_calls(Step::CutOver), sleep(STREAM_GRACE));
        if has_expired != Some(true) {
            return std::future::pending().await;
        }
        // Those that have arrived since.
        self.calls_ended(Step::CutOver, began).await;
        sleep(TUNNEL_FLUSH).await;
    }

    /// Waits for this node's calls, and for those that it may relay. Returns whether one has expired, or `None` if the end of
    /// a tunnel does not respond.
    async fn await_calls(&self, step: Step) -> Option<bool> {
        let ends = self.pool.tunnel_ends();
        let (own, relayed) = tokio::join!(
            self.calls_ended(step, Instant::now()),
            join_all(ends.iter().map(|end| self.await_calls_at(end, step)))
        );
        relayed.into_iter().try_fold(own, |any, has_expired| Some(any | has_expired?))
    }

    async fn await_calls_at(&self, end: &NodeId, step: Step) -> Option<bool> {
        let address = self.node.shared.gossip.view().borrow().members.get(end)?.address?;
        let connection = self.pool.get(end, address).await.ok()?;
        let mut request = tonic::Request::new(AwaitCallsRequest::default());
        request.get_mut().grace_ms = self.grace.as_millis().try_into().ok()?;
        request.get_mut().cutting_over = step == Step::CutOver;
        request.set_timeout(longest(self.grace));
        let response = TunnelEndServiceClient::new(connection.channel()).await_calls(request).await;
        Some(response.ok()?.into_inner().overdue)
    }
}
