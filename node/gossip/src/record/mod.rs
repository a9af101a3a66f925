//! The records that nodes publish about themselves, and the store that merges them.
//!
//! Each owner publishes its records together with one signed [`Manifest`](p2p_proto::v1::Manifest) that lists
//! them by hash. `Store::merge` enforces these rules:
//!
//! - A state is accepted only if its owner has signed it, with the key of a certificate that names the owner
//!   and chains to the cluster's trust bundle. It does not matter who delivers it.
//! - The state with the greater (epoch, sequence, hash of the manifest) replaces the other as a whole.
//!   Merging is therefore commutative, associative and idempotent, and a record that the newer manifest does
//!   not list is deleted: no tombstones, no resurrection.
//! - Services outside the certificate's grant, and reserved names, are left out of the view.
//! - Sizes are limited per record, per owner and in total.
//!
//! | term | meaning |
//! |---|---|
//! | state | an owner's records with their manifest |
//! | version | the (epoch, sequence, hash of the manifest) of a state |
//! | purged | removed from the store, because the owner has long been gone |
//! | floor | the version that a purged owner leaves behind; only a greater version is accepted |
//! | position, range | the hash of an owner's id, and all positions that begin with the same digits |
//! | digest | a message that describes ranges, by their hashes or by naming their owners |
//!
//! The caller signs, verifies and hashes ([`Keyring`]); this crate contains no cryptography.

mod compare;
mod manifest;
mod shared;
mod store;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use compare::{Comparison, MAX_RANGES, digest_entry, read_digest_entry};
pub(crate) use manifest::Heading;
pub use manifest::{OwnRecords, RecordRefusal, RecordView};
pub use store::Owner;
pub(crate) use store::{Merge, Store, Version};
pub(crate) use tree::{Hash, hash_of};

use bytes::Bytes;
use p2p_proto::v1::OwnerState;
use p2p_types::{Grant, SpiffeId};
use std::sync::Arc;

/// Prepended to a manifest before signing, so that no other signature by the same key can pass for a
/// manifest's.
pub(crate) const SIGNATURE_CONTEXT: &[u8] = b"p2p.v1.Manifest\0";

/// The maximum body size of a record, in bytes.
pub const MAX_RECORD_BYTES: usize = 64 * 1024;
/// The maximum number of records per owner.
pub const MAX_RECORDS: usize = 512;
/// The maximum number of methods per service.
pub const MAX_METHODS: usize = 512;
/// The maximum number of instances in a service's `healthy_together`.
pub const MAX_HEALTHY_TOGETHER: usize = 8;
/// The maximum total size of an owner's manifest, signature and records, in bytes.
pub const MAX_OWNER_BYTES: usize = 512 * 1024;
/// The maximum number of owners in a store.
pub const MAX_OWNERS: usize = 16_384;
/// The maximum total size of all owners' states, in bytes.
pub(crate) const MAX_STORE_BYTES: usize = 512 * 1024 * 1024;

/// The signer, as identified by its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signer {
    /// The certificate's SPIFFE id.
    pub id: SpiffeId,
    /// The services that the certificate may provide, if it restricts them.
    pub grant: Option<Grant>,
    /// The end of the certificate's validity, in Unix seconds.
    pub expires_at: i64,
}

/// The cryptography that this crate needs, supplied by the caller.
pub trait Keyring {
    /// Computes SHA-256.
    fn digest(&self, bytes: &[u8]) -> [u8; 32];

    /// Signs with this node's key, in the form that [`Self::verify`] accepts.
    fn sign(&self, message: &[u8]) -> Vec<u8>;

    /// Checks that `chain` (DER, leaf first) leads to the trust bundle and is currently valid, and that the
    /// leaf's key made `signature` over `message`. The error is a human-readable reason.
    fn verify(&self, chain: &[Bytes], message: &[u8], signature: &[u8]) -> Result<Signer, String>;

    /// Like [`Self::verify`], for messages that outlive their signer's certificate: the chain only needs to
    /// have been valid at `unix_s`, when the message claims to have been signed.
    fn verify_at(
        &self,
        chain: &[Bytes],
        message: &[u8],
        signature: &[u8],
        unix_s: u64,
    ) -> Result<Signer, String>;

    /// The result of *opening* this same state earlier, that is, of verifying and decoding it. This saves time and memory when
    /// many nodes with the same trust share a process; a single node opens each state only once anyway.
    fn opened(&self, _state: &OwnerState) -> Option<Arc<Owner>> {
        None
    }

    /// Remembers an opened state for [`Self::opened`].
    fn cache_opened(&self, _opened: &Arc<Owner>) {}
}
