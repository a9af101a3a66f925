//! The second request of a joining coordinator: for its own CA.

use super::super::{refusal::Refusal, token::Use};
use p2p_core::Role;
use p2p_identity::{InvalidCsr, ca_key_of, proven_key};

/// The verified key for a coordinator's own CA; `None` for workers, whatever they request.
pub(super) fn ca_key(role: Role, ca_csr: &[u8], node_key: &[u8]) -> Result<Option<Vec<u8>>, Refusal> {
    if role != Role::Coordinator {
        return Ok(None);
    }
    if ca_csr.is_empty() {
        let what = "a joining coordinator must also request its own CA, and this request does not: the node runs with \
                    coordinator_mode: false, or an older release";
        return Err(Refusal::Malformed(what.to_owned()));
    }
    let key = proven_key(ca_csr).map_err(|error: InvalidCsr| {
        Refusal::Malformed(format!("the request for the coordinator's own CA: {error}"))
    })?;
    if key == node_key {
        let what = "the key of the coordinator's own CA must differ from the node's";
        return Err(Refusal::Malformed(what.to_owned()));
    }
    Ok(Some(key))
}

/// Fails if a repeated request has a different CA key than the first one: the token is then used up.
pub(super) fn check_same(before: &Use, ca_key: Option<&[u8]>) -> Result<(), Refusal> {
    let given = before.ca_certificate.as_ref().and_then(|der| ca_key_of(&der.0));
    if given.as_deref() == ca_key { Ok(()) } else { Err(Refusal::Used) }
}
