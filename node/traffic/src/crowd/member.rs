//! A synthetic member: a certificate as a joined worker has it, and signed records.
//!
//! The real node verifies what members publish, so the certificate and the signatures are genuine. The services and labels are
//! made up: no process provides them.

use anyhow::Context as _;
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use p2p_gossip::{
    membership::{Life, LifeId},
    record::{Keyring, OwnRecords, Signer},
};
use p2p_identity::{Ca, LeafRequest, UnixTime, Validity, key::NodeKey};
use p2p_proto::v1::{
    Coverage, DigestEntry, NodeRecord, OwnerState, ServiceMethod, ServiceRecord, ServiceState, Stats,
    StatsRow, StreamingKind,
};
use p2p_types::{ClusterId, Epoch, Role, SpiffeId};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use std::net::SocketAddr;

/// Each member provides two of this many services.
const SERVICES: usize = 250;
const METHODS: [&str; 5] = ["Create", "Get", "List", "Update", "Delete"];
/// The service that the benchmark calls.
const CALLED_SERVICE: &str = "bench.Echo";
/// One in this many members also provides [`CALLED_SERVICE`], with the label `release: green`.
const CALLED_SERVICE_SPACING: usize = 5;
/// The features that the member announces, as a real node does.
const FEATURES: [&str; 2] = ["policy-0.11", "relay"];

pub(crate) struct Member {
    pub(crate) life: LifeId,
    pub(crate) state: OwnerState,
    cluster: ClusterId,
    key_pem: String,
    records: OwnRecords,
    sequence: u64,
}

fn service(number: usize) -> ServiceRecord {
    let name = format!("shop.team{number}.v1.Records");
    let method = |name: &str| ServiceMethod {
        name: name.to_owned(),
        streaming: StreamingKind::Unary.into(),
        ..ServiceMethod::default()
    };
    ServiceRecord {
        methods: METHODS.map(method).into(),
        state: ServiceState::Serving.into(),
        descriptor_digest: sha256(name.as_bytes()).to_vec().into(),
        name,
        ..ServiceRecord::default()
    }
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

impl Member {
    /// Creates the member with this `number`, which also spreads the members evenly over 3 zones, 40 racks and the services.
    pub(crate) fn new(
        number: usize,
        address: SocketAddr,
        cluster: &ClusterId,
        ca: &Ca,
        epoch: Epoch,
    ) -> anyhow::Result<Self> {
        let life: LifeId =
            Life { node: format!("worker-{number:05}").parse()?, epoch, generation: 0, instance: 1, address }
                .into();
        let issued = ca.issue(&LeafRequest {
            spiffe: SpiffeId::new(cluster.clone(), Role::Worker, life.node.clone()),
            sans: vec![address.ip().to_string().parse()?],
            grant: None,
            vouchers: Vec::new(),
            validity: Validity::days(UnixTime::now(), 1)?,
        })?;
        let chain = std::iter::once(issued.der()).chain(ca.chain());
        let node = NodeRecord {
            certificate_chain: chain.map(|der| Bytes::copy_from_slice(der)).collect(),
            addresses: vec![address.to_string()],
            version: env!("CARGO_PKG_VERSION").to_owned(),
            zone: format!("zone-{}", number % 3),
            labels: [("rack".to_owned(), format!("r{}", number % 40))].into(),
            features: FEATURES.map(str::to_owned).into(),
            ..NodeRecord::default()
        };
        let mut services = vec![service(number % SERVICES), service((number + SERVICES / 2) % SERVICES)];
        if number.is_multiple_of(CALLED_SERVICE_SPACING) {
            services.push(ServiceRecord {
                name: CALLED_SERVICE.to_owned(),
                state: ServiceState::Serving.into(),
                coverage: Coverage::All.into(),
                labels: [("release".to_owned(), "green".to_owned())].into(),
                ..ServiceRecord::default()
            });
        }
        let records = OwnRecords { node, services };
        let state = OwnerState::default();
        let mut member =
            Self { life, state, cluster: cluster.clone(), key_pem: issued.key_pem, records, sequence: 0 };
        member.seal()?;
        Ok(member)
    }

    /// Signs the member's records under the next sequence number.
    fn seal(&mut self) -> anyhow::Result<()> {
        self.sequence += 1;
        let key = SigningKey(NodeKey::from_pem(self.key_pem.as_bytes())?);
        self.state = self.records.seal(&self.cluster, &self.life.node, self.life.epoch, self.sequence, &key);
        Ok(())
    }

    /// Drains one of the member's services, or enables it again.
    pub(crate) fn change(&mut self) -> anyhow::Result<()> {
        let at = rand::random_range(0..self.records.services.len());
        let service = self.records.services.get_mut(at).context("no service")?;
        let is_serving = service.state() == ServiceState::Serving;
        service.set_state(if is_serving { ServiceState::Draining } else { ServiceState::Serving });
        self.seal()
    }

    /// The member's statistics, in which its first service fails if `is_failing`.
    pub(crate) fn stats(&self, is_failing: bool) -> Stats {
        let row = is_failing.then(|| StatsRow {
            service: self.records.services[0].name.clone(),
            by: "instance".to_owned(),
            name: self.life.node.to_string(),
            problem: "failing".to_owned(),
            why: "it refuses connections".to_owned(),
            ..StatsRow::default()
        });
        Stats { rows: row.into_iter().collect(), ..Stats::default() }
    }

    /// The entry that announces the member's current records in a digest.
    pub(crate) fn version(&self) -> DigestEntry {
        // Gossip identifies a state by the first 16 bytes of its manifest's hash.
        let hash = Bytes::copy_from_slice(&sha256(&self.state.manifest)[..16]);
        DigestEntry {
            owner: self.life.node.to_string(),
            epoch: self.life.epoch.0,
            sequence: self.sequence,
            hash,
        }
    }

    pub(crate) fn tls(&self) -> anyhow::Result<rustls::ServerConfig> {
        let chain = self.records.node.certificate_chain.iter().map(|der| CertificateDer::from(der.to_vec()));
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes())?;
        let mut config = rustls::ServerConfig::builder_with_provider(p2p_identity::tls::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain.collect(), key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

/// A keyring that only signs.
struct SigningKey(NodeKey);

impl Keyring for SigningKey {
    fn digest(&self, bytes: &[u8]) -> [u8; 32] {
        sha256(bytes)
    }

    fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.0.sign(message)
    }

    fn verify(&self, _: &[Bytes], _: &[u8], _: &[u8]) -> Result<Signer, String> {
        Err("a synthetic member trusts nobody".to_owned())
    }

    fn verify_at(&self, chain: &[Bytes], message: &[u8], signature: &[u8], _: u64) -> Result<Signer, String> {
        self.verify(chain, message, signature)
    }
}
