//! The configuration of a node: its keys, its sources and its validation.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! | file | contents |
//! |---|---|
//! | `keys` | the table of all keys: type, default, how to choose a value |
//! | `table` | the macro that turns that table into [`Config`], the list of [`Key`]s and their reader |
//! | [`file`](mod@file) | the source of a configuration, which can be read repeatedly |
//! | `sources` | file, environment and `--set`, read as YAML values with their origins |
//! | `drop_in` | the files of `node.d/`, which add services, listeners and rules of `token_exchange` |
//! | `writers` | who can write a drop-in, which decides whether its rules of `token_exchange` are trusted |
//! | `lines` | the lines of items and fields, for errors |
//! | `setting` | conversion of YAML values to typed settings |
//! | `check` | rules that span several keys |
//! | `callers` | warnings about callers that look mistyped, given the cluster's policy |
//! | [`raw`] | the untyped contents of a file, for tools that edit it |
//! | [`running`] | the configuration of a running node: access to it, and reloads |
//! | [`advertise`] | the address to advertise if none is configured |
//! | [`hardening`] | what the systemd unit denies, and how to allow it |
//! | `resolve` | name resolution of seeds |
//! | [`access`] [`address`] [`audit`] [`duration`] `exchange` [`limit`] `listen_address` `listener` [`name`] [`service`] | the types of settings |
//! | [`error`] | errors, each with its location and a remedy |
//! | `policy` | the YAML of the cluster's policy |
//! | `declared` | which of the policy's listeners a node opens |
//!
//! ```text
//! file ┐
//! env  ├─ sources ─ one value per key ─ keys (typed) ─ check ─ Config
//! --set┘      └───────────── errors of all stages ───────────── ConfigErrors
//! ```
//!
//! No stage stops at its first error, so that one run reports them all. Files that a key names are not opened here: a
//! missing certificate is reported by the code that reads it.

pub mod access;
pub mod address;
pub mod advertise;
pub mod audit;
mod callers;
mod check;
pub mod declared;
mod drop_in;
pub mod duration;
pub mod error;
pub mod exchange;
pub mod file;
pub mod hardening;
mod keys;
pub mod limit;
mod lines;
mod listen_address;
mod listener;
pub mod name;
pub mod origin;
pub mod policy;
pub mod raw;
mod resolve;
pub mod running;
pub mod service;
mod setting;
mod sources;
mod table;
#[cfg(test)]
mod tests;
pub mod user;
mod writers;

pub(crate) use self::duration::InvalidDuration;
pub use self::{
    access::{AccessRule, AccessRules, Allow},
    address::{AdvertiseAddress, SeedAddress, SeedHost},
    audit::AuditTarget,
    check::is_zone,
    duration::{format_duration, parse_duration},
    error::{ConfigError, ConfigErrors, Origin, Problem},
    file::ConfigFile,
    keys::Config,
    limit::{LimitRule, LimitRules, Network},
    listen_address::ListenAddress,
    listener::Listener,
    name::{FileName, Labels, LogFormat},
    resolve::resolve,
    running::{
        HostStatus, NotReloaded, ReloadReport, ReloadRequest, ReloadResult, ReloadSource, RunningConfig,
    },
    service::{HealthCheck, InstanceName, UpstreamAddress, UpstreamConfig, UpstreamUrl},
};

use self::{keys::Parsed, sources::Sources, table::Reader};
use std::{ffi::OsString, path::Path};

/// The prefix of environment variables that set a key, in front of its upper-case name.
pub(crate) const ENV_PREFIX: &str = "P2PNODE_";

/// The description of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    /// The key's name in the file.
    pub name: &'static str,
    /// The key's default as YAML; empty if the default is determined at start, as `doc` explains.
    pub default: &'static str,
    /// A description of valid values, to follow the word "expected".
    pub expected: &'static str,
    /// One paragraph: what the key does and how to choose its value.
    pub doc: &'static str,
    /// When a new value takes effect.
    pub takes_effect: TakesEffect,
}

impl Key {
    /// Whether the key's value is a duration.
    pub fn is_duration(&self) -> bool {
        self.expected == <std::time::Duration as crate::setting::Setting>::EXPECTED
    }
}

/// When a new value of a key takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakesEffect {
    /// Only when the node is started again.
    AtStart,
    /// When the running node reloads its configuration.
    AtReload,
}

/// The kind of source that a key's value comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GivenBy {
    /// No source: the key has its default.
    #[default]
    Default,
    /// The configuration file.
    File,
    /// The environment.
    Environment,
    /// `--set`.
    Argument,
}

impl GivenBy {
    /// The source's name in output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::File => "file",
            Self::Environment => "environment",
            Self::Argument => "argument",
        }
    }
}

impl From<&Origin> for GivenBy {
    fn from(origin: &Origin) -> Self {
        match origin {
            Origin::File { .. } => Self::File,
            Origin::Env(_) => Self::Environment,
            Origin::Set => Self::Argument,
        }
    }
}

/// All keys, in the order of the table.
pub fn keys() -> &'static [Key] {
    keys::KEYS
}

#[doc(hidden)]
impl Config {
    /// Reads `file`, overridden by `env` (variables without [`ENV_PREFIX`] are ignored) and then by `sets`
    /// (`KEY=VALUE`). Values are YAML; an empty one resets the key to its default. The YAML files in the
    /// directory beside `file` that has its stem plus `.d` add to `services`, `listeners` and `token_exchange`.
    ///
    /// # Errors
    ///
    /// All errors in all sources. A value must be valid even if a later source overrides it.
    pub fn load(
        file: &Path,
        env: impl Iterator<Item = (OsString, OsString)>,
        sets: &[String],
    ) -> Result<Self, ConfigErrors> {
        let mut sources = Sources::new(file.display().to_string());
        sources.add_file(file);
        sources.add_drop_ins(file);
        sources.add_env(env);
        sources.add_sets(sets);
        Self::from_sources(sources, &host_name())
    }

    /// Reads a configuration from `text`, which errors refer to as `origin_name`.
    ///
    /// # Errors
    ///
    /// All errors in `text`.
    pub fn from_yaml(text: &str, origin_name: &str) -> Result<Self, ConfigErrors> {
        let mut sources = Sources::new(origin_name.to_owned());
        sources.add_text(text);
        Self::from_sources(sources, &host_name())
    }

    /// Reads `text` as if it were the content of `file`, together with that file's drop-ins.
    ///
    /// # Errors
    ///
    /// All errors in `text` and in the drop-ins.
    pub fn from_yaml_at(text: &str, file: &Path) -> Result<Self, ConfigErrors> {
        let mut sources = Sources::new(file.display().to_string());
        sources.add_text(text);
        sources.add_drop_ins(file);
        Self::from_sources(sources, &host_name())
    }

    fn from_sources(mut sources: Sources, host_name: &str) -> Result<Self, ConfigErrors> {
        let mut errors = std::mem::take(&mut sources.errors);
        if !sources.file_is_readable {
            return Err(ConfigErrors::new(errors));
        }
        if sources.additions(drop_in::EXCHANGE_KEY).next().is_some() {
            // The owner of the state directory is trusted, so that key is needed first. The errors of this early reading are
            // dropped, because the second reading, below, reports them.
            let state_directory = Parsed::read(&mut Reader::new(&sources, host_name)).state_directory;
            sources.ignore_exposed_rules(&writers::trusted_users(state_directory.as_deref()));
        }
        let mut reader = Reader::new(&sources, host_name);
        let parsed = Parsed::read(&mut reader);
        errors.append(&mut reader.errors);
        errors.append(&mut check::across_keys(&parsed, &sources));
        if errors.is_empty()
            && let Some(config) = parsed.complete(&sources)
        {
            return Ok(config);
        }
        Err(ConfigErrors::new(errors))
    }
}

/// This host's name; empty if the system does not provide one.
fn host_name() -> String {
    sysinfo::System::host_name().unwrap_or_default()
}
