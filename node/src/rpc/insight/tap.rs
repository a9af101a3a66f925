//! Joins the taps of all members into one stream. A slow reader backs them up, and each member then counts what it drops.
//!
//! A *tap* is a live stream of the calls that enter the cluster at a node, for `p2pctl rpc tap`.

use super::{Responses, failure_reason};
use crate::{local_node::LocalNode, rpc::members};
use futures_util::{StreamExt as _, stream};
use p2p_cluster::gossip::Gossip;
use p2p_proto::v1::{
    TapRequest, TapResponse, insight_service_client::InsightServiceClient, tap_response::Event,
};
use p2p_proxy::insight::Insight;
use p2p_types::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// How long a member has to accept a tap.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// The delay before a member's tap is reopened, and between checks for new members.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum size of a member's response, in bytes.
const RESPONSE_MAX: usize = 4096;

type Sender = mpsc::Sender<Result<TapResponse, Status>>;

pub(super) fn of_node(insight: &Arc<Insight>, request: TapRequest) -> Result<Responses, Status> {
    let tap = insight.tap(request).map_err(|fault| fault.to_status())?;
    let responses = stream::unfold(tap, async |mut tap| {
        let event = tap.next().await?;
        Some((Ok(TapResponse { event: Some(event) }), tap))
    });
    Ok(responses.boxed())
}

/// Returns once the current members are tapped, so that the caller misses no later call.
pub(super) async fn of_cluster(
    local: &LocalNode,
    insight: &Arc<Insight>,
    request: TapRequest,
) -> Result<Responses, Status> {
    let own = of_node(insight, request.clone())?;
    let (sender, others) = mpsc::channel(64);
    let (opening, mut opened) = mpsc::channel(1);
    tokio::spawn(follow_members(local.clone(), request, sender, opening));
    // Nothing is ever sent: this returns when the channel closes.
    opened.recv().await;
    Ok(stream::select(own, ReceiverStream::new(others)).boxed())
}

/// Keeps a task that taps each live member, until the reader is gone. The tasks of the first round each hold `opening` until
/// their first attempt has ended, so the channel closes when all have tried.
async fn follow_members(local: LocalNode, request: TapRequest, sender: Sender, opening: mpsc::Sender<()>) {
    let mut tasks = BTreeMap::new();
    let mut opening = Some(opening);
    loop {
        let view = local.view();
        tasks.retain(|node, _| view.members.contains_key(node));
        for (node, _) in view.members.iter().filter(|(node, member)| **node != local.id && member.may_serve())
        {
            tasks.entry(node.clone()).or_insert_with(|| {
                let task = forward_member(
                    local.gossip.clone(),
                    node.clone(),
                    request.clone(),
                    sender.clone(),
                    opening.clone(),
                );
                AbortOnDropHandle::new(tokio::spawn(task))
            });
        }
        opening = None;
        if timeout(RETRY_DELAY, sender.closed()).await.is_ok() {
            return;
        }
    }
}

/// Forwards the tap of `node` to `sender`, and reopens it whenever it ends. The reader gets a notice when the node's calls go
/// missing, and when they are back.
async fn forward_member(
    gossip: Gossip,
    node: NodeId,
    request: TapRequest,
    sender: Sender,
    mut opening: Option<mpsc::Sender<()>>,
) {
    // If the reader is gone, this task is about to be aborted.
    let send = async |event| sender.send(Ok(TapResponse { event: Some(event) })).await.unwrap_or_default();
    let mut is_missing = false;
    loop {
        let open = async {
            let is_live = gossip.view().borrow().members.get(&node).is_some_and(|member| member.may_serve());
            if !is_live {
                return Err(Status::unavailable("it is not alive"));
            }
            let client = InsightServiceClient::new(members::connect(&gossip, &node).await?);
            client.max_decoding_message_size(RESPONSE_MAX).tap_node(request.clone()).await
        };
        let opened =
            timeout(TIMEOUT, open).await.unwrap_or_else(|_| Err(Status::unavailable("no response in time")));
        drop(opening.take());
        let forward = async {
            let mut responses = opened?.into_inner();
            if is_missing {
                is_missing = false;
                send(Event::Notice(format!("The calls that enter at {node} are shown again."))).await;
            }
            while let Some(response) = responses.message().await? {
                match response.event {
                    Some(Event::Call(mut call)) => {
                        // A member may report only the calls that have entered there.
                        call.entry_node = node.to_string();
                        send(Event::Call(call)).await;
                    }
                    Some(missed @ Event::Missed(_)) => send(missed).await,
                    Some(Event::Notice(_)) | None => {}
                }
            }
            Ok(Status::unavailable("it has ended the stream"))
        };
        let status = forward.await.unwrap_or_else(|status: Status| status);
        if !is_missing {
            is_missing = true;
            send(Event::Notice(format!(
                "The calls that enter at {node} are missing: {}.",
                failure_reason(&status)
            )))
            .await;
        }
        sleep(RETRY_DELAY).await;
    }
}
