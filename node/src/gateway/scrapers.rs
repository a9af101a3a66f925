//! `metrics_users`: the Unix users who may monitor the cluster through a listener. Such a *scraper*, usually Prometheus, gets the
//! metrics and the list of targets without a certificate or token.

use super::Endpoint;
use arc_swap::ArcSwap;
use p2p_auth::Connection;
use p2p_config::user::UnixUser;

const ENDPOINTS: [Endpoint; 2] = [Endpoint::Metrics, Endpoint::PrometheusTargets];

#[derive(Debug, Default)]
pub(crate) struct Scrapers(ArcSwap<Vec<UnixUser>>);

impl Scrapers {
    pub(crate) fn set(&self, users: Vec<UnixUser>) {
        self.0.store(users.into());
    }

    /// Whether the user of `connection` may use `endpoint`. A request that may come from a web page has no user. Only listeners
    /// without `service` and `workload` admit scrapers.
    pub(crate) fn admit(&self, endpoint: Endpoint, connection: &Connection) -> bool {
        if !ENDPOINTS.contains(&endpoint) {
            return false;
        }
        let Some(listener) = connection.listener() else { return false };
        if listener.service.is_some() || listener.workload.is_some() {
            return false;
        }
        let Some(user) = connection.user() else { return false };
        self.0.load().iter().any(|scraper| scraper.is(user.uid, connection.user_name()))
    }

    /// Whether the name of the user `uid` may decide about a request for `path`. The stack then repeats a lookup of that name
    /// that has failed.
    pub(crate) fn need_name_of(&self, uid: u32, path: &str) -> bool {
        let users = self.0.load();
        !users.is_empty()
            && !users.contains(&UnixUser::Id(uid))
            && ENDPOINTS.iter().any(|endpoint| endpoint.path() == path)
    }
}
