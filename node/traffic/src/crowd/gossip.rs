//! The gossip of the synthetic members with the one real node. They respond to its probes and requests. The members that the node
//! has dialled last also pass on every change, as its neighbours would.
//!
//! A benchmark thus measures one node in a cluster of thousands, without running thousands of nodes. The *seed* is the member at
//! which the real node joins, and which tells it of all others. A member's *state* is its signed records. A change is pushed as a
//! *version* only, and the node then requests the state.

use crate::member::Member;
use anyhow::{Context as _, bail};
use futures_util::StreamExt as _;
use p2p_gossip::{
    engine::{decode, hello, negotiate},
    membership::{LifeId, Membership},
    wire,
};
use p2p_proto::v1::{
    DigestEntry, EnforceReceipt, GossipFrame, GossipMessage, OwnerStates, gossip_message::Kind,
    gossip_service_server::GossipService,
};
use p2p_types::{ClusterId, MonotonicTime, unix::since_epoch};
use prost::Message as _;
use rand::{SeedableRng as _, rngs::StdRng};
use std::{
    cell::RefCell,
    collections::{HashMap, VecDeque},
    time::{Duration, Instant, SystemTime},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};

/// The number of states in each message of the first snapshot.
const STATES_PER_MESSAGE: usize = 128;
/// Messages above this many bytes are compressed, as by default.
const COMPRESS_ABOVE: usize = 1024;

/// How many members have a given node as a neighbour, among thousands.
const NEIGHBOURS: usize = 16;
/// The interval at which a node offers versions while changes keep coming.
const PUSH_INTERVAL: Duration = Duration::from_millis(250);

/// Sends messages to the real node, on one stream.
type Link = mpsc::UnboundedSender<Kind>;

/// The Unix time in milliseconds, rounded down to a whole second.
pub(crate) fn unix_ms() -> u64 {
    since_epoch(SystemTime::now()).as_secs() * 1000
}

/// A failure detector for the member with this `life`.
fn detector(life: &LifeId) -> Membership {
    Membership::new(life.clone(), unix_ms(), StdRng::seed_from_u64(0))
}

/// A member that pushes the changes of all members to the real node.
struct Neighbour {
    link: Link,
    unpushed: Vec<DigestEntry>,
    push_at: Instant,
}

/// All members. The first member is the real node's seed.
pub(crate) struct Crowd {
    cluster: ClusterId,
    pub(crate) members: Vec<Member>,
    index_by_node: HashMap<String, usize>,
    neighbours: VecDeque<Neighbour>,
    /// The seed's failure detection, until it has introduced everybody.
    seed: Option<Membership>,
}

impl Crowd {
    pub(crate) fn new(cluster: ClusterId, members: Vec<Member>) -> anyhow::Result<Self> {
        let (first, others) = members.split_first().context("no members")?;
        let mut seed = detector(&first.life);
        let now = MonotonicTime::default();
        // Each member announces itself to the seed, so that the seed can list them all.
        for Member { life, .. } in others {
            let mut other = detector(life);
            other.announce(now, first.life.clone());
            let (_, packet) = other.next_packet().context("no announcement")?;
            // `true`: the seed has the records of every member, and so applies the announcement at once.
            seed.receive(now, unix_ms(), &life.node, &packet, |_| true)?;
            while seed.next_packet().is_some() {}
        }
        let index_by_node =
            members.iter().enumerate().map(|(at, member)| (member.life.node.to_string(), at)).collect();
        Ok(Self { cluster, members, index_by_node, neighbours: VecDeque::new(), seed: Some(seed) })
    }

    /// Changes a record of a random member. Each neighbour whose push is due sends the versions that it has gathered.
    pub(crate) fn change(&mut self) -> anyhow::Result<()> {
        let at = rand::random_range(0..self.members.len());
        let member = &mut self.members[at];
        member.change()?;
        for Neighbour { link, unpushed, push_at } in &mut self.neighbours {
            unpushed.push(member.version());
            if *push_at > Instant::now() {
                continue;
            }
            while *push_at <= Instant::now() {
                *push_at += PUSH_INTERVAL;
            }
            let news = OwnerStates { versions: std::mem::take(unpushed), ..OwnerStates::default() };
            // The node may have closed the stream.
            link.send(Kind::States(news)).ok();
        }
        Ok(())
    }

    /// Makes the member behind `link` a neighbour of `node`. The first stream also gets the records and the list of all members.
    fn introduce(&mut self, node: &LifeId, link: &Link) -> anyhow::Result<()> {
        let push_at = Instant::now() + PUSH_INTERVAL.mul_f64(rand::random());
        self.neighbours.push_front(Neighbour { link: link.clone(), unpushed: Vec::new(), push_at });
        self.neighbours.truncate(NEIGHBOURS);
        let Some(mut seed) = self.seed.take() else { return Ok(()) };
        for chunk in self.members.chunks(STATES_PER_MESSAGE) {
            link.send(response(chunk.iter()))?;
        }
        for part in seed.list_for(node) {
            link.send(Kind::MemberList(part))?;
        }
        Ok(())
    }
}

/// A message with the states of `members`, marked as the response to a request.
fn response<'a>(members: impl Iterator<Item = &'a Member>) -> Kind {
    let states = members.map(|member| member.state.clone()).collect();
    Kind::States(OwnerStates { states, answer: true, versions: Vec::new() })
}

/// A gossip stream that the real node has opened to a member.
pub(crate) struct OpenedStream {
    member_index: usize,
    frames: Streaming<GossipFrame>,
    link: Link,
}

/// The gossip service of one member.
pub(crate) struct MemberService {
    pub(crate) member_index: usize,
    /// Hands each new stream to the main task, which owns the [`Crowd`].
    pub(crate) streams: mpsc::UnboundedSender<OpenedStream>,
}

#[tonic::async_trait]
impl GossipService for MemberService {
    type ExchangeStream = BoxStream<GossipFrame>;

    async fn exchange(
        &self,
        request: Request<Streaming<GossipFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let (link, messages) = mpsc::unbounded_channel();
        let stream = OpenedStream { member_index: self.member_index, frames: request.into_inner(), link };
        self.streams.send(stream).map_err(|_| Status::unavailable("stopping"))?;
        let seal = |kind| {
            wire::seal(GossipMessage { kind: Some(kind) }.encode_to_vec().into(), Some(COMPRESS_ABOVE))
        };
        Ok(Response::new(UnboundedReceiverStream::new(messages).map(seal).map(Ok).boxed()))
    }

    async fn enforce(&self, _: Request<GossipFrame>) -> Result<Response<EnforceReceipt>, Status> {
        Err(Status::unimplemented("a synthetic member enforces nothing"))
    }
}

async fn next(frames: &mut Streaming<GossipFrame>) -> anyhow::Result<Option<Kind>> {
    let frame = frames.message().await?.context("the stream has ended")?;
    Ok(decode(&wire::open(frame)?)?)
}

/// Runs the gossip of one member until the node ends the stream.
pub(crate) async fn serve_stream(
    crowd: &RefCell<Crowd>,
    OpenedStream { member_index, mut frames, link }: OpenedStream,
) -> anyhow::Result<()> {
    let cluster = crowd.borrow().cluster.clone();
    let life = crowd.borrow().members[member_index].life.clone();
    let Some(Kind::Hello(node_hello)) = next(&mut frames).await? else { bail!("no hello") };
    let node = negotiate(&cluster, &life.node, &node_hello.node_id.parse()?, &node_hello)?.identity;
    link.send(Kind::Hello(hello(&cluster, &life, None)))?;
    crowd.borrow_mut().introduce(&node, &link)?;
    link.send(Kind::StatesRequest(p2p_proto::v1::StatesRequest { owners: vec![node_hello.node_id] }))?;
    let mut detector = detector(&life);
    let started_at = Instant::now();
    loop {
        let message = next(&mut frames).await?;
        let crowd = crowd.borrow();
        // This detector only responds to probes. It claims to have no member's records (`false`), and so applies no gossip about
        // other members.
        if let Some(Kind::Membership(packet)) = &message {
            detector
                .receive(MonotonicTime::at(started_at.elapsed()), unix_ms(), &node.node, packet, |_| false)
                .ok();
            while let Some((_, packet)) = detector.next_packet() {
                link.send(Kind::Membership(packet))?;
            }
        } else if let Some(Kind::StatesRequest(request)) = &message {
            let indices = request.owners.iter().filter_map(|owner| crowd.index_by_node.get(owner));
            link.send(response(indices.map(|at| &crowd.members[*at])))?;
        }
    }
}
