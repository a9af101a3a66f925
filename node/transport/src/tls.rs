//! The key exchange groups and cipher suites of all TLS connections. They are listed here, because rustls's defaults
//! change between its releases.

use rustls::{
    NamedGroup, SupportedCipherSuite,
    crypto::{
        CryptoProvider, SupportedKxGroup,
        aws_lc_rs::{self, cipher_suite, kx_group},
    },
};
use std::sync::{Arc, LazyLock};

/// The groups that cost little CPU time. A client sends key shares for the first two.
static FAST_GROUPS: [&dyn SupportedKxGroup; 3] =
    [kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1];

/// AES-128 comes first, as in Go and BoringSSL: it has 10 rounds where AES-256 has 14, and encryption is the largest cost of a
/// bulk transfer outside the kernel. A server follows the order of its client.
static CIPHER_SUITES: [SupportedCipherSuite; 9] = [
    cipher_suite::TLS13_AES_128_GCM_SHA256,
    cipher_suite::TLS13_AES_256_GCM_SHA384,
    cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

static FAST_PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| provider_of(FAST_GROUPS.to_vec()));

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut groups = FAST_GROUPS.to_vec();
    groups.push(kx_group::SECP384R1);
    provider_of(groups)
});

/// The likely causes of a handshake that stalls after TCP has connected. A post-quantum ClientHello needs two packets,
/// of which the first is full.
pub const STALLED: &str = "TCP connects, but the TLS handshake gets no response. Likely causes are a wrong MTU, as \
    on a VPN, a middlebox that drops large handshakes, or a node that hangs";

/// What to do about [`STALLED`].
pub const STALL_ADVICE: &str = "Lower the MTU of this host's interface, or let the router clamp TCP's MSS";

fn provider_of(kx_groups: Vec<&'static dyn SupportedKxGroup>) -> Arc<CryptoProvider> {
    let cipher_suites = CIPHER_SUITES.to_vec();
    Arc::new(CryptoProvider { cipher_suites, kx_groups, ..aws_lc_rs::default_provider() })
}

/// The provider with all our groups: the fast ones, and then P-384.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

/// The provider without P-384. A rustls server prefers P-384 to X25519, whatever the order of its groups, and would request a
/// second ClientHello from a client that has sent an X25519 share.
pub fn fast_provider() -> Arc<CryptoProvider> {
    Arc::clone(&FAST_PROVIDER)
}

/// Whether [`fast_provider`] supports `group`.
pub fn is_fast(group: NamedGroup) -> bool {
    FAST_GROUPS.iter().any(|fast| fast.name() == group)
}

/// Makes [`provider`] the default of this process, which reqwest and tonic use. Only a program's `main` calls this:
/// a program that embeds a node keeps its own default.
pub fn install_as_default() {
    CryptoProvider::clone(&PROVIDER).install_default().expect("nothing has used TLS before main");
}
