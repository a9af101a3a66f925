//! Signed manifests: created from this node's records, and verified when received from others.
//!
//! A node, the *owner*, publishes one *state*: its records, and a *manifest* that lists them by hash. One signature over the
//! manifest thus covers all records, and any peer can pass the state on.

use super::{
    Keyring, MAX_HEALTHY_TOGETHER, MAX_METHODS, MAX_OWNER_BYTES, MAX_RECORD_BYTES, MAX_RECORDS,
    SIGNATURE_CONTEXT, Signer,
};
use bytes::Bytes;
use p2p_proto::v1::{self, NodeRecord, OwnerState, Record, RecordKind, ServiceRecord};
use p2p_types::{ClusterId, Epoch, NodeId, Protocol, ServiceName, grant::may_provide, method::is_hyphenated};
use prost::Message;
use std::{collections::BTreeMap, sync::Arc};

/// Why an owner's state was refused. The store is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordRefusal {
    /// The state cannot be decoded, or a required part is missing.
    #[error("malformed: {0}")]
    Malformed(&'static str),
    /// The manifest belongs to another cluster.
    #[error("the manifest of {owner:?} belongs to cluster {theirs:?}, this is {ours}")]
    Cluster {
        /// The owner named in the manifest.
        owner: String,
        /// The manifest's cluster.
        theirs: String,
        /// This node's cluster.
        ours: ClusterId,
    },
    /// The certificate names someone other than the manifest does.
    #[error("the manifest of {owner} is signed by {signer}")]
    Owner {
        /// The node named in the manifest.
        owner: NodeId,
        /// The SPIFFE id in the certificate.
        signer: String,
    },
    /// The certificate or the signature is invalid.
    #[error("the manifest of {owner} is not trusted: {reason}")]
    Untrusted {
        /// The node named in the manifest.
        owner: NodeId,
        /// The reason.
        reason: String,
    },
    /// The records are not exactly those that the manifest lists.
    #[error("the records of {owner} do not match its manifest")]
    Records {
        /// The owner of the state.
        owner: NodeId,
    },
    /// A size limit is exceeded.
    #[error("the state of {owner:?} is too large: {limit}")]
    TooLarge {
        /// The owner of the state.
        owner: String,
        /// The exceeded limit.
        limit: &'static str,
    },
    /// The owner is evicted from the cluster.
    #[error("{owner} is evicted")]
    Evicted {
        /// The owner of the state.
        owner: NodeId,
    },
    /// The owner is known as a coordinator, but the state was signed with a worker's certificate.
    #[error("{owner} is a coordinator, but this state was signed with a worker's certificate")]
    Role {
        /// The owner of the state.
        owner: NodeId,
        /// The epoch of the state.
        epoch: Epoch,
    },
    /// The epoch lies more than 24 h ahead of our clock.
    #[error("the epoch of {owner} lies more than 24 h ahead of this node's clock")]
    EpochAhead {
        /// The owner of the state.
        owner: NodeId,
    },
    /// The store is full.
    #[error("the record store is full ({limit}); {owner} cannot be added")]
    Full {
        /// The owner of the state.
        owner: NodeId,
        /// The exceeded limit.
        limit: &'static str,
    },
}

impl RecordRefusal {
    /// The reason as a label for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::Cluster { .. } => "cluster",
            Self::Owner { .. } => "owner",
            Self::Untrusted { .. } => "untrusted",
            Self::Records { .. } => "records",
            Self::TooLarge { .. } => "too_large",
            Self::Evicted { .. } => "evicted",
            Self::Role { .. } => "role",
            Self::EpochAhead { .. } => "epoch_ahead",
            Self::Full { .. } => "full",
        }
    }
}

/// The heading of an owner's state: decoded, but not verified.
#[derive(Debug, Clone)]
pub(crate) struct Heading {
    /// The node that published the state.
    pub owner: NodeId,
    /// The epoch of the owner's start.
    pub epoch: Epoch,
    /// The number of this state within that start.
    pub sequence: u64,
}

/// The same fields of a [`v1::Manifest`], decoded without its entries and without copying, since most received states are
/// already known.
#[derive(Clone, PartialEq, Message)]
struct RawHeading {
    #[prost(bytes = "bytes", tag = "1")]
    cluster_id: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    owner: Bytes,
    #[prost(uint64, tag = "3")]
    epoch: u64,
    #[prost(uint64, tag = "4")]
    sequence: u64,
}

/// An owner's records, decoded and verified. This node's own records are not verified.
#[derive(Debug, Clone, PartialEq)]
pub struct RecordView {
    /// The owner's node record.
    pub node: NodeRecord,
    /// The services that the owner may provide, by name or package pattern.
    pub services: BTreeMap<ServiceName, Arc<ServiceRecord>>,
    /// The names of services that were left out because the certificate does not grant them.
    pub not_granted: Vec<String>,
    /// The signer of the manifest.
    pub signer: Signer,
}

/// The records that this node publishes about itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OwnRecords {
    /// The node record. The manifest must be signed with the key of its certificate chain.
    pub node: NodeRecord,
    /// One record per service.
    pub services: Vec<ServiceRecord>,
}

impl OwnRecords {
    /// Signs these records as state number `sequence` of `owner`'s start `epoch`.
    pub fn seal(
        &self,
        cluster: &ClusterId,
        owner: &NodeId,
        epoch: Epoch,
        sequence: u64,
        keyring: &dyn Keyring,
    ) -> OwnerState {
        let mut records = vec![Record {
            kind: RecordKind::Node.into(),
            name: owner.to_string(),
            body: self.node.encode_to_vec().into(),
        }];
        records.extend(self.services.iter().map(|service| Record {
            kind: kind_of(service),
            name: service.name.clone(),
            body: service.encode_to_vec().into(),
        }));
        let entries = records
            .iter()
            .map(|record| v1::ManifestEntry {
                kind: record.kind,
                name: record.name.clone(),
                hash: Bytes::copy_from_slice(&keyring.digest(&record.body)),
            })
            .collect();
        let manifest = v1::Manifest {
            cluster_id: cluster.to_string(),
            owner: owner.to_string(),
            epoch: epoch.0,
            sequence,
            entries,
        }
        .encode_to_vec();
        let signature = keyring.sign(&signed_bytes(&manifest)).into();
        OwnerState { manifest: manifest.into(), signature, records }
    }
}

/// The kind of the records of HTTP services, and of names with a hyphen. [`RecordKind`] has no name for it. These services have a
/// kind of their own so that release 0.2.0 skips them: it cannot parse hyphens, and would take HTTP for gRPC.
const EXTENDED_SERVICE: i32 = 4;

/// The kind under which `service` is published.
fn kind_of(service: &ServiceRecord) -> i32 {
    if is_hyphenated(&service.name) || Protocol::of(service) == Some(Protocol::Http) {
        EXTENDED_SERVICE
    } else if service.name.ends_with(".*") {
        RecordKind::Pattern.into()
    } else {
        RecordKind::Service.into()
    }
}

/// Whether the body of `record` is a [`ServiceRecord`].
pub(super) fn is_service(record: &Record) -> bool {
    record.kind == EXTENDED_SERVICE || matches!(record.kind(), RecordKind::Service | RecordKind::Pattern)
}

fn signed_bytes(manifest: &[u8]) -> Vec<u8> {
    [SIGNATURE_CONTEXT, manifest].concat()
}

/// The size of a state for the limits.
pub(super) fn size_of_state(state: &OwnerState) -> usize {
    state.manifest.len()
        + state.signature.len()
        + state.records.iter().map(|record| record.name.len() + record.body.len()).sum::<usize>()
}

impl Heading {
    /// Reads the owner and version of a state without verifying anything: enough to drop states that are already known.
    pub(crate) fn peek(state: &OwnerState, cluster: &ClusterId) -> Result<Self, RecordRefusal> {
        if state.manifest.len() > MAX_OWNER_BYTES {
            return Err(RecordRefusal::TooLarge { owner: String::new(), limit: "manifest" });
        }
        let raw =
            RawHeading::decode(state.manifest.clone()).map_err(|_| RecordRefusal::Malformed("manifest"))?;
        let text = |bytes| str::from_utf8(bytes).map_err(|_| RecordRefusal::Malformed("manifest"));
        let theirs = text(&raw.cluster_id)?;
        let owner = text(&raw.owner)?;
        if theirs != cluster.as_str() {
            return Err(RecordRefusal::Cluster {
                owner: owner.to_owned(),
                theirs: theirs.to_owned(),
                ours: cluster.clone(),
            });
        }
        let owner: NodeId = owner.parse().map_err(|_| RecordRefusal::Malformed("owner"))?;
        Ok(Self { owner, epoch: Epoch(raw.epoch), sequence: raw.sequence })
    }

    /// Verifies the whole state that this heading belongs to, and decodes its records.
    pub(crate) fn open(
        &self,
        state: &OwnerState,
        keyring: &dyn Keyring,
    ) -> Result<RecordView, RecordRefusal> {
        self.check_limits(state)?;
        self.check_hashes(state, keyring)?;
        let (node, services) = self.decode(state)?;
        let signer = keyring
            .verify(&node.certificate_chain, &signed_bytes(&state.manifest), &state.signature)
            .map_err(|reason| RecordRefusal::Untrusted { owner: self.owner.clone(), reason })?;
        if signer.id.node() != Some(&self.owner) {
            return Err(RecordRefusal::Owner { owner: self.owner.clone(), signer: signer.id.to_string() });
        }
        let mut view = RecordView { node, services: BTreeMap::new(), not_granted: Vec::new(), signer };
        for (name, service) in services {
            if may_provide(view.signer.grant.as_ref(), &name) {
                view.services.insert(name, Arc::new(service));
            } else {
                view.not_granted.push(service.name);
            }
        }
        Ok(view)
    }

    /// Checks the limits on the number and size of the records.
    fn check_limits(&self, state: &OwnerState) -> Result<(), RecordRefusal> {
        if state.records.len() > MAX_RECORDS {
            return Err(self.too_large("number of records"));
        }
        if state.records.iter().any(|record| record.body.len() > MAX_RECORD_BYTES) {
            return Err(self.too_large("one record"));
        }
        if size_of_state(state) > MAX_OWNER_BYTES {
            return Err(self.too_large("all records together"));
        }
        Ok(())
    }

    fn too_large(&self, limit: &'static str) -> RecordRefusal {
        RecordRefusal::TooLarge { owner: self.owner.to_string(), limit }
    }

    /// The records must be exactly those that the manifest lists, in the same order.
    fn check_hashes(&self, state: &OwnerState, keyring: &dyn Keyring) -> Result<(), RecordRefusal> {
        let manifest =
            v1::Manifest::decode(&*state.manifest).map_err(|_| RecordRefusal::Malformed("manifest"))?;
        let is_equal = manifest.entries.len() == state.records.len()
            && manifest.entries.iter().zip(&state.records).all(|(entry, record)| {
                entry.kind == record.kind
                    && entry.name == record.name
                    && *entry.hash == keyring.digest(&record.body)
            });
        if is_equal { Ok(()) } else { Err(RecordRefusal::Records { owner: self.owner.clone() }) }
    }

    /// Decodes the one node record, and the services, none of which may be repeated. Records of unknown kinds, from newer
    /// releases, are stored but not interpreted.
    fn decode(
        &self,
        state: &OwnerState,
    ) -> Result<(NodeRecord, BTreeMap<ServiceName, ServiceRecord>), RecordRefusal> {
        let mut node = None;
        let mut services = BTreeMap::new();
        for record in &state.records {
            if record.kind() == RecordKind::Node {
                let is_repeated = node.replace(self.decode_node(record)?).is_some();
                if is_repeated {
                    return Err(RecordRefusal::Malformed("node record"));
                }
            } else if is_service(record) {
                let Some((name, body)) = self.decode_service(record)? else { continue };
                let is_repeated = services.insert(name, body).is_some();
                if is_repeated {
                    return Err(RecordRefusal::Malformed("service record"));
                }
            }
        }
        Ok((node.ok_or(RecordRefusal::Malformed("no node record"))?, services))
    }

    /// Decodes the node record, which must bear the owner's name.
    fn decode_node(&self, record: &Record) -> Result<NodeRecord, RecordRefusal> {
        if record.name != self.owner.as_str() {
            return Err(RecordRefusal::Malformed("node record"));
        }
        // From `Bytes`, so that its certificates are not copied.
        let mut body =
            NodeRecord::decode(record.body.clone()).map_err(|_| RecordRefusal::Malformed("node record"))?;
        body.certificate_chain.shrink_to_fit();
        body.addresses.shrink_to_fit();
        body.features.shrink_to_fit();
        Ok(body)
    }

    /// Decodes a service record, whose name and kind must fit its body. Returns `None` if only a later release can read it.
    fn decode_service(&self, record: &Record) -> Result<Option<(ServiceName, ServiceRecord)>, RecordRefusal> {
        let body =
            ServiceRecord::decode(&*record.body).map_err(|_| RecordRefusal::Malformed("service record"))?;
        if body.methods.len() > MAX_METHODS {
            return Err(self.too_large("methods of one service"));
        }
        if body.healthy_together.len() > MAX_HEALTHY_TOGETHER {
            return Err(self.too_large("instances that are healthy together"));
        }
        // A later release may use this kind for further names and protocols.
        let is_extended = record.kind == EXTENDED_SERVICE;
        let name = match ServiceName::or_pattern(&record.name) {
            Ok(name) if record.kind == kind_of(&body) => name,
            Ok(_) | Err(_) if is_extended => return Ok(None),
            Ok(_) | Err(_) => return Err(RecordRefusal::Malformed("service name")),
        };
        if is_extended && Protocol::of(&body).is_none() {
            return Ok(None);
        }
        if body.name != record.name {
            return Err(RecordRefusal::Malformed("service record"));
        }
        Ok(Some((name, body)))
    }
}
