//! Entries of the configuration without a name. Each stands for one upstream per service that its process lists.
//!
//! The names are kept on disk, so that they are known, and UNAVAILABLE, if the node starts before the process.

use super::{Definition, Settings, channel, hosted::Upstreams, learn::list, problem::Problem};
use p2p_core::ServiceName;
use p2p_runtime::error::Fault;
use p2p_transport::lock;
use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};
use tokio::task::JoinSet;

/// Pause between attempts to list the services, unless the health interval is shorter.
const RETRY: Duration = Duration::from_secs(1);

impl Upstreams {
    /// Follows the entries of `configured` that have no name, in place of earlier ones.
    pub(super) fn follow_listings(self: &Arc<Self>, configured: &[Definition]) {
        let mut tasks = JoinSet::new();
        for entry in configured.iter().filter(|entry| entry.name.is_none()) {
            tasks.spawn(self.clone().follow(entry.settings.clone()));
        }
        *self.listings.lock().unwrap_or_else(PoisonError::into_inner) = tasks;
    }

    /// Lists the services once for each connection, because another release may answer over a new one.
    async fn follow(self: Arc<Self>, settings: Settings) {
        // The settings were checked when they were loaded.
        let Ok(channel) = channel::open(&settings, &self.own) else { return };
        let (mut listed_over, mut failure) = (None, None);
        loop {
            let look = async {
                if settings.descriptors.is_none() {
                    channel.get(()).await.map_err(|error| Problem::from(error).to_string())?;
                }
                if listed_over != Some(channel.oldest()) {
                    let names = list(&settings, &channel).await.map_err(|problem| problem.to_string())?;
                    self.note_listing(&settings, &names).await.map_err(|fault| fault.message)?;
                    listed_over = Some(channel.oldest());
                }
                Ok::<_, String>(())
            };
            let problem = look.await.err();
            if let Some(problem) = problem.as_ref().filter(|_| problem != failure) {
                p2p_runtime::warn!(upstream = %settings.address, %problem, "cannot list the services of an upstream");
            }
            failure = problem;
            let interval = settings.health_interval;
            tokio::time::sleep(if failure.is_some() { interval.min(RETRY) } else { interval }).await;
        }
    }

    async fn note_listing(self: &Arc<Self>, settings: &Settings, names: &[ServiceName]) -> Result<(), Fault> {
        let (this, address) = (self.clone(), settings.address.to_string());
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let commit = tokio::spawn(async move {
            let configured = this.change.lock().await;
            if this.stored().listed.get(&address) != Some(&names) {
                let unnamed = configured.iter().filter(|entry| entry.name.is_none());
                let current: Vec<String> = unnamed.map(|entry| entry.settings.address.to_string()).collect();
                let file = this.file.clone();
                let saved = tokio::task::spawn_blocking(move || {
                    lock(&file).remember_listing(address, names, &current)
                });
                if let Err(error) = saved.await.map_err(Fault::internal)? {
                    p2p_runtime::warn!(%error, "the services that an upstream lists could not be saved");
                }
                this.reconcile(&configured).await;
            }
            Ok(())
        });
        commit.await.map_err(Fault::internal)?
    }
}
