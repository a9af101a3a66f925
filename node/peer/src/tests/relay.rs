//! The long timers of relays, in virtual time, and the check whether a node can be dialled.

use super::{accepting, pool};
use crate::relay::DialBackResult;
use futures_util::{StreamExt as _, stream};
use p2p_gossip::{
    engine::MemberView,
    membership::Rtt,
    record::{RecordView, Signer},
};
use p2p_proto::v1::{MemberState, NodeRecord, TunnelData};
use p2p_transport::shutdown::Shutdown;
use p2p_types::{Epoch, NodeId, address::OUTBOUND_ONLY};
use std::{future::ready, pin::pin, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout, timeout_at};

fn outbound_only(node: &NodeId) -> (NodeId, MemberView) {
    let id = format!("spiffe://shop/worker/{node}").parse().unwrap();
    let records = RecordView {
        node: NodeRecord::default(),
        services: Default::default(),
        not_granted: Vec::new(),
        signer: Signer { id, grant: None, expires_at: i64::MAX },
    };
    let member = MemberView {
        address: Some(OUTBOUND_ONLY),
        records: Arc::new(records),
        state: MemberState::Alive,
        since_unix_ms: 0,
        epoch: Epoch(1),
        current: true,
        evicted: false,
        rtt: Rtt::default(),
    };
    (node.clone(), member)
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_lasts_until_its_pings_stop() {
    const PINGS: usize = 120;
    let directory = tempfile::tempdir().unwrap();
    let relay = pool(directory.path(), 8);
    let from = "a".parse().unwrap();
    let to = "b".parse().unwrap();
    relay.cluster.view.send_replace(Arc::new([&from, &to].into_iter().map(outbound_only).collect()));
    let (_shutdown, watch) = Shutdown::new();
    let mut incoming = relay.listener(&to, watch).filter(|tunnel| ready(tunnel.id != 0));
    let pings = stream::iter(0..PINGS).then(|_| async {
        sleep(Duration::from_secs(30)).await;
        TunnelData { data: "ping".into() }
    });
    let (from_target, to_target) =
        tokio::join!(relay.forward(&from, &to, pings.chain(stream::pending()).boxed()), async {
            relay.accept_tunnel(&to, incoming.next().await.unwrap().id, stream::pending().boxed())
        },);
    let mut to_target = to_target.unwrap();
    assert_eq!(to_target.by_ref().take(PINGS).count().await, PINGS);
    let mut both = stream::select(to_target, from_target.unwrap());
    assert!(timeout(Duration::from_secs(74), both.next()).await.is_err());
    assert_eq!(timeout(Duration::from_secs(77), both.next()).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_dialable_node_notices_a_later_firewall() {
    let directory = tempfile::tempdir().unwrap();
    let pool = pool(directory.path(), 8);
    let start = Instant::now();
    let blocked = Duration::from_secs(60)..Duration::from_secs(600);
    let check = || {
        let is_blocked = blocked.contains(&start.elapsed());
        ready(if is_blocked { DialBackResult::NotReached } else { DialBackResult::Reached })
    };
    let mut checks = pin!(pool.relays.reachability.repeat_dial_checks(check));
    for (seconds, expected) in [(300, false), (310, true), (610, false)] {
        timeout_at(start + Duration::from_secs(seconds), &mut checks).await.unwrap_err();
        assert_eq!(pool.is_undialable(), expected, "after {seconds} s");
    }
}

#[tokio::test]
async fn an_open_connection_does_not_prove_that_a_node_can_be_dialled() {
    let directory = tempfile::tempdir().unwrap();
    let pool = pool(directory.path(), 8);
    let advertise = |address| {
        let (node, member) = outbound_only(&"c".parse().unwrap());
        let member = MemberView { address: Some(address), ..member };
        pool.cluster.view.send_replace(Arc::new([(node.clone(), member)].into_iter().collect()));
        node
    };
    let (open, _serving) = accepting(&pool).await;
    assert!(pool.dial_back(&advertise(open)).await);

    let (closed, _serving) = accepting(&pool).await;
    let node = advertise(closed);
    let _only_connection = pool.get(&node, closed).await.unwrap();
    assert!(!pool.dial_back(&node).await);
}
