//! Entries of the configuration without a name. Each stands for one upstream per service that its process lists.
//!
//! The names are stored on disk. If the node starts before the process, calls then get UNAVAILABLE instead of UNIMPLEMENTED.

use super::configured::Configured;
use crate::upstream::{Settings, problem::Problem, schema::learn::list};
use std::{sync::Arc, time::Duration};

/// The delay after a failed attempt to list the services, unless the health interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps the upstreams of an entry without a name in step with the services that its process lists. Lists them once for each
/// connection, because another release may respond over a new connection. A problem is logged when it is new.
pub(crate) async fn follow(configured: Arc<Configured>, settings: Settings) {
    // The settings were checked when they were loaded.
    let Ok(channel) = configured.hosting.open(&settings) else { return };
    // The opening time of the oldest connection at the last listing; `None` before the first listing. Another value means a new
    // connection.
    let mut listed_connection = None;
    let mut last_problem = None;
    loop {
        let list_if_reconnected = async {
            if settings.descriptors.is_none() {
                channel.get(()).await.map_err(|error| Problem::from(error).to_string())?;
            }
            if listed_connection != Some(channel.oldest()) {
                let names = list(&settings, &channel).await.map_err(|problem| problem.to_string())?;
                configured.record_listing(&settings, &names).await.map_err(|fault| fault.message)?;
                listed_connection = Some(channel.oldest());
            }
            Ok::<_, String>(())
        };
        let problem = list_if_reconnected.await.err();
        if problem != last_problem
            && let Some(problem) = &problem
        {
            p2p_types::warn!(upstream = %settings.upstream, %problem, "cannot list the services of an upstream");
        }
        last_problem = problem;
        let interval = settings.health_interval;
        tokio::time::sleep(if last_problem.is_some() { interval.min(RETRY_DELAY) } else { interval }).await;
    }
}
