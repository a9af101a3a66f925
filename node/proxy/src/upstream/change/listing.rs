//! Entries of the configuration without a name. Each stands for one upstream per service that its process lists.
//!
//! The names are kept on disk, so that they are known, and UNAVAILABLE, if the node starts before the process.

use super::configured::Configured;
use crate::upstream::{Settings, problem::Problem, schema::learn::list};
use std::{sync::Arc, time::Duration};

/// Pause between attempts to list the services, unless the health interval is shorter.
const RETRY: Duration = Duration::from_secs(1);

/// Lists the services once for each connection, because another release may answer over a new one.
pub(crate) async fn follow(configured: Arc<Configured>, settings: Settings) {
    // The settings were checked when they were loaded.
    let Ok(channel) = configured.hosting.open(&settings) else { return };
    let (mut listed_over, mut failure) = (None, None);
    loop {
        let look = async {
            if settings.descriptors.is_none() {
                channel.get(()).await.map_err(|error| Problem::from(error).to_string())?;
            }
            if listed_over != Some(channel.oldest()) {
                let names = list(&settings, &channel).await.map_err(|problem| problem.to_string())?;
                configured.note_listing(&settings, &names).await.map_err(|fault| fault.message)?;
                listed_over = Some(channel.oldest());
            }
            Ok::<_, String>(())
        };
        let problem = look.await.err();
        if let Some(problem) = problem.as_ref().filter(|_| problem != failure) {
            p2p_runtime::warn!(upstream = %settings.upstream, %problem, "cannot list the services of an upstream");
        }
        failure = problem;
        let interval = settings.health_interval;
        tokio::time::sleep(if failure.is_some() { interval.min(RETRY) } else { interval }).await;
    }
}
