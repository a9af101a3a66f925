//! The files and the token of the user who runs p2pctl.

use crate::{error::Failure, session::Session};
use p2p_identity::{CertificateInfo, UnixTime};
use p2p_node::diagnose::expiry::{CHECK, describe_expiry, expires_within, is_long_lived};
use p2p_proto::{Timestamp, v1::Finding};
use std::{fs, ops::Range, os::unix::fs::PermissionsExt as _, path::Path, time::Duration};

/// By default, certificate files are reported at most this long before they expire: nobody renews them automatically.
const FILE_NOTICE_MAX: Duration = Duration::from_secs(30 * 86_400);

/// Reports the caller's private key if other users can read it.
pub(super) fn readable_key(key: &Path) -> Option<Finding> {
    let mode = fs::metadata(key).ok()?.permissions().mode() & 0o7777;
    let is_open_to_others = mode & 0o077 != 0;
    if !is_open_to_others {
        return None;
    }
    Some(Finding {
        check: "file_permissions".into(),
        subject: key.display().to_string(),
        what: format!("other users of this host may read it (mode {mode:04o})"),
        why: "anybody with this key can do everything that you can".into(),
        fix: format!("`chmod 600 {}`", crate::output::quoted_path(key)),
        ..Finding::default()
    })
}

/// The default time before expiry at which a certificate file is reported: at most a third of its lifetime, because an admin's
/// certificate lives 30 days, and would otherwise always be reported.
fn default_notice(start: &Timestamp, end: &Timestamp) -> Duration {
    let third = u64::try_from((end.seconds - start.seconds) / 3).unwrap_or(0);
    FILE_NOTICE_MAX.min(Duration::from_secs(third))
}

/// Reports the files of --ca and --cert that expire `within` that time, or else within [`default_notice`].
///
/// # Errors
///
/// If one of the files is not a certificate.
pub(super) fn expiring_files(
    session: &Session<'_>,
    within: Option<Duration>,
    now: i64,
) -> Result<Vec<Finding>, Failure> {
    let mut findings = Vec::new();
    for path in [&session.global().ca, &session.global().cert].into_iter().flatten() {
        let pem = session.read(path)?;
        let certificates = p2p_identity::inspect(&pem, UnixTime::now())
            .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
        findings.extend(certificates.iter().filter_map(|info| expiring_certificate(path, info, within, now)));
    }
    Ok(findings)
}

/// Reports the caller's token, which has this `lifetime`, if it expires `within` that time. A short-lived token is renewed by a
/// job, which is late only in the last third of the token's life.
pub(super) fn expiring_token(lifetime: &Range<i64>, within: Duration, now: i64) -> Option<Finding> {
    let start = Timestamp { seconds: lifetime.start, nanos: 0 };
    let end = Timestamp { seconds: lifetime.end, nanos: 0 };
    let within = if is_long_lived(lifetime) { within } else { within.min(default_notice(&start, &end)) };
    if !expires_within(&end, within, now) {
        return None;
    }
    Some(Finding {
        check: "token_expiry".into(),
        subject: "your token".to_owned(),
        what: describe_expiry("it", &end, now),
        why: "nodes reject an expired token, and it cannot renew itself".into(),
        fix: "let an admin issue a new one with `p2pctl token issue`; if a job renews it, find out why that has stopped"
            .to_owned(), ..Finding::default() })
}

/// Reports one certificate of the file at `path` if it expires soon. The fix depends on its holder: a CA, an admin or a node.
fn expiring_certificate(
    path: &Path,
    info: &CertificateInfo,
    within: Option<Duration>,
    now: i64,
) -> Option<Finding> {
    let start: Timestamp = info.not_before.parse().ok()?;
    let end: Timestamp = info.not_after.parse().ok()?;
    if !expires_within(&end, within.unwrap_or_else(|| default_notice(&start, &end)), now) {
        return None;
    }
    let holder = match &info.spiffe_id {
        Some(id) if !info.is_ca => id,
        Some(_) | None => &info.subject,
    };
    let (consequence, fix) = if info.is_ca {
        let has_expired = end.seconds <= now;
        (
            "all certificates that this CA issued expire with it, which stops the whole cluster",
            fix_for_ca(info, has_expired),
        )
    } else {
        ("nodes reject an expired certificate", fix_for_leaf(info))
    };
    Some(Finding {
        check: CHECK.into(),
        subject: path.display().to_string(),
        what: describe_expiry(&format!("the certificate of {holder}"), &end, now),
        why: consequence.into(),
        fix,
        ..Finding::default()
    })
}

/// How to replace a CA. Rotation needs a CA that is still valid.
fn fix_for_ca(info: &CertificateInfo, has_expired: bool) -> String {
    if !has_expired {
        return "`p2pctl ca rotate` replaces it on every node without downtime; then copy the new ca_cert.pem here".to_owned();
    }
    // No node would trust a CA of another cluster.
    let cluster = info.cluster_id.as_ref().map(|id| format!(" --cluster-id {id}")).unwrap_or_default();
    format!(
        "create a new CA with `p2pctl certs generate --out NEW{cluster}`, and list both CAs in ssl_ca_cert_file of \
         every node until all have a certificate from the new one"
    )
}

/// How to replace the certificate of an admin or a node.
fn fix_for_leaf(info: &CertificateInfo) -> String {
    let Some((_, name)) = info.spiffe_id.as_deref().and_then(|id| id.split_once("/admin/")) else {
        return "nodes renew their certificates: copy the node's current files here".to_owned();
    };
    format!(
        "on the host with the CA's key, run `p2pctl certs issue --admin {name} --force`, and copy {name}_cert.pem and \
         {name}_key.pem here; --days makes it last longer than 30 days"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_767_225_600;
    const DAY: i64 = 86_400;

    #[test]
    fn a_token_for_a_week_or_less_is_found_only_in_its_last_third() {
        const HOUR: i64 = 3_600;
        let week = Duration::from_hours(7 * 24);
        for (life, left, is_reported) in [
            (DAY, DAY, false),
            (DAY, 9 * HOUR, false),
            (DAY, 8 * HOUR, true),
            (7 * DAY, 3 * DAY, false),
            (8 * DAY, 7 * DAY, true),
            (30 * DAY, 8 * DAY, false),
        ] {
            let lifetime = NOW + left - life..NOW + left;
            assert_eq!(
                expiring_token(&lifetime, week, NOW).is_some(),
                is_reported,
                "{left} of {life} s left"
            );
        }
        assert_eq!(expiring_token(&(NOW - DAY..NOW + 2 * HOUR), Duration::from_hours(1), NOW), None);
    }

    /// A certificate with a lifetime of `life` days, which expires in `days` days.
    fn info(is_ca: bool, life: i64, days: i64) -> CertificateInfo {
        let time = |days: i64| Timestamp { seconds: NOW + days * DAY, nanos: 0 }.to_string();
        CertificateInfo {
            subject: "CN=p2p-core cluster shop CA".into(),
            issuer: String::new(),
            spiffe_id: Some(if is_ca { "spiffe://shop" } else { "spiffe://shop/admin/admin" }.to_owned()),
            role: None,
            cluster_id: None,
            dns_names: vec![],
            ip_addresses: vec![],
            grant: None,
            not_before: time(days - life),
            not_after: time(days),
            days_left: days,
            serial: String::new(),
            sha256: String::new(),
            is_ca,
            key_algorithm: String::new(),
        }
    }

    #[test]
    fn a_file_is_found_in_the_last_third_of_its_life_and_in_its_last_month_at_most() {
        let cases = [
            (30, 30, false),
            (30, 11, false),
            (30, 10, true),
            (30, -1, true),
            (3650, 31, false),
            (3650, 30, true),
        ];
        for (life, days, is_reported) in cases {
            let finding =
                expiring_certificate(Path::new("admin_cert.pem"), &info(false, life, days), None, NOW);
            assert_eq!(finding.is_some(), is_reported, "{days} of {life} days left");
        }
    }

    #[test]
    fn a_ca_gets_other_advice_than_an_admin_certificate() {
        let info = |is_ca, days| info(is_ca, 3650, days);
        let week = Some(Duration::from_secs(7 * 86_400));
        let ca =
            expiring_certificate(Path::new("ca_cert.pem"), &info(true, 6), week, NOW).expect("a finding");
        assert!(
            ca.what.starts_with("the certificate of CN=p2p-core cluster shop CA expires in 6d"),
            "{}",
            ca.what
        );
        assert!(ca.why.contains("the whole cluster") && ca.fix.contains("`p2pctl ca rotate`"), "{ca:?}");
        let ended = CertificateInfo { cluster_id: Some("shop".parse().expect("an id")), ..info(true, -1) };
        let ended = expiring_certificate(Path::new("ca_cert.pem"), &ended, week, NOW).expect("a finding");
        let new = "create a new CA with `p2pctl certs generate --out NEW --cluster-id shop`";
        assert!(ended.fix.starts_with(new), "nobody can rotate it any more: {ended:?}");
        let admin = expiring_certificate(Path::new("admin_cert.pem"), &info(false, -1), week, NOW)
            .expect("a finding");
        assert!(admin.what.starts_with("the certificate of spiffe://shop/admin/admin expired 1d ago"));
        assert!(admin.fix.contains("`p2pctl certs issue --admin admin --force`"), "{admin:?}");
        assert!(expiring_certificate(Path::new("ca_cert.pem"), &info(true, 8), week, NOW).is_none());
    }

    #[test]
    fn a_key_that_others_may_read_is_found() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        for (mode, is_reported) in [(0o600, false), (0o640, true), (0o604, true)] {
            fs::set_permissions(file.path(), fs::Permissions::from_mode(mode)).expect("ours");
            assert_eq!(readable_key(file.path()).is_some(), is_reported, "{mode:o}");
        }
        assert!(readable_key(Path::new("/no/such/file")).is_none());
    }
}
