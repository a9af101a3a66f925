//! Checks of the certificates on disk, for the roles, notes and warnings of `generate` and `issue`.

use crate::files::read_pem;
use p2p_identity::{CertificateInfo, UnixTime, inspect};
use p2p_types::{NodeId, Role};
use std::path::{Path, PathBuf};

/// The certificates in `file`; empty if the file cannot be read or parsed.
fn certificates(file: &Path) -> Vec<CertificateInfo> {
    read_pem(file).ok().and_then(|pem| inspect(&pem, UnixTime::now()).ok()).unwrap_or_default()
}

/// The role in the certificate of `name`, if `directory` has a node certificate of that name.
pub(super) fn role_of_node(directory: &Path, name: &NodeId) -> Option<Role> {
    let role = certificates(&directory.join(format!("{name}_cert.pem"))).first()?.role?;
    role.parse().ok().filter(|role: &Role| role.is_node())
}

/// A note if the `written` certificates are valid for fewer than the requested `days`, because their CA expires sooner.
pub(super) fn early_expiry_note(written: &[PathBuf], days: u32) -> Option<String> {
    let CertificateInfo { days_left, not_after, .. } =
        written.iter().flat_map(|file| certificates(file)).find(|info| !info.is_ca)?;
    // `days_left` is rounded down, so a new certificate is one day short of its lifetime.
    if days_left + 1 >= i64::from(days) {
        return None;
    }
    Some(format!(
        "The certificate expires in {days_left}d, on {not_after}: sooner than --days, because its CA expires then."
    ))
}

/// A warning if both `certs` and the working directory have a CA key of one cluster, as an earlier `generate_certs.sh` left them.
/// A coordinator rotates only the key in its working directory, so the copy in `certs` goes stale. No warning is needed if
/// `certs` has the newer root.
pub(super) fn second_ca_warning(out: &Path) -> Option<String> {
    if out != Path::new("certs") {
        return None;
    }
    let used = newest_root_with_key(out)?;
    let other = newest_root_with_key(Path::new("."))?;
    let used_is_newer = other.not_before < used.not_before;
    if other.cluster_id != used.cluster_id || used_is_newer {
        return None;
    }
    Some(
        "warning: there are two CA keys, and this used certs/ca_key.pem. A coordinator that started in this directory uses and \
         rotates ./ca_key.pem, so use that one: move certs/ca_key.pem away, and repeat this command with `--out .`. Then \
         name the files of this directory in your context, or pass them with --ca, --cert and --key."
            .to_owned()
    )
}

/// The newest root in `directory`, if the directory has a CA key, too.
fn newest_root_with_key(directory: &Path) -> Option<CertificateInfo> {
    if !directory.join("ca_key.pem").exists() {
        return None;
    }
    certificates(&directory.join("ca_cert.pem")).into_iter().max_by_key(|root| root.not_before.clone())
}
