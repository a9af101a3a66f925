//! Certificates while the node runs: they are renewed before they expire, and reloaded when their files change.
//!
//! The *trust bundle* lists the trusted roots, and says which of them issues; it changes during a rotation of the root.

use super::publish::Publisher;
use p2p_cluster::enrol::{Enrolment, RenewError, RenewalMetrics, Renewer};
use p2p_identity::{
    Bundle, EnrolledError, FileWatch, IdentityError, IdentityStore, NodeIdentity, Reloaded, UnixTime,
    needs_reissue, public::PublicFiles, schedule,
};
use p2p_types::backoff::Backoff;
use std::{sync::Arc, time::Duration};

/// Interval at which the certificate files are checked for changes.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a waiting renewal checks the certificate and the clock, which may both have been changed.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum delay between attempts during a rotation of the root, which waits for every node.
const REISSUE_DELAY: Duration = Duration::from_secs(10);

/// Delay after the first failed attempt; doubles after each failure. A node that has just started may have asked too early.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Maximum delay between attempts. A coordinator reports a refused renewal for 10 minutes; retrying sooner keeps that report up
/// while this node runs.
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// Why a renewal failed.
#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Renew(#[from] RenewError),
    #[error("the new certificate is written, but cannot be used: {0}")]
    Reload(#[from] IdentityError),
}

impl From<EnrolledError> for RenewalError {
    fn from(error: EnrolledError) -> Self {
        Self::Renew(error.into())
    }
}

impl RenewalError {
    fn as_str(&self) -> &'static str {
        match self {
            Self::Renew(error) => error.as_str(),
            Self::Reload(_) => "files",
        }
    }
}

/// Reloads the public certificate, which a public CA has issued for browsers, whenever its files change.
pub(super) async fn watch_public(files: PublicFiles, identity: Arc<IdentityStore>) {
    let mut last_error: Option<String> = None;
    loop {
        tokio::time::sleep(FILE_CHECK_INTERVAL).await;
        let files = files.clone();
        let Ok(loaded) = tokio::task::spawn_blocking(move || files.load()).await else { return };
        match loaded {
            Ok(public) => {
                if identity.set_public(&public) {
                    tracing::info!("new public certificate in force");
                }
                last_error = None;
            }
            Err(error) => {
                let error = error.to_string();
                if last_error.as_ref() != Some(&error) {
                    tracing::warn!(
                        error,
                        "the public certificate has changed but cannot be used; the one in force stays"
                    );
                }
                last_error = Some(error);
            }
        }
    }
}

/// Reloads the certificates whenever their files change.
pub(super) async fn watch_files(publisher: Arc<Publisher>) {
    let mut watch = FileWatch::new(&publisher.identity);
    loop {
        tokio::time::sleep(FILE_CHECK_INTERVAL).await;
        // The check runs on another thread, so `watch` moves there and comes back with the result.
        let check_files = move |store: &IdentityStore| {
            let reload_result = watch.reload_if_changed(store, UnixTime::now());
            (watch, reload_result)
        };
        let reload_result;
        (watch, reload_result) = match publisher.change_identity(check_files).await {
            Ok(checked) => checked,
            Err(error) => {
                tracing::error!(%error, "certificate files are no longer watched");
                return;
            }
        };
        match reload_result {
            None => {}
            Some(Ok(())) => {
                let not_after = publisher.identity.current().not_after().as_secs();
                tracing::info!(not_after, "new certificates in force: their files have changed");
            }
            Some(Err(error)) => {
                tracing::warn!(%error, "certificate files have changed but cannot be used; those in force stay");
            }
        }
    }
}

/// Publishes the serial of the trust bundle, and certificates issued by a new root, when the trusted roots change.
pub(super) async fn follow_trust(publisher: Arc<Publisher>) {
    let mut changes = publisher.anchors.subscribe();
    while changes.changed().await.is_ok() {
        if let Err(error) = publisher.publish().await {
            tracing::error!(%error, "the new trust bundle could not be published");
        }
    }
}

/// Why a certificate is to be renewed now.
enum RenewalCause {
    /// Its renewal time has come.
    BySchedule,
    /// The issuer's clock was ahead, in which case nobody accepts the certificate, or this node's clock is behind.
    NotYetValid,
    /// Another root has become the issuer in this trust bundle.
    NewRoot(Bundle),
}

impl RenewalCause {
    fn of(current: &NodeIdentity, bundle: Option<Bundle>, now: UnixTime) -> Option<Self> {
        if let Some(bundle) = bundle
            && needs_reissue(current, &bundle, now)
        {
            Some(Self::NewRoot(bundle))
        } else if now < current.certificate().not_before {
            Some(Self::NotYetValid)
        } else if now >= current.renewal_time() {
            Some(Self::BySchedule)
        } else {
            None
        }
    }

    /// The bundle whose root must issue the new certificate, if any.
    fn bundle(&self) -> Option<Bundle> {
        match self {
            Self::NewRoot(bundle) => Some(bundle.clone()),
            Self::BySchedule | Self::NotYetValid => None,
        }
    }
}

/// Renews the node's certificate whenever there is a [`RenewalCause`].
pub(super) async fn renew(
    publisher: Arc<Publisher>,
    mut renewer: Renewer,
    metrics: RenewalMetrics,
    enrolment: Arc<Enrolment>,
) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    loop {
        let current = publisher.identity.current();
        let bundle = publisher.anchors.bundle();
        let now = UnixTime::now();
        let Some(cause) = RenewalCause::of(&current, bundle, now) else {
            backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
            wait_for(
                &publisher,
                &current,
                schedule::time_left(current.renewal_time(), now).min(RENEWAL_CHECK_INTERVAL),
            )
            .await;
            continue;
        };
        renewer.seeds = publisher.gossip.seeds();
        let failure = match renew_once(&publisher, &renewer, cause.bundle()).await {
            Ok(method_label) => {
                metrics.count(method_label);
                continue;
            }
            Err(failure) => failure,
        };
        if is_early_in_rotation(&failure, &cause, backoff.peek()) {
            wait_for(&publisher, &current, next_delay(&mut backoff)).await;
            continue;
        }
        metrics.count(failure.as_str());
        if let RenewalError::Renew(error) = &failure {
            enrolment.record_own_failure(error);
        }
        let time_left = schedule::time_left(current.not_after(), UnixTime::now());
        let delay = delay_after_failure(&cause, time_left, &mut backoff);
        tracing::warn!(
            error = %failure, seconds_left = time_left.as_secs(), pause_seconds = delay.as_secs(),
            "certificate not renewed; trying again"
        );
        wait_for(&publisher, &current, delay).await;
    }
}

/// Whether one of the first attempts in a rotation has got a certificate of the old root. That is not reported: a coordinator
/// that joined issues below the old root for a moment, until its own CA is reissued.
fn is_early_in_rotation(failure: &RenewalError, cause: &RenewalCause, backoff: Duration) -> bool {
    let is_no_gain =
        matches!(failure, RenewalError::Renew(RenewError::Files(EnrolledError::NoImprovement(_))));
    is_no_gain && matches!(cause, RenewalCause::NewRoot(_)) && backoff < REISSUE_DELAY
}

/// The delay after a failed attempt: the next step of `backoff`, shortened if the certificate has little `time_left`. An urgent
/// renewal waits at most [`REISSUE_DELAY`].
fn delay_after_failure(cause: &RenewalCause, time_left: Duration, backoff: &mut Backoff) -> Duration {
    let by_lifetime = schedule::retry_delay(time_left, rand::random());
    let delay = by_lifetime.min(next_delay(backoff));
    match cause {
        RenewalCause::BySchedule => delay,
        RenewalCause::NotYetValid | RenewalCause::NewRoot(_) => delay.min(REISSUE_DELAY),
    }
}

/// The next delay of `backoff`, with jitter.
fn next_delay(backoff: &mut Backoff) -> Duration {
    backoff.next_delay().mul_f64(rand::random_range(1.0..1.5))
}

/// Waits for `delay`, or until `current` is replaced or no longer valid, or the trust bundle is replaced.
async fn wait_for(publisher: &Publisher, current: &Arc<NodeIdentity>, delay: Duration) {
    let mut trust = publisher.anchors.subscribe();
    let until = tokio::time::Instant::now() + delay;
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(until) => return,
            _changed = trust.changed() => return,
            () = tokio::time::sleep(RENEWAL_CHECK_INTERVAL) => {}
        }
        if !Arc::ptr_eq(&publisher.identity.current(), current)
            || !current.certificate().is_valid_at(UnixTime::now())
        {
            return;
        }
    }
}

/// Requests a new certificate, and activates it. Returns how it was obtained, as a label for the metrics.
async fn renew_once(
    publisher: &Publisher,
    renewer: &Renewer,
    bundle: Option<Bundle>,
) -> Result<&'static str, RenewalError> {
    let renewal = renewer.request().await?;
    let method = renewal.kind;
    let replace = move |store: &IdentityStore| -> Result<Reloaded, RenewalError> {
        let files = store.files();
        let now = UnixTime::now();
        let done = store.rewrite(now, |current| match &bundle {
            // The rotation of the CA has issued the new certificate in the meantime.
            Some(bundle) if !needs_reissue(current, bundle, now) => Ok(()),
            Some(_) | None => renewal.install(files, current, bundle.as_ref(), now).map(drop),
        });
        Ok(done??)
    };
    if publisher.change_identity(replace).await.map_err(RenewError::from)?? == Reloaded::Replaced {
        let not_after = publisher.identity.current().not_after().as_secs();
        tracing::info!(not_after, how = method.as_str(), "certificate renewed; open connections stay");
    }
    Ok(method.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_level_off_within_the_ten_minutes_that_a_refusal_is_reported() {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        for delay in std::iter::repeat_with(|| next_delay(&mut backoff)).skip(10).take(10_000) {
            assert!((BACKOFF_MAX..Duration::from_mins(10)).contains(&delay), "{delay:?}");
        }
    }

    #[test]
    fn only_an_urgent_renewal_cuts_the_backoff_short() {
        let month = Duration::from_hours(30 * 24);
        let mut backoff = Backoff::new(BACKOFF_MAX, BACKOFF_MAX);
        assert!(delay_after_failure(&RenewalCause::BySchedule, month, &mut backoff) > REISSUE_DELAY);
        assert_eq!(delay_after_failure(&RenewalCause::NotYetValid, month, &mut backoff), REISSUE_DELAY);
    }
}
