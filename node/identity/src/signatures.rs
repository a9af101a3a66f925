//! Signatures on certificates, each verified once.
//!
//! A node meets the certificate of every other node again and again: in each state that the other node publishes, and in each
//! handshake. All certificates depend on the same few CAs. Whether a signature fits a message and a key never changes, so valid
//! signatures are cached. Trust, usage and time are checked each time.

use super::tls;
use aws_lc_rs::digest::{Context, SHA256};
use quick_cache::sync::Cache;
use rustls_pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};
use std::sync::LazyLock;

/// How many signatures are cached: one for each owner of records that a node may know. They take 2 MiB at most.
const CACHE_CAPACITY: usize = p2p_gossip::record::MAX_OWNERS;

/// The valid signatures, each as the SHA-256 of algorithm, key, message and signature.
static VERIFIED: LazyLock<Cache<[u8; 32], ()>> = LazyLock::new(|| Cache::new(CACHE_CAPACITY));

static ALGORITHMS: LazyLock<Vec<CachingAlgorithm>> = LazyLock::new(|| {
    let all = tls::provider().signature_verification_algorithms.all;
    all.iter().map(|algorithm| CachingAlgorithm(*algorithm)).collect()
});

/// All signature algorithms of [`tls::provider`], for the verification of certificates.
pub(super) fn algorithms() -> Vec<&'static dyn SignatureVerificationAlgorithm> {
    ALGORITHMS.iter().map(|algorithm| algorithm as _).collect()
}

/// A signature algorithm that skips the signatures in [`VERIFIED`].
#[derive(Debug)]
struct CachingAlgorithm(&'static dyn SignatureVerificationAlgorithm);

impl SignatureVerificationAlgorithm for CachingAlgorithm {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let mut digest = Context::new(&SHA256);
        let key_algorithm = self.public_key_alg_id();
        let signature_algorithm = self.signature_alg_id();
        for part in [key_algorithm.as_ref(), signature_algorithm.as_ref(), public_key, message, signature] {
            // The lengths keep different parts from joining to the same bytes.
            digest.update(&part.len().to_be_bytes());
            digest.update(part);
        }
        let mut cache_key = [0; 32];
        cache_key.copy_from_slice(digest.finish().as_ref());
        if VERIFIED.get(&cache_key).is_none() {
            self.0.verify_signature(public_key, message, signature)?;
            VERIFIED.insert(cache_key, ());
        }
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0.signature_alg_id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::{
        rand::SystemRandom,
        signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _},
    };
    use std::sync::atomic::{AtomicUsize, Ordering};

    static CHECKED: AtomicUsize = AtomicUsize::new(0);

    /// Counts how often a signature is really verified.
    #[derive(Debug)]
    struct Counting(&'static dyn SignatureVerificationAlgorithm);

    impl SignatureVerificationAlgorithm for Counting {
        fn verify_signature(
            &self,
            key: &[u8],
            message: &[u8],
            signature: &[u8],
        ) -> Result<(), InvalidSignature> {
            CHECKED.fetch_add(1, Ordering::Relaxed);
            self.0.verify_signature(key, message, signature)
        }

        fn public_key_alg_id(&self) -> AlgorithmIdentifier {
            self.0.public_key_alg_id()
        }

        fn signature_alg_id(&self) -> AlgorithmIdentifier {
            self.0.signature_alg_id()
        }
    }

    #[test]
    fn a_signature_is_verified_once_and_a_wrong_one_each_time() {
        let algorithm: &'static Counting =
            Box::leak(Box::new(Counting(webpki::aws_lc_rs::ECDSA_P256_SHA256)));
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).expect("a key");
        let signature = pair.sign(&SystemRandom::new(), b"certificate").expect("signed");
        let (key, signature) = (pair.public_key().as_ref(), signature.as_ref());
        let caching = CachingAlgorithm(algorithm);
        let checked = |message: &[u8]| {
            let before = CHECKED.load(Ordering::Relaxed);
            let good = caching.verify_signature(key, message, signature).is_ok();
            (good, CHECKED.load(Ordering::Relaxed) - before)
        };
        assert_eq!([checked(b"certificate"), checked(b"certificate")], [(true, 1), (true, 0)]);
        assert_eq!([checked(b"another"), checked(b"another")], [(false, 1), (false, 1)]);
        let other = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).expect("a key");
        let other = other.public_key().as_ref();
        assert!(caching.verify_signature(other, b"certificate", signature).is_err());
        // The same bytes, divided otherwise.
        assert!(caching.verify_signature(key, b"certificat", &[b"e", signature].concat()).is_err());
        // Another algorithm.
        let other = CachingAlgorithm(webpki::aws_lc_rs::ECDSA_P256_SHA384);
        assert!(other.verify_signature(key, b"certificate", signature).is_err());
    }
}
