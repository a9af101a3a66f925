//! The persistent state of upstreams: registrations, and which services are drained or disabled.

use super::{
    definition::{MAX_CA_BYTES, Settings},
    lease::StoredLease,
    schema::descriptors::MAX_BYTES,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use p2p_config::{
    FileName,
    service::{DecodedSettings, EncodedSettings, HEALTH_INTERVAL, HEALTH_INTERVALS},
};
use p2p_persist::{Loaded, PersistError, StateDirectory, StateFile};
use p2p_proto::v1::{ServiceState, WatchFailure};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{lock, unix::since_epoch};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// The contents of the file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Stored {
    /// By the text of an [`UpstreamId`](super::UpstreamId).
    #[serde(default)]
    pub(super) services: BTreeMap<String, StoredService>,
    /// For each configured process whose entry names no service: the services that the process has last listed, by its address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) listed: BTreeMap<String, Vec<String>>,
    /// The leases by which running deploys keep processes drained. They are stored only from a graceful stop until the next
    /// start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) leases: Vec<StoredLease>,
    /// The descriptor sets of the registrations, each stored once.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) descriptor_sets: DescriptorSets,
    /// Release 0.11.0 ignores this field, and drops it at its next change.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    failed_watches: FailedWatches,
}

/// The number of a `WatchFailure` for each service that has failed a deploy's watch, by the keys of [`Stored::services`].
type FailedWatches = BTreeMap<String, i32>;

/// Descriptor sets in base64, by the SHA-256 of that text in base64.
type DescriptorSets = BTreeMap<String, String>;

impl Stored {
    /// Moves the descriptor sets of new registrations to `descriptor_sets`, and drops the unused sets there.
    fn share_descriptors(&mut self) {
        let mut used = BTreeSet::new();
        for registration in self.services.values_mut().filter_map(|service| service.registration.as_mut()) {
            if !registration.descriptors.is_empty() {
                let digest = STANDARD.encode(p2p_schema::sha256(registration.descriptors.as_bytes()));
                self.descriptor_sets.insert(digest.clone(), std::mem::take(&mut registration.descriptors));
                registration.descriptor_set = Some(digest);
            }
            used.extend(registration.descriptor_set.clone());
        }
        self.descriptor_sets.retain(|digest, _| used.contains(digest));
    }

    /// Removes everything about a service.
    pub(super) fn remove(&mut self, service: &str) {
        self.services.remove(service);
        self.failed_watches.remove(service);
    }

    /// Applies `changes` to the failed watches, and drops those of services that are neither `hosted` nor stored.
    pub(super) fn set_failed_watches(
        &mut self,
        changes: Vec<(String, WatchFailure)>,
        hosted: &BTreeSet<String>,
    ) {
        for (service, failure) in changes {
            if failure == WatchFailure::Unspecified {
                self.failed_watches.remove(&service);
            } else {
                self.failed_watches.insert(service, failure.into());
            }
        }
        self.failed_watches
            .retain(|service, _| hosted.contains(service) || self.services.contains_key(service));
    }

    /// Removes a registration. If the service is drained or disabled, that state stays.
    pub(super) fn end_registration(&mut self, service: &str) {
        let Some(stored) = self.services.get_mut(service) else { return };
        stored.registration = None;
        if state_of(&stored.state) == ServiceState::Serving {
            self.remove(service);
        }
    }
}

/// One service.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredService {
    /// `draining` or `disabled`; anything else means `serving`.
    #[serde(default)]
    pub(super) state: String,
    /// When the service got that state, in Unix seconds; `None` while it is serving, or if a release before 0.9.0 stored it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) since: Option<u64>,
    /// The registration; `None` for a service that is only in the configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) registration: Option<StoredRegistration>,
    /// Fields of a newer release.
    #[serde(flatten)]
    pub(super) unknown: Map<String, Value>,
}

impl StoredService {
    /// Sets the state that an admin has requested `now`. Requesting the same state again keeps the earlier time.
    pub(super) fn set_state(&mut self, state: ServiceState, now: SystemTime) {
        if state == ServiceState::Serving {
            self.since = None;
        } else if state != state_of(&self.state) || self.since.is_none() {
            self.since = Some(since_epoch(now).as_secs());
        }
        self.state = state.as_str().to_owned();
    }

    /// When the service was drained or disabled, if that is known.
    pub(super) fn withdrawn_at(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_secs(self.since?))
    }
}

/// A registration by an admin.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredRegistration {
    #[serde(flatten)]
    encoded: EncodedSettings,
    #[serde(default)]
    pub(super) registered_by: String,
    /// The length of the registration's own lease, at whose end it is removed; 0 if it has none. Unrelated to `Stored::leases`.
    #[serde(default)]
    pub(super) lease_seconds: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    descriptors: String,
    /// The key of the registration's descriptor set in [`Stored::descriptor_sets`]. `descriptors` holds the set only in a new
    /// registration or an older file, until `share_descriptors` moves it there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    descriptor_set: Option<String>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    ca_pem: String,
    /// Fields of a newer release.
    #[serde(flatten)]
    unknown: Map<String, Value>,
}

/// Releases up to 0.10.0 stored this prefix before the address of a registration with a namespace or a health URL.
const RESTRICTED_PREFIX: &str = "restricted:";

impl StoredRegistration {
    pub(super) fn new(settings: &Settings, registered_by: String, lease: Option<Duration>) -> Self {
        let base64 = |bytes: Option<&Bytes>| bytes.map(|bytes| STANDARD.encode(bytes)).unwrap_or_default();
        Self {
            encoded: EncodedSettings::of(settings),
            registered_by,
            lease_seconds: lease.map_or(0, |lease| lease.as_secs()),
            descriptors: base64(settings.descriptors.as_deref()),
            descriptor_set: None,
            ca_pem: base64(settings.ca_pem.as_ref()),
            unknown: Map::new(),
        }
    }

    /// The settings of the upstream; `None` if the file was edited by hand and is invalid.
    pub(super) fn settings(&self, shared: &DescriptorSets) -> Option<Settings> {
        let mut encoded = self.encoded.clone();
        if let Some(address) = self.encoded.upstream.strip_prefix(RESTRICTED_PREFIX) {
            address.clone_into(&mut encoded.upstream);
        }
        let DecodedSettings { mut entry, skipped } = encoded.decode().ok()?;
        for problem in skipped {
            p2p_types::warn!(
                upstream = encoded.upstream,
                problem,
                "a setting of a registered service is ignored"
            );
        }
        if !HEALTH_INTERVALS.contains(&entry.health_interval) {
            entry.health_interval = HEALTH_INTERVAL;
        }
        let descriptors = match &self.descriptor_set {
            Some(digest) => shared.get(digest)?,
            None => &self.descriptors,
        };
        let descriptors = decode_base64(descriptors, MAX_BYTES)?;
        let ca_pem = decode_base64(&self.ca_pem, MAX_CA_BYTES)?;
        Some(Settings::of_registration(entry, descriptors, ca_pem))
    }
}

/// `None` if `text` is no base64, or stands for more than `max_bytes`.
fn decode_base64(text: &str, max_bytes: usize) -> Option<Bytes> {
    let bytes = STANDARD.decode(text).ok()?;
    if bytes.len() > max_bytes {
        return None;
    }
    Some(bytes.into())
}

/// Parses the requested state in the file.
pub(super) fn state_of(text: &str) -> ServiceState {
    [ServiceState::Draining, ServiceState::Disabled]
        .into_iter()
        .find(|state| state.as_str() == text)
        .unwrap_or(ServiceState::Serving)
}

/// The file and its contents. Every method blocks on the disk.
#[derive(Debug)]
pub struct ServiceFile {
    file: StateFile<Stored>,
    stored: Stored,
}

impl ServiceFile {
    /// Reads the file, whose name is configurable.
    ///
    /// # Errors
    ///
    /// If it exists but cannot be read, or is damaged and cannot be moved aside.
    pub fn load(directory: &StateDirectory, name: &FileName) -> Result<Self, PersistError> {
        let (file, loaded) = StateFile::load(directory, name)?;
        let mut stored = match loaded {
            Loaded::Ok(stored) => stored,
            Loaded::Missing => Stored::default(),
            Loaded::Corrupt { moved_to } => {
                p2p_types::error!(
                    moved_to = %moved_to.display(),
                    "the file of registered services was damaged; register them again"
                );
                Stored::default()
            }
        };
        stored.share_descriptors();
        Ok(Self { file, stored })
    }

    /// Stores the `names` that the process at `address` lists, and forgets processes that are not `configured`. The names take
    /// effect even if the file cannot be written, since they can be listed again.
    fn remember_listing(
        &mut self,
        address: String,
        names: Vec<String>,
        configured: &[String],
    ) -> Result<(), PersistError> {
        self.stored.listed.insert(address, names);
        self.stored.listed.retain(|address, _| configured.contains(address));
        self.file.save(&self.stored)
    }

    /// Applies `change` durably. If the file cannot be written, nothing changes.
    fn change(&mut self, change: impl FnOnce(&mut Stored)) -> Result<(), PersistError> {
        let mut changed = self.stored.clone();
        change(&mut changed);
        changed.share_descriptors();
        self.file.save(&changed)?;
        self.stored = changed;
        Ok(())
    }
}

/// Lets async tasks change the file, one after the other.
#[derive(Debug)]
pub(super) struct Store {
    /// Locked for long only by the blocking thread of a change.
    file: Arc<Mutex<ServiceFile>>,
    /// Held for a whole change, from its checks to its effect in memory.
    change_lock: tokio::sync::Mutex<()>,
    /// A copy from the file, so that listing the services never waits for the disk.
    failed_watches: Arc<Mutex<FailedWatches>>,
}

impl Store {
    pub(super) fn new(file: ServiceFile) -> Self {
        let failed_watches = Arc::new(Mutex::new(file.stored.failed_watches.clone()));
        Self { file: Arc::new(Mutex::new(file)), change_lock: tokio::sync::Mutex::default(), failed_watches }
    }

    /// How `service` has failed a deploy's watch; `Unspecified` if it has not.
    pub(super) fn failed_watch(&self, service: &str) -> WatchFailure {
        let Some(&number) = lock(&self.failed_watches).get(service) else { return WatchFailure::Unspecified };
        // A kind that only a newer release knows is still a failure.
        WatchFailure::try_from(number).unwrap_or(WatchFailure::FailedCalls)
    }

    /// Waits for the exclusive right to change the configuration, a registration or a state, so that disk and memory agree.
    pub(super) async fn lock(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.change_lock.lock().await
    }

    /// The contents of the file. Never blocks a task that holds the [lock](Self::lock).
    pub(super) fn stored(&self) -> Stored {
        lock(&self.file).stored.clone()
    }

    /// Applies `change` durably, or not at all.
    pub(super) async fn save(&self, change: impl FnOnce(&mut Stored) + Send + 'static) -> Result<(), Fault> {
        let file = self.file.clone();
        let failed_watches = self.failed_watches.clone();
        let saved = tokio::task::spawn_blocking(move || {
            let mut file = lock(&file);
            let result = file.change(change);
            lock(&failed_watches).clone_from(&file.stored.failed_watches);
            result
        })
        .await;
        saved.map_err(Fault::internal)?.map_err(|error| {
            Fault::new(Reason::Precondition, format!("nothing was changed; it could not be saved: {error}"))
        })
    }

    /// Runs [`ServiceFile::remember_listing`], and logs its error.
    pub(super) async fn remember_listing(
        &self,
        address: String,
        names: Vec<String>,
        configured: Vec<String>,
    ) -> Result<(), Fault> {
        let file = self.file.clone();
        let saved =
            tokio::task::spawn_blocking(move || lock(&file).remember_listing(address, names, &configured));
        if let Err(error) = saved.await.map_err(Fault::internal)? {
            p2p_types::warn!(%error, "the services that an upstream lists could not be saved");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_config::{HealthCheck, Labels, UpstreamConfig};
    use std::{fs, num::NonZeroU32};

    fn sample_settings() -> Settings {
        let mut entry =
            UpstreamConfig::at("https://localhost:8443".parse().unwrap(), p2p_types::Protocol::Grpc);
        entry.health_url = "http://localhost:8008/up?key=k".parse().ok();
        (entry.reflection, entry.standby) = (false, true);
        (entry.timeout, entry.stream_idle_timeout) = (Some(Duration::ZERO), Some(Duration::from_millis(9)));
        (entry.health, entry.health_interval) = (HealthCheck::Tcp, Duration::from_millis(250));
        entry.max_concurrent = NonZeroU32::new(7);
        entry.health_timeout = Duration::from_secs(5);
        entry.health_host = "shop.example".parse().ok();
        (entry.tls_cert, entry.tls_key) = (Some("/c.pem".into()), Some("/k.pem".into()));
        entry.labels = Labels::try_from(BTreeMap::from([("tier".to_owned(), "gold".to_owned())])).unwrap();
        Settings::new(entry, Some(Bytes::from_static(b"\x0a\x00")), Some(Bytes::from_static(b"pem")))
    }

    fn file(directory: &StateDirectory) -> ServiceFile {
        ServiceFile::load(directory, &"service_state.json".parse().expect("a name")).expect("readable")
    }

    #[test]
    fn a_registration_reads_back_as_it_was_and_what_newer_releases_add_stays() {
        let home = tempfile::tempdir().expect("a directory");
        let directory = StateDirectory::open(home.path()).expect("opened");
        let registration =
            StoredRegistration::new(&sample_settings(), "admin".to_owned(), Some(Duration::from_secs(9)));
        let service = StoredService {
            state: ServiceState::Draining.as_str().to_owned(),
            registration: Some(registration),
            ..StoredService::default()
        };
        file(&directory)
            .change(|stored| drop(stored.services.insert("shop.Stock".to_owned(), service)))
            .expect("saved");
        let path = directory.path().join("service_state.json");
        let text = fs::read_to_string(&path).expect("there");
        let newer = text.replace("\"state\":", "\"weight\": 3,\n\"state\":");
        fs::write(&path, newer).expect("written");

        let mut again = file(&directory);
        let service = &again.stored.services["shop.Stock"];
        assert_eq!(state_of(&service.state), ServiceState::Draining);
        let registration = service.registration.as_ref().expect("registered");
        let read = registration.settings(&again.stored.descriptor_sets).expect("whole");
        assert_eq!(format!("{read:?}"), format!("{:?}", sample_settings()));
        assert_eq!(read.health_url, sample_settings().health_url, "with its key");
        assert_eq!((registration.lease_seconds, registration.registered_by.as_str()), (9, "admin"));
        again.change(|_| {}).expect("saved");
        assert!(fs::read_to_string(&path).expect("there").contains("\"weight\": 3"));
    }

    #[test]
    fn a_descriptor_set_is_stored_once_and_goes_with_its_last_registration() {
        let home = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(home.path()).unwrap();
        let size = || fs::metadata(home.path().join("service_state.json")).unwrap().len();
        let large = Bytes::from(vec![7; 90_000]);
        let sets = [("a", large.clone()), ("b", large.clone()), ("c", large), ("d", vec![8; 90_000].into())];
        for (name, set) in sets.clone() {
            let settings = Settings::new((*sample_settings()).clone(), Some(set), None);
            let registration = Some(StoredRegistration::new(&settings, String::new(), None));
            let service = StoredService { registration, ..StoredService::default() };
            file(&directory).change(|stored| drop(stored.services.insert(name.to_owned(), service))).unwrap();
        }
        assert!((240_000..250_000).contains(&size()), "{}", size());

        for (name, set) in sets {
            let mut file = file(&directory);
            let registration = file.stored.services[name].registration.as_ref().unwrap();
            let settings = registration.settings(&file.stored.descriptor_sets).unwrap();
            assert!(settings.descriptors.as_deref() == Some(&set));
            file.change(|stored| stored.remove(name)).unwrap();
        }
        assert!(size() < 100, "{}", size());
    }

    #[tokio::test]
    async fn a_failed_watch_survives_a_restart_and_goes_with_its_service() {
        let home = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(home.path()).unwrap();
        let changes =
            ["api", "gone"].map(|service| (service.to_owned(), WatchFailure::ClientErrors)).to_vec();
        let hosted = BTreeSet::from(["api".to_owned()]);
        file(&directory).change(|stored| stored.set_failed_watches(changes, &hosted)).unwrap();

        let store = Store::new(file(&directory));
        assert_eq!(store.failed_watch("api"), WatchFailure::ClientErrors);
        assert_eq!(store.failed_watch("gone"), WatchFailure::Unspecified);
        store.save(|stored| stored.remove("api")).await.unwrap();
        assert_eq!(store.failed_watch("api"), WatchFailure::Unspecified);
    }

    #[test]
    fn a_listing_takes_effect_although_it_cannot_be_saved() {
        let home = tempfile::tempdir().unwrap();
        let mut file = file(&StateDirectory::open(home.path()).unwrap());
        home.close().unwrap();
        let address = "http://127.0.0.1:1".to_owned();
        file.remember_listing(address.clone(), vec!["shop.Stock".to_owned()], std::slice::from_ref(&address))
            .unwrap_err();
        assert_eq!(file.stored.listed[&address], ["shop.Stock"]);
    }

    #[test]
    fn a_namespace_reads_back_with_or_without_the_prefix() {
        let mut settings = sample_settings();
        (settings.namespace, settings.health_url) = ("staging".parse().ok(), None);
        let mut registration = StoredRegistration::new(&settings, String::new(), None);
        assert_eq!(
            format!("{:?}", registration.settings(&BTreeMap::new())),
            format!("{:?}", Some(&settings))
        );
        registration.encoded.upstream.insert_str(0, RESTRICTED_PREFIX);
        assert_eq!(
            format!("{:?}", registration.settings(&BTreeMap::new())),
            format!("{:?}", Some(&settings))
        );
    }

    #[test]
    fn an_ended_lease_leaves_only_that_the_service_is_drained_or_disabled() {
        let registration = Some(StoredRegistration::new(&sample_settings(), String::new(), None));
        let mut stored = Stored::default();
        for state in [ServiceState::Serving, ServiceState::Draining, ServiceState::Disabled] {
            let state = state.as_str().to_owned();
            let service = StoredService {
                state: state.clone(),
                registration: registration.clone(),
                ..Default::default()
            };
            stored.services.insert(state.clone(), service);
            stored.end_registration(&state);
        }
        let left =
            stored.services.iter().map(|(name, service)| (name.as_str(), service.registration.is_some()));
        assert_eq!(left.collect::<Vec<_>>(), [("disabled", false), ("draining", false)]);
    }

    #[test]
    fn what_cannot_be_an_upstream_is_not_started_and_a_damaged_file_is_moved_aside() {
        let whole = StoredRegistration::new(&sample_settings(), String::new(), None);
        for broken in [
            StoredRegistration { encoded: EncodedSettings::default(), ..whole.clone() },
            StoredRegistration { descriptors: "no base64".to_owned(), ..whole.clone() },
            StoredRegistration { descriptor_set: Some("unknown".to_owned()), ..whole.clone() },
            StoredRegistration { ca_pem: "?".to_owned(), ..whole.clone() },
        ] {
            assert!(broken.settings(&BTreeMap::new()).is_none(), "{broken:?}");
        }
        assert!(whole.settings(&BTreeMap::new()).is_some());
        let home = tempfile::tempdir().expect("a directory");
        let directory = StateDirectory::open(home.path()).expect("opened");
        fs::write(directory.path().join("service_state.json"), "{\"version\": 1, \"services\": 3}")
            .expect("written");
        assert!(file(&directory).stored.services.is_empty());
        let names = fs::read_dir(directory.path()).expect("listed");
        let aside = names
            .filter_map(Result::ok)
            .any(|entry| entry.file_name().to_string_lossy().starts_with("service_state.json.corrupt-"));
        assert!(aside, "the damaged file is kept");
    }
}
