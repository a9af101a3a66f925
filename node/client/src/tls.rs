//! TLS configuration of clients, from PEM certificates.

use crate::{
    connection::ConnectOptions,
    endpoint::Endpoint,
    error::{ConnectError, files_error},
};
use p2p_types::{Role, SpiffeId};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use std::{net::IpAddr, sync::Arc};
use webpki::EndEntityCert;

/// The TLS configuration for all connections of `options`.
///
/// # Errors
///
/// There is no CA to trust, or a file cannot be used.
pub(crate) fn client_config(options: &ConnectOptions) -> Result<Arc<ClientConfig>, ConnectError> {
    if let Some(tls) = &options.tls {
        return Ok(tls.clone());
    }
    let roots = roots(options)?;
    let builder = ClientConfig::builder_with_provider(p2p_transport::tls::provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| files_error(&error))?
        .with_root_certificates(roots);
    let mut config = match &options.identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let chain: Vec<_> = certificates(identity.cert_pem.as_slice()).collect();
            if chain.is_empty() {
                return Err(unusable_files("the certificate file contains no PEM certificate"));
            }
            let key = PrivateKeyDer::from_pem_slice(&identity.key_pem)
                .map_err(|_| unusable_files("the key file contains no PEM private key"))?;
            builder.with_client_auth_cert(chain, key).map_err(|error| files_error(&error))?
        }
    };
    // The second id is never chosen. It makes the node present the cluster's certificate, whatever name was dialled.
    config.alpn_protocols = vec![b"h2".to_vec(), p2p_types::CLUSTER_ALPN.to_vec()];
    Ok(Arc::new(config))
}

fn unusable_files(reason: &str) -> ConnectError {
    ConnectError::Files { reason: reason.to_owned() }
}

fn certificates(pem: &[u8]) -> impl Iterator<Item = CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem).filter_map(Result::ok)
}

/// The certificates that `options` trust. If they demand a role, only the certificates that may certify that role.
pub(crate) fn roots(options: &ConnectOptions) -> Result<RootCertStore, ConnectError> {
    let ca_pem = options.ca_pem.as_deref().ok_or(ConnectError::NoCa)?;
    // Built even if a role narrows it below, to reject a file without certificates.
    let mut roots = RootCertStore::empty();
    let (added, _ignored) = roots.add_parsable_certificates(certificates(ca_pem));
    if added == 0 {
        return Err(unusable_files("the CA file contains no PEM certificate"));
    }
    Ok(options.role.map_or(roots, |role| roots_for(role, certificates(ca_pem))))
}

/// The name that the node's certificate must have.
pub(crate) fn server_name(endpoint: &Endpoint) -> Option<ServerName<'static>> {
    let authority = endpoint.authority();
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    // Certificates name an IPv4 address in its plain form.
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Some(ip.to_canonical().into());
    }
    ServerName::try_from(host.to_owned()).ok()
}

/// Selects the `trusted` certificates that may certify nodes with `role`: certificates that name no role, such as CAs, and
/// stand-alone certificates with that role. Every root can issue certificates, so the holder of any other stand-alone certificate
/// could grant itself the role.
fn roots_for(role: Role, trusted: impl Iterator<Item = CertificateDer<'static>>) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.filter(|root| role_of(root).is_none_or(|own| own == role)));
    roots
}

/// Whether a node's certificate, the first of `chain`, has `role`.
pub(crate) fn has_role(chain: Option<&[CertificateDer<'_>]>, role: Role) -> bool {
    chain.and_then(|chain| role_of(chain.first()?)) == Some(role)
}

/// The role in a certificate; `None` for a CA, or a certificate of no cluster.
fn role_of(certificate: &CertificateDer<'_>) -> Option<Role> {
    id_of(certificate).map(|id| id.role)
}

/// The SPIFFE id in a certificate, if that is its only URI name.
pub(crate) fn id_of(certificate: &CertificateDer<'_>) -> Option<SpiffeId> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let mut names = certificate.valid_uri_names();
    let id: SpiffeId = names.next()?.parse().ok()?;
    // Exactly one is allowed (SPIFFE X.509-SVID § 2).
    names.next().is_none().then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, SanType};

    fn certificate(is_ca: IsCa, uris: &[&str]) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("a name");
        params.is_ca = is_ca;
        let uris = uris.iter().map(|uri| SanType::URI((*uri).try_into().expect("a URI")));
        params.subject_alt_names.extend(uris);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        params.self_signed(&key).expect("a certificate").der().clone()
    }

    #[test]
    fn a_certificate_has_the_role_of_its_only_spiffe_id() {
        let cases: [(&[&str], Option<Role>); 5] = [
            (&["spiffe://c/coordinator/c-1"], Some(Role::Coordinator)),
            (&["spiffe://c/worker/coordinator"], Some(Role::Worker)),
            (&["spiffe://c/coordinator/c-1", "spiffe://c/worker/w-1"], None),
            (&["spiffe://c"], None),
            (&[], None),
        ];
        for (uris, role) in cases {
            let chain = [certificate(IsCa::NoCa, uris)];
            assert_eq!(role_of(&chain[0]), role, "{uris:?}");
            assert_eq!(has_role(Some(chain.as_slice()), Role::Coordinator), role == Some(Role::Coordinator));
        }
        assert!(!has_role(None, Role::Coordinator));
    }

    #[test]
    fn the_holder_of_a_stand_alone_certificate_vouches_for_no_other_role() {
        let ca = certificate(IsCa::Ca(BasicConstraints::Unconstrained), &["spiffe://c"]);
        let coordinator = certificate(IsCa::NoCa, &["spiffe://c/coordinator/c-1"]);
        let worker = certificate(IsCa::NoCa, &["spiffe://c/worker/w-1"]);
        let roots = roots_for(Role::Coordinator, [ca, coordinator, worker].into_iter());
        assert_eq!(roots.len(), 2);
    }
}
