//! Seeded histories of a cluster with two coordinators, beside a model of which credentials are valid.
//!
//! In a partition the two sides run in turns, so neither hears the other. `TRUST_SEEDS=0..50` runs other histories.

use crate::{
    support::{Binary, Certificates, Client, NodeConfig, TestNode, eventually},
    trust::{admits, evict, issue_admin, joining, kill, revoke_admin},
};
use p2p_identity::{UnixTime, pem};
use p2p_proto::v1::{
    CreateJoinTokenRequest, KeepBansRequest, MemberState, RenewRequest,
    enrollment_service_client::EnrollmentServiceClient, revoke_token_request::What,
    trust_service_client::TrustServiceClient,
};
use rand::{
    RngExt as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IteratorRandom as _, SliceRandom as _},
};
use rustix::process::Signal;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};
use tonic::{Code, Status};

const COORDINATORS: [&str; 2] = ["c1", "c2"];

/// A certificate and its key.
type Pair = (String, String);

#[derive(Clone, Copy, Debug)]
enum Step {
    Join,
    Replace,
    Evict,
    Renew,
    IssueToken,
    RevokeToken,
    RevokeAdmin,
    RunCopy,
    Restart,
    RestoreWorker,
    RestoreCoordinator,
    Partition,
}

/// The operations that one side of a partition performs.
const OPERATIONS: [Step; 7] = [
    Step::Join,
    Step::Replace,
    Step::Evict,
    Step::Renew,
    Step::IssueToken,
    Step::RevokeToken,
    Step::RevokeAdmin,
];
const FAULTS: [Step; 5] =
    [Step::RunCopy, Step::Restart, Step::RestoreWorker, Step::RestoreCoordinator, Step::Partition];

struct History {
    random: StdRng,
    certificates: Certificates,
    running: BTreeMap<String, TestNode>,
    joins: usize,
    /// Earlier keys of running workers.
    superseded: Vec<(String, Pair)>,
    /// Keys of evicted and replaced workers, and of revoked admins.
    banned: Vec<(String, Pair)>,
    admin: Pair,
    /// Each token with its issuer, and whether it is valid.
    tokens: Vec<(String, &'static str, bool)>,
}

fn pair_of(node: &TestNode) -> Pair {
    ["node_cert.pem", "node_key.pem"].map(|file| fs::read_to_string(node.file(file)).expect("a file")).into()
}

fn with_fixed_port(config: NodeConfig) -> NodeConfig {
    config.set("port", &p2p_testkit::reserve_port().to_string())
}

/// Certificates are dated in seconds.
async fn next_second() {
    let now = UnixTime::now();
    eventually("the next second", async || (UnixTime::now() > now).then_some(()).ok_or_else(String::new))
        .await;
}

impl History {
    async fn start(seed: u64) -> Self {
        let certificates = Certificates::new(&["c1:coordinator"]);
        let mut c1 = TestNode::start(Binary::Node, with_fixed_port(certificates.config("c1"))).await;
        let request = CreateJoinTokenRequest {
            role: "coordinator".to_owned(),
            node_id: "c2".to_owned(),
            ..Default::default()
        };
        let c2 = joining(&certificates, &certificates.client(&c1, "admin").await, "c2", request).await;
        let mut c2 = TestNode::start(Binary::Node, with_fixed_port(c2)).await;
        c1.config = c1.config.clone().seeds(&[&c2.address.to_string()]);
        c2.config = c2.config.clone().seeds(&[&c1.address.to_string()]);
        Self {
            random: StdRng::seed_from_u64(seed),
            admin: issue_admin(&certificates, "ann"),
            certificates,
            running: [("c1".to_owned(), c1), ("c2".to_owned(), c2)].into(),
            joins: 0,
            superseded: Vec::new(),
            banned: Vec::new(),
            tokens: Vec::new(),
        }
    }

    async fn at(&self, node: &str) -> Client {
        self.certificates.client(&self.running[node], "admin").await
    }

    fn workers(&self) -> Vec<String> {
        self.running.keys().filter(|name| name.starts_with('w')).cloned().collect()
    }

    async fn stop(&mut self, name: &str) -> TestNode {
        let mut node = self.running.remove(name).expect("it runs");
        node.signal(Signal::TERM);
        node.ends().await;
        node
    }

    async fn resume(&mut self, node: TestNode) {
        self.running.insert(node.config.name.clone(), node.start_again(Binary::Node).await);
    }

    async fn join(&mut self, name: &str, at: &str, replace: bool) {
        let request = CreateJoinTokenRequest { node_id: name.to_owned(), replace, ..Default::default() };
        let config = joining(&self.certificates, &self.at(at).await, name, request).await;
        self.running.insert(name.to_owned(), TestNode::start(Binary::Node, with_fixed_port(config)).await);
    }

    async fn join_new(&mut self, at: &str) -> String {
        self.joins += 1;
        let name = format!("w{}", self.joins);
        self.join(&name, at, false).await;
        name
    }

    async fn some_worker(&mut self, at: &str) -> String {
        match self.workers().into_iter().choose(&mut self.random) {
            Some(name) => name,
            None => self.join_new(at).await,
        }
    }

    async fn renewal(&self, pair: &Pair, at: &str) -> Result<Pair, Status> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let csr = rcgen::CertificateParams::default().serialize_request(&key).expect("a request");
        let client = Client::connect_lazily(
            self.running[at].address,
            &self.certificates.read("ca_cert.pem"),
            pair.clone(),
        );
        let request = RenewRequest { csr: csr.der().to_vec().into() };
        let chain =
            EnrollmentServiceClient::new(client.channel).renew(request).await?.into_inner().certificate_chain;
        Ok((chain.iter().map(|der| pem::to_text(der)).collect(), key.serialize_pem()))
    }

    /// Restarts a worker with other files.
    async fn install(&mut self, name: &str, pair: &Pair) {
        let node = self.stop(name).await;
        self.superseded.push((name.to_owned(), pair_of(&node)));
        fs::write(node.file("node_cert.pem"), &pair.0).expect("written");
        fs::write(node.file("node_key.pem"), &pair.1).expect("written");
        self.resume(node).await;
        self.meet().await;
    }

    /// Returns the worker's former files.
    async fn renew(&mut self, name: &str, at: &str) -> Pair {
        next_second().await;
        let former = pair_of(&self.running[name]);
        let renewed = self.renewal(&former, at).await.expect("the rightful holder renews");
        self.install(name, &renewed).await;
        former
    }

    async fn ban(&mut self, name: &str) {
        let node = self.stop(name).await;
        self.banned.push((name.to_owned(), pair_of(&node)));
        self.superseded.retain(|(holder, _)| holder != name);
    }

    #[expect(clippy::print_stdout, reason = "shown if the test fails")]
    async fn take(&mut self, step: Step, at: &'static str) {
        let worker = self.some_worker(at).await;
        println!("{step:?} at {at}, with {worker}");
        match step {
            Step::Join => drop(self.join_new(at).await),
            Step::Replace => {
                self.ban(&worker).await;
                self.join(&worker, at, true).await;
            }
            Step::Evict => {
                self.ban(&worker).await;
                evict(&self.at(at).await, &worker).await;
            }
            Step::Renew => drop(self.renew(&worker, at).await),
            Step::IssueToken | Step::RevokeToken => {
                let admin = self.at(at).await;
                let token = admin.issue("ci", &["*"]).await.expect("a token");
                let is_valid = matches!(step, Step::IssueToken);
                if !is_valid {
                    admin.revoke(What::Token(token.clone())).await.expect("revoked");
                }
                self.tokens.push((token, at, is_valid));
            }
            Step::RevokeAdmin if at == "c2" => {
                assert_eq!(revoke_admin(&self.at(at).await, "ann").await, Err(Code::FailedPrecondition));
            }
            Step::RevokeAdmin => {
                assert_eq!(revoke_admin(&self.at(at).await, "ann").await, Ok(()));
                let later = issue_admin(&self.certificates, "ann");
                self.banned.push(("ann".to_owned(), std::mem::replace(&mut self.admin, later)));
            }
            Step::RunCopy => self.run_copy(&worker, at).await,
            Step::Restart => {
                let name = self.running.keys().choose(&mut self.random).expect("a node").clone();
                let mut node = self.running.remove(&name).expect("it runs");
                kill(&mut node).await;
                self.resume(node).await;
            }
            Step::RestoreWorker => {
                let snapshot = self.renew(&worker, at).await;
                self.install(&worker, &snapshot).await;
                self.renew(&worker, at).await;
            }
            Step::RestoreCoordinator => {
                let node = self.stop(at).await;
                fs::remove_dir_all(node.state_directory()).expect("removed");
                self.resume(node).await;
            }
            Step::Partition => Box::pin(self.partition()).await,
        }
        self.meet().await;
    }

    /// A copy of old files becomes the member, and contacts a coordinator that has missed the renewal.
    async fn run_copy(&mut self, worker: &str, at: &str) {
        let absent = self.stop(if at == "c1" { "c2" } else { "c1" }).await;
        let old = self.renew(worker, at).await;
        let original = self.stop(worker).await;
        fs::write(self.certificates.path(&format!("{worker}_cert.pem")), &old.0).expect("written");
        crate::support::write_with_mode(&self.certificates.path(&format!("{worker}_key.pem")), &old.1, 0o600);
        let copy = self.certificates.config(worker).seeds(&[&self.running[at].address.to_string()]);
        self.running.insert(worker.to_owned(), TestNode::start(Binary::Node, copy).await);
        self.resume(absent).await;
        self.meet().await;
        for coordinator in COORDINATORS {
            self.check_refused(worker, &old, coordinator).await;
        }
        self.stop(worker).await;
        self.resume(original).await;
    }

    async fn partition(&mut self) {
        let mut waiting = vec![self.stop("c2").await];
        for worker in self.workers() {
            if self.random.random() {
                waiting.push(self.stop(&worker).await);
            }
        }
        for at in COORDINATORS {
            for _ in 0..2 {
                let step = OPERATIONS.into_iter().choose(&mut self.random).expect("a step");
                self.take(step, at).await;
            }
            let next = std::mem::take(&mut waiting);
            while let Some(name) = self.running.keys().next().filter(|_| at == "c1").cloned() {
                waiting.push(self.stop(&name).await);
            }
            for node in next {
                self.resume(node).await;
            }
            self.meet().await;
        }
    }

    async fn meet(&self) {
        for node in self.running.keys() {
            let admin = self.at(node).await;
            for member in self.running.keys() {
                admin.awaits_state(member, MemberState::Alive).await;
            }
        }
    }

    async fn check_refused(&self, worker: &str, pair: &Pair, at: &str) {
        let refusal = self.renewal(pair, at).await.err().map(|status| status.code());
        assert_eq!(refusal, Some(Code::PermissionDenied), "an old key of {worker} at {at}");
    }

    async fn check_agreement(&self) {
        for (name, node) in &self.running {
            let admin = self.at(name).await;
            eventually(&format!("{name} to agree with the model"), async || {
                for (token, issuer, is_valid) in &self.tokens {
                    let verdict = admin.verdict(token).await?;
                    if verdict.is_empty() != *is_valid {
                        return Err(format!("a token of {issuer} is {verdict:?}"));
                    }
                }
                for (holder, pair) in &self.banned {
                    if admits(&self.certificates, node, pair).await {
                        return Err(format!("a banned key of {holder} is admitted"));
                    }
                }
                Ok(())
            })
            .await;
            assert!(admits(&self.certificates, node, &self.admin).await);
        }
    }

    /// Only the bans that the response names may end with the first coordinator.
    async fn lose_first_coordinator(&mut self, keeps_bans: bool) {
        self.stop("c1").await;
        let admin = self.at("c2").await;
        let request = KeepBansRequest { node_id: "c1".to_owned(), dry_run: !keeps_bans };
        let listed = TrustServiceClient::new(admin.channel.clone())
            .keep_bans(request)
            .await
            .expect("listed")
            .into_inner();
        let changes = evict(&admin, "c1").await.ban_changes.expect("changes");
        let lifted = BTreeSet::from_iter([changes.readmitted, changes.former_holders].concat());
        let announced = [listed.evicted, listed.reassigned].concat();
        assert_eq!(lifted, announced.into_iter().filter(|_| !keeps_bans).collect());
        self.banned.retain(|(holder, _)| !lifted.contains(holder));
        self.tokens.iter_mut().for_each(|(_, issuer, is_valid)| *is_valid &= *issuer != "c1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_history_lets_anybody_back_in_or_locks_a_rightful_holder_out() {
    let seeds = std::env::var("TRUST_SEEDS").unwrap_or_else(|_| "0..2".to_owned());
    let (first, end) = seeds.split_once("..").expect("a range");
    for seed in first.parse::<u64>().expect("a seed")..end.parse().expect("a seed") {
        println!("seed {seed}");
        let mut history = History::start(seed).await;
        for at in COORDINATORS {
            history.take(Step::IssueToken, at).await;
        }
        let mut steps = [&OPERATIONS[..], &FAULTS[..]].concat();
        steps.shuffle(&mut history.random);
        for step in steps {
            // A restore loses what has reached nobody else.
            if matches!(step, Step::RestoreCoordinator) {
                history.check_agreement().await;
            }
            let at = COORDINATORS[history.random.random_range(0..2)];
            history.take(step, at).await;
        }
        history.check_agreement().await;
        for (worker, pair) in &history.superseded {
            for at in COORDINATORS {
                history.check_refused(worker, pair, at).await;
            }
        }
        history.lose_first_coordinator(seed % 2 == 0).await;
        history.take(Step::Join, "c2").await;
        history.check_agreement().await;
        for worker in history.workers() {
            history
                .renewal(&pair_of(&history.running[&worker]), "c2")
                .await
                .expect("the rightful holder renews");
        }
    }
}
