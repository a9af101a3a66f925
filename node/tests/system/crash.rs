//! kill -9 at any moment, under load: everything acknowledged is there after the restart, and every file is readable.
//!
//! A short version of scripts/checks/crash_loop.py.

use crate::support::{Binary, Certificates, Client, TestNode, sample};
use p2p_proto::v1::{
    ListRevocationsRequest, auth_service_client::AuthServiceClient, revoke_token_request::What,
};
use rand::RngExt as _;
use rustix::process::Signal;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::task::JoinSet;

const ROUNDS: usize = 8;
const CALLERS: usize = 16;

/// Revokes tokens until the node is gone, and records each acknowledged revocation.
async fn revoke(client: Client, caller: String, acknowledged: Arc<Mutex<BTreeSet<String>>>) {
    for number in 0.. {
        let jti = format!("{caller}-{number}");
        if client.revoke(What::Jti(jti.clone())).await.is_err() {
            return;
        }
        acknowledged.lock().expect("not poisoned").insert(jti);
    }
}

async fn revoked(client: &Client) -> BTreeSet<String> {
    let mut service = AuthServiceClient::new(client.channel.clone());
    let listed = service.list_revocations(ListRevocationsRequest {}).await.expect("listed").into_inner();
    assert!(!listed.truncated, "more than an answer holds");
    listed.revocations.into_iter().map(|row| row.name).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_revocation_is_lost_and_no_file_is_damaged_by_kill_9() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    // Frequent saves, so that some are interrupted, too.
    let config = certificates.config("c1").set("state_autosave_interval", "50ms");
    let mut node = TestNode::start(Binary::Node, config).await;
    let acknowledged = Arc::new(Mutex::new(BTreeSet::new()));
    let mut epoch = 0;
    for round in 0..ROUNDS {
        let admin = certificates.client(&node, "admin").await;
        let stored = revoked(&admin).await;
        let lost: Vec<String> =
            acknowledged.lock().expect("not poisoned").difference(&stored).cloned().collect();
        assert!(lost.is_empty(), "round {round}: lost {lost:?} of {}", stored.len());
        let metrics = admin.metrics().await;
        assert_eq!(sample(&metrics, "p2p_revocations_incomplete"), Some(0.0));
        let own = &admin.members().await.expect("listed")[0];
        assert!(own.epoch > epoch, "{} is not above {epoch}", own.epoch);
        epoch = own.epoch;

        // So that even a round that is cut short at once has something to lose.
        let before = acknowledged.lock().expect("not poisoned").len();
        let mut callers = JoinSet::new();
        for caller in 0..CALLERS {
            callers.spawn(revoke(admin.clone(), format!("{round}-{caller}"), acknowledged.clone()));
        }
        crate::support::eventually("an acknowledged revocation", async || {
            let count = acknowledged.lock().expect("not poisoned").len();
            if count > before { Ok(()) } else { Err("none in this round".to_owned()) }
        })
        .await;
        // The random delay hits appends, saves, and the time in between.
        tokio::time::sleep(Duration::from_millis(rand::rng().random_range(20..200))).await;
        node.signal(Signal::KILL);
        node.ends().await;
        callers.join_all().await;
        node = node.start_again(Binary::Node).await;
    }
    for entry in std::fs::read_dir(node.state_directory()).expect("listed") {
        let name = entry.expect("an entry").file_name().into_string().expect("text");
        assert!(!name.contains(".corrupt-"), "{name}");
    }
}
