//! Registrations whose lease is running out.
//!
//! A registration with a lease is removed when the lease ends, so a process that comes back later would get no calls.

use super::cluster::FindingKind;
use p2p_proto::v1::{Finding, ServiceState, UpstreamInfo};
use p2p_types::{advice::quoted, unix::relative};

/// How long before its end a lease is reported, in seconds.
const NOTICE_SECONDS: i64 = 7 * 86_400;

/// Adds the finding about a `lease`. If an outage of the same service is reported already, the two are merged.
pub fn add(lease: Finding, findings: &mut Vec<Finding>) {
    let is_outage = |finding: &Finding| {
        matches!(
            FindingKind::named(&finding.check),
            Some(FindingKind::NoProvider | FindingKind::ServiceFailing | FindingKind::InstanceFailing)
        )
    };
    match findings.iter_mut().find(|finding| finding.subject == lease.subject && is_outage(finding)) {
        Some(outage) => {
            // The text after the colon, which is the problem of the process, is left out.
            let end = lease.what.split(": ").next().unwrap_or_default();
            outage.what = format!("{}; {end}, which removes its registration", outage.what);
            outage.fix = lease.fix;
        }
        None => findings.push(lease),
    }
}

/// Reports an unhealthy `upstream` whose lease is not renewed, and ends within `NOTICE_SECONDS`.
pub fn expiring(node: &str, upstream: &UpstreamInfo, now: i64) -> Option<Finding> {
    let UpstreamInfo { name, instance, url, problem, .. } = upstream;
    let end = upstream.lease_expires_at?;
    if upstream.healthy || upstream.lease_renewed || end.seconds.saturating_sub(now) > NOTICE_SECONDS {
        return None;
    }
    let instance = if instance.is_empty() { "default" } else { instance };
    let target = format!("{} --instance {}", quoted(name), quoted(instance));
    let enable = if matches!(upstream.state(), ServiceState::Draining | ServiceState::Disabled) {
        format!(", and then run `p2pctl services enable {target}` as root on {node}")
    } else {
        String::new()
    };
    Some(Finding {
        check: "lease_expiry".into(),
        subject: name.clone(),
        what: format!("the lease of {url} at {node} ends {}: {problem}", relative(Some(&end), now)),
        why: "its registration is then removed, and the process gets no calls when it comes back".into(),
        fix: format!(
            "start the process, or find out why it does not respond{enable}; if it is gone for good, run `p2pctl services deregister {target}` as root on {node}"
        ),
        ..Finding::default()
    })
}
