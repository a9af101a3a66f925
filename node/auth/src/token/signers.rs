//! The token signing keys of all coordinators.
//!
//! A coordinator publishes the certificates of its keys in its node record. Each key is accepted only if the CA certified
//! it for token signing: a stolen worker has no such certificate. A known key is stored on disk, and kept until its
//! certificate expires or is no longer trusted, or its coordinator has too many keys that expire later.
//! A key that its coordinator no longer publishes is *orphaned*. Another member then publishes it, for nodes that start later.
//! An *offer* is a certificate chain from a node record or the disk, which becomes a known key once it is verified.

use super::{key::VerifyingKey, verifier::Verifier};
use arc_swap::ArcSwap;
use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use p2p_gossip::engine::View;
use p2p_identity::{IdentityStore, PeerCertificate, Trust, UnixTime, Usage};
use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_proto::v1::TokenSigner;
use p2p_types::{NodeId, Role, SpiffeId, lock};
use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::sync::watch;

/// The maximum number of known keys.
pub(crate) const MAX_SIGNERS: usize = 1_024;
/// The maximum number of keys that one coordinator may publish; two overlap during a rotation.
pub(crate) const MAX_PUBLISHED: usize = 8;
/// The maximum number of known keys of one coordinator, so that a stolen coordinator cannot crowd out the others.
const MAX_PER_ISSUER: usize = 32;
/// The file's name in the state directory.
pub(crate) const FILE: &str = "token_signers.json";
/// The interval for dropping expired keys and checking for changed trust.
const TICK: Duration = Duration::from_secs(20);

/// A certificate chain, DER, leaf first.
pub type Chain = Vec<Vec<u8>>;

/// A token signing key, verified by its certificate.
#[derive(Clone, Debug)]
pub struct Signer {
    /// The coordinator, which is the `iss` of its tokens.
    pub issuer: SpiffeId,
    /// The key.
    pub key: VerifyingKey,
    /// The last second of its certificate's validity, Unix time.
    pub not_after: u64,
    chain: Chain,
}

/// What is remembered between updates, so that no chain is verified again without cause.
#[derive(Default)]
struct VerificationState {
    /// The trust with which all known keys were verified.
    trust: Option<Arc<Trust>>,
    /// Fingerprints of rejected chains, with the Unix time of the rejection. Each chain is logged once, and verified again only
    /// after a [`TICK`], since the clock may have been wrong.
    refused: BTreeMap<[u8; 32], u64>,
    /// The evicted nodes at the time of verification.
    bans: Option<Arc<BTreeSet<NodeId>>>,
}

impl VerificationState {
    /// Records `trust` and its evicted nodes. Returns whether either has changed, so that all keys must be verified again.
    fn update_trust(&mut self, trust: &Arc<Trust>) -> bool {
        let bans = trust.bans().snapshot();
        let has_same_trust = self.trust.as_ref().is_some_and(|known| Arc::ptr_eq(known, trust));
        let has_same_bans = self.bans.as_ref().is_some_and(|known| Arc::ptr_eq(known, &bans));
        if has_same_trust && has_same_bans {
            return false;
        }
        self.refused.clear();
        self.trust = Some(trust.clone());
        self.bans = Some(bans);
        true
    }

    fn was_refused_recently(&self, fingerprint: &[u8; 32], now: UnixTime) -> bool {
        let Some(refused_at) = self.refused.get(fingerprint) else { return false };
        refused_at.abs_diff(now.as_secs()) < TICK.as_secs()
    }

    /// Remembers the refusal of a chain. Returns whether this is the chain's first refusal.
    fn record_refusal(&mut self, fingerprint: [u8; 32], now: UnixTime) -> bool {
        let is_first = !self.refused.contains_key(&fingerprint);
        // A full table is cleared, to bound its memory. The forgotten chains are merely verified and logged once more.
        if self.refused.len() >= MAX_SIGNERS {
            self.refused.clear();
        }
        self.refused.insert(fingerprint, now.as_secs());
        is_first
    }
}

/// All keys with which this node verifies tokens.
#[derive(Default)]
pub struct Signers {
    known: ArcSwap<HashMap<Box<str>, Arc<Signer>>>,
    verification: Mutex<VerificationState>,
    count: Gauge,
}

impl std::fmt::Debug for Signers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Signers").field(&self.known.load().len()).finish()
    }
}

impl Signers {
    /// The key with the id `kid`, if its certificate has not expired.
    pub(crate) fn find(&self, kid: &str, now: u64) -> Option<Arc<Signer>> {
        self.known.load().get(kid).filter(|signer| now <= signer.not_after).cloned()
    }

    /// All keys, ordered by thumbprint.
    pub fn all(&self) -> Vec<Arc<Signer>> {
        let known = self.known.load();
        known.iter().collect::<BTreeMap<_, _>>().into_values().cloned().collect()
    }

    /// The gauge of known keys.
    pub(super) fn count(&self) -> Gauge {
        self.count.clone()
    }

    /// Updates the keys from what the cluster publishes, the current trust and the time. Returns whether any key was
    /// added or removed.
    pub(crate) fn learn(&self, view: &View, trust: &Arc<Trust>, now: UnixTime) -> bool {
        let published = view.members.iter().filter(|(_, member)| member.role() == Role::Coordinator);
        let offers = published.flat_map(|(node, member)| {
            let signers = member.records.node.token_signers.iter().take(MAX_PUBLISHED);
            signers.map(move |signer| (Some(node), chain_of(signer)))
        });
        self.update(offers, trust, now)
    }

    /// Adds the unknown keys that members publish for coordinators. Returns whether any key was added or removed.
    ///
    /// The node's publisher (`app/publish.rs`) calls this; `follow` does not.
    pub fn learn_orphaned(&self, view: &View, trust: &Arc<Trust>, now: UnixTime) -> bool {
        let mut offers = Vec::new();
        for member in view.members.values().filter(|member| !member.evicted) {
            for signer in member.records.node.orphaned_signers.iter().take(MAX_PUBLISHED) {
                let chain = chain_of(signer);
                if self.is_worth_verifying(&chain, trust) {
                    offers.push((None, chain));
                }
            }
        }
        self.update(offers.into_iter(), trust, now)
    }

    /// Whether `chain` has a key that is not known yet, of a coordinator that is not evicted.
    fn is_worth_verifying(&self, chain: &Chain, trust: &Trust) -> bool {
        let Some(leaf) = leaf_of(chain) else { return false };
        // The publisher may not have heard of an eviction yet.
        if trust.bans().contains(&leaf.spiffe.name) {
            return false;
        }
        let Some(key) = VerifyingKey::from_spki(&leaf.public_key) else { return false };
        !self.known.load().contains_key(key.kid())
    }

    /// The keys that `own` should publish: the keys that neither their coordinator nor another live member publishes.
    pub fn orphaned(&self, view: &View, own: &NodeId) -> Vec<TokenSigner> {
        let all = self.all();
        let to_publish = all.iter().filter(|signer| should_publish(own, signer, view)).take(MAX_PUBLISHED);
        to_publish
            .map(|signer| TokenSigner {
                certificate_chain: signer.chain.iter().cloned().map(Into::into).collect(),
            })
            .collect()
    }

    /// Adds keys that were known before a restart, or that this node has just created.
    pub fn restore(&self, chains: &[Chain], trust: &Arc<Trust>, now: UnixTime) -> bool {
        self.update(chains.iter().map(|chain| (None, chain.clone())), trust, now)
    }

    /// Drops the keys that have expired or are no longer trusted, and adds the `offers` that prove to be token signers. An offer
    /// with a publisher must be that node's own key. Returns whether the keys have changed.
    fn update<'a>(
        &self,
        offers: impl Iterator<Item = (Option<&'a NodeId>, Chain)>,
        trust: &Arc<Trust>,
        now: UnixTime,
    ) -> bool {
        let mut verification = lock(&self.verification);
        let before = self.known.load();
        let mut known = HashMap::clone(&before);
        // 1. Drop the keys that have expired, or that a change of trust has invalidated.
        known.retain(|_, signer| now.as_secs() <= signer.not_after);
        if verification.update_trust(trust) {
            known.retain(|_, signer| verify_signer(&signer.chain, None, trust, now).is_ok());
        }
        let mut changed = known.len() != before.len();
        // 2. Verify and add the offers, except chains that are known or were refused recently.
        for (publisher, chain) in offers {
            if known.values().any(|signer| signer.chain == chain) {
                continue;
            }
            let offer_id = fingerprint(publisher, &chain);
            if verification.was_refused_recently(&offer_id, now) {
                continue;
            }
            match verify_signer(&chain, publisher, trust, now) {
                Ok(signer) if known.len() < MAX_SIGNERS => {
                    // A renewed certificate replaces the previous one of the same key.
                    changed |= insert(&mut known, signer);
                }
                Ok(_) => p2p_types::warn!(limit = MAX_SIGNERS, "too many token signers; one is left out"),
                Err(reason) => {
                    let is_first_refusal = verification.record_refusal(offer_id, now);
                    // Expiry is not logged: every key expires a moment before its coordinator stops publishing it.
                    let has_expired = leaf_of(&chain).is_some_and(|leaf| now > leaf.not_after);
                    if is_first_refusal && !has_expired {
                        let publisher = publisher.map_or("the disk or a member", NodeId::as_str);
                        p2p_types::warn!(publisher, why = reason, "a token signer is not trusted");
                    }
                }
            }
        }
        if changed {
            self.count.set(i64::try_from(known.len()).unwrap_or(i64::MAX));
            self.known.store(Arc::new(known));
        }
        changed
    }

    fn chains(&self) -> Vec<Chain> {
        self.all().iter().map(|signer| signer.chain.clone()).collect()
    }
}

/// Whether the node `own` should publish the orphaned `signer`. If several members have started to publish it at once, the member
/// with the lowest name continues.
fn should_publish(own: &NodeId, signer: &Signer, view: &View) -> bool {
    // The record of a coordinator that is down expires with its certificate, so that record is ignored.
    if let Some(issuer) = view.members.get(&signer.issuer.name)
        && issuer.may_serve()
        && is_among(&issuer.records.node.token_signers, signer)
    {
        return false;
    }
    // Members are ordered by name, so the first publisher has the lowest name.
    for (node, member) in view.members.iter() {
        if member.may_serve() && is_among(&member.records.node.orphaned_signers, signer) {
            return node == own;
        }
    }
    true
}

fn is_among(published: &[TokenSigner], signer: &Signer) -> bool {
    published.iter().take(MAX_PUBLISHED).any(|known| known.certificate_chain == signer.chain)
}

fn leaf_of(chain: &Chain) -> Option<PeerCertificate> {
    PeerCertificate::parse(chain.first()?).ok()
}

fn chain_of(signer: &TokenSigner) -> Chain {
    signer.certificate_chain.iter().map(|der| der.to_vec()).collect()
}

/// Adds `signer` to the `known` keys. Beyond a coordinator's limit, its key that expires first is dropped. Returns whether
/// `signer` stays.
fn insert(known: &mut HashMap<Box<str>, Arc<Signer>>, signer: Signer) -> bool {
    let signer = Arc::new(signer);
    known.insert(signer.key.kid().into(), signer.clone());
    let of_issuer = known.iter().filter(|(_, other)| other.issuer == signer.issuer);
    let by_expiry: BTreeSet<_> = of_issuer.map(|(kid, other)| (other.not_after, kid.clone())).collect();
    // This entry exists only if the issuer has one key too many, and is then the first to expire.
    if let Some((_, kid)) = by_expiry.iter().nth_back(MAX_PER_ISSUER) {
        known.remove(kid);
    }
    known.contains_key(signer.key.kid())
}

/// Verifies that a chain is a token signer's and, if `publisher` is given, that publisher's own. The name is checked
/// first, because that is cheap.
fn verify_signer(
    chain: &Chain,
    publisher: Option<&NodeId>,
    trust: &Trust,
    now: UnixTime,
) -> Result<Signer, String> {
    let leaf = chain.first().ok_or("no certificate")?;
    let claimed = PeerCertificate::parse(leaf).map_err(|error| error.to_string())?;
    if publisher.is_some_and(|publisher| *publisher != claimed.spiffe.name) {
        return Err(format!("it is {}'s, not its publisher's", claimed.spiffe));
    }
    let certificate = trust.verify(chain, Usage::TokenSigning, now).map_err(|error| error.to_string())?;
    let key = VerifyingKey::from_spki(&certificate.public_key).ok_or("its key is not Ed25519 or P-256")?;
    let SpiffeId { cluster, name, .. } = certificate.spiffe;
    let issuer = SpiffeId::new(cluster, Role::Coordinator, name);
    Ok(Signer { issuer, key, not_after: certificate.not_after.as_secs(), chain: chain.clone() })
}

/// Identifies an offer of `chain` by `publisher`, so that its refusal can be remembered.
fn fingerprint(publisher: Option<&NodeId>, chain: &Chain) -> [u8; 32] {
    let mut text = publisher.map_or("", NodeId::as_str).as_bytes().to_vec();
    for der in chain {
        text.push(0);
        text.extend_from_slice(digest(&SHA256, der).as_ref());
    }
    digest(&SHA256, &text).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The contents of [`FILE`].
#[derive(Debug, Default, Serialize, Deserialize)]
struct SignersState {
    /// The chains, each certificate as base64 of its DER.
    #[serde(default)]
    signers: Vec<Vec<String>>,
}

/// The keys on disk, so that tokens can be verified after a restart while every coordinator is down. They are verified
/// again when loaded.
#[derive(Debug)]
pub struct SignerFile(StateFile<SignersState>);

impl SignerFile {
    /// Reads the file in `directory`. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// If the file exists but cannot be read.
    pub fn load(directory: &StateDirectory) -> Result<(Self, Vec<Chain>), PersistError> {
        let (file, loaded) = StateFile::<SignersState>::load(directory, FILE)?;
        let state = match loaded {
            Loaded::Ok(state) => state,
            // Lost keys are learned again from the first peer.
            Loaded::Missing | Loaded::Corrupt { .. } => SignersState::default(),
        };
        let decode =
            |chain: &Vec<String>| chain.iter().map(|der| STANDARD.decode(der)).collect::<Result<_, _>>();
        let chains = state.signers.iter().take(MAX_SIGNERS).filter_map(|chain| decode(chain).ok()).collect();
        Ok((Self(file), chains))
    }

    fn save(&self, chains: &[Chain]) -> Result<(), PersistError> {
        let encode = |chain: &Chain| chain.iter().map(|der| STANDARD.encode(der)).collect();
        self.0.save(&SignersState { signers: chains.iter().map(encode).collect() })
    }
}

/// Keeps the verifier's keys up to date with the cluster, and on disk, for as long as the node runs.
pub async fn follow(
    verifier: Arc<Verifier>,
    identity: Arc<IdentityStore>,
    mut view: watch::Receiver<Arc<View>>,
    file: SignerFile,
) {
    let file = Arc::new(file);
    let mut saved = verifier.signers().chains();
    loop {
        let current = view.borrow_and_update().clone();
        if verifier.signers().learn(&current, &identity.current().trust(), UnixTime::now()) {
            // Tokens of a removed key must not survive in the cache.
            verifier.clear_cache();
        }
        let chains = verifier.signers().chains();
        if chains != saved {
            saved.clone_from(&chains);
            save(&file, chains).await;
        }
        tokio::select! {
            changed = view.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(TICK) => {}
        }
    }
}

async fn save(file: &Arc<SignerFile>, chains: Vec<Chain>) {
    let file = file.clone();
    let saved = tokio::task::spawn_blocking(move || file.save(&chains)).await;
    match saved {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            p2p_types::error!(%error, "the token signers could not be stored; they will be learned again")
        }
        Err(error) => p2p_types::debug!(%error, "saving was interrupted"),
    }
}
