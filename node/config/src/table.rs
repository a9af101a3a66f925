//! The macro behind the table of keys, and the reader that converts given values to typed ones.

use super::{
    error::{ConfigError, Origin, Problem},
    lines::path_to,
    setting::Setting,
    sources::Sources,
};
use serde_yaml::Value;

/// Generates from the table the struct [`Config`](super::Config), the list `KEYS`, and `Parsed`, which has the same
/// fields, each present only if its value is valid.
///
/// An entry is a doc comment, followed by `name: Type = "default as YAML", at start;`. `or path` after the default names a
/// function that determines the value if none is given. `at start` or `at reload` specifies when a new value takes effect.
macro_rules! settings {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident: $type:ty = $default:literal $(or $derive:path)?, at $when:ident;
    )+) => {
        /// A valid configuration, with all defaults filled in.
        #[derive(Clone, Debug)]
        pub struct Config {
            $( $(#[doc = $doc])+ pub $name: $type, )+
            /// The kind of source of each key's value; keys with their default are missing.
            given: std::collections::BTreeMap<&'static str, $crate::GivenBy>,
            drop_ins: $crate::sources::DropInNames,
            ignored: Vec<String>,
        }

        pub(super) const KEYS: &[$crate::Key] = &[$( $crate::Key {
            name: stringify!($name),
            default: $default,
            expected: <$type as $crate::setting::Setting>::EXPECTED,
            doc: concat!($($doc),+).trim_ascii_start(),
            takes_effect: $crate::table::settings!(@when $when),
        } ),+];

        /// Whether `value` has the type of `key`.
        pub(super) fn accepts(key: &str, value: &serde_yaml::Value) -> bool {
            $( (key == stringify!($name) && <$type as $crate::setting::Setting>::read(value).is_ok()) )||+
        }

        #[doc(hidden)]
        impl Config {
            /// The keys whose values differ from those in `other`, in the order of the table.
            pub fn differences(&self, other: &Self) -> Vec<&'static $crate::Key> {
                let same = [$( self.$name == other.$name ),+];
                KEYS.iter().zip(same).filter(|(_, same)| !same).map(|(key, _)| key).collect()
            }

            /// Adopts the values in `other` of all keys that take effect at a reload.
            pub fn apply_reloadable(&mut self, other: Self) {
                let mut other = other;
                let this = self;
                $( $crate::table::settings!(@take $when this other $name); )+
                this.drop_ins = other.drop_ins;
                this.ignored = other.ignored;
            }

            /// A warning for each drop-in whose rules of `token_exchange` are ignored, because other users can write it.
            pub fn ignored(&self) -> &[String] {
                &self.ignored
            }

            /// The drop-in file that item `index` of the list `key` was read from, if any.
            pub fn drop_in_of(&self, key: &'static str, index: usize) -> Option<&str> {
                self.drop_ins.get(&(key, index)).map(|name| &**name)
            }

            /// The items of the list `key` that were read from drop-in files: the index and the file of each.
            pub fn drop_ins_of(&self, key: &'static str) -> impl Iterator<Item = (usize, &str)> {
                self.drop_ins.range((key, 0)..=(key, usize::MAX)).map(|((_, index), file)| (*index, &**file))
            }

            /// Every key with its value as YAML, in the order of the table.
            pub fn values(&self) -> Vec<(&'static $crate::Key, serde_yaml::Value)> {
                let values = [$( $crate::setting::Setting::to_yaml(&self.$name) ),+];
                KEYS.iter().zip(values).collect()
            }

            /// The kind of source that the value of `key` comes from.
            pub fn given_by(&self, key: &$crate::Key) -> $crate::GivenBy {
                self.given.get(key.name).copied().unwrap_or_default()
            }
        }

        /// A configuration in which invalid values are missing.
        #[derive(Debug, Default)]
        pub(super) struct Parsed {
            $( pub(super) $name: Option<$type>, )+
        }

        impl Parsed {
            /// Reads all keys, and adds errors to those of the reader.
            pub(super) fn read(reader: &mut $crate::table::Reader<'_>) -> Self {
                let mut parsed = Self::default();
                $( parsed.$name = $crate::table::settings!(@read reader parsed $name $default $($derive)?); )+
                parsed
            }

            /// The configuration, if no value is missing.
            pub(super) fn complete(self, sources: &$crate::sources::Sources) -> Option<Config> {
                let given = sources.given();
                let ignored = sources.ignored.clone();
                Some(Config { $( $name: self.$name?, )+ given, drop_ins: sources.drop_in_names(), ignored })
            }
        }
    };
    (@when start) => { $crate::TakesEffect::AtStart };
    (@when reload) => { $crate::TakesEffect::AtReload };
    (@take start $this:ident $other:ident $name:ident) => {};
    (@take reload $this:ident $other:ident $name:ident) => {
        $this.$name = $other.$name;
        match $other.given.remove(stringify!($name)) {
            Some(source) => $this.given.insert(stringify!($name), source),
            None => $this.given.remove(stringify!($name)),
        };
    };
    (@read $reader:ident $parsed:ident $name:ident $default:literal) => {
        $reader.setting(stringify!($name), $default)
    };
    (@read $reader:ident $parsed:ident $name:ident $default:literal $derive:path) => {
        $reader.setting_or_derived(stringify!($name), |host_name| $derive(&$parsed, host_name))
    };
}
pub(super) use settings;

/// A default determined at start; `None` if it depends on a key that is itself invalid.
pub(super) type Derived<T> = Result<Option<T>, String>;

/// The value that the sources give a key in the end.
enum GivenValue<T> {
    Nothing,
    Valid(T),
    InvalidValue,
}

/// Reads typed settings and collects errors.
pub(super) struct Reader<'a> {
    sources: &'a Sources,
    host_name: &'a str,
    pub(super) errors: Vec<ConfigError>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(sources: &'a Sources, host_name: &'a str) -> Self {
        Self { sources, host_name, errors: Vec::new() }
    }

    /// The value of `key`, or its default.
    pub(super) fn setting<T: Setting>(&mut self, key: &'static str, default: &str) -> Option<T> {
        match self.given(key) {
            GivenValue::Valid(value) => Some(value),
            GivenValue::InvalidValue => None,
            GivenValue::Nothing => {
                let value = serde_yaml::from_str(default).unwrap_or_default();
                T::read(&value).ok().or_else(|| {
                    self.refuse(key, Problem::Rule(format!("the built-in default {default:?} is not valid")))
                })
            }
        }
    }

    /// The value of `key`, or the value that `derive` determines from this host's name.
    pub(super) fn setting_or_derived<T: Setting>(
        &mut self,
        key: &'static str,
        derive: impl FnOnce(&str) -> Derived<T>,
    ) -> Option<T> {
        match self.given(key) {
            GivenValue::Valid(value) => Some(value),
            GivenValue::InvalidValue => None,
            GivenValue::Nothing => {
                derive(self.host_name).unwrap_or_else(|reason| self.refuse(key, Problem::Rule(reason)))
            }
        }
    }

    /// Records an error of `key`. Returns `None`, as the value of that key.
    fn refuse<T>(&mut self, key: &'static str, problem: Problem) -> Option<T> {
        self.errors.push(ConfigError {
            origin: self.sources.origin(key),
            key: Some(key.to_owned()),
            problem,
        });
        None
    }

    /// Validates every value that the sources give `key`; the last value wins, and the items of drop-ins are appended to it.
    fn given<T: Setting>(&mut self, key: &'static str) -> GivenValue<T> {
        let sources = self.sources;
        let errors_before = self.errors.len();
        let mut last = GivenValue::Nothing;
        for source in sources.values(key).iter().chain(sources.additions(key)) {
            last = self.read(key, &source.value, |path| source.origin_at(path));
        }
        if sources.additions(key).next().is_none() {
            return last;
        }
        if self.errors.len() > errors_before {
            return GivenValue::InvalidValue;
        }
        // Each file is valid by itself. Reading the joined list finds clashes between files, and too many items.
        let joined = Value::Sequence(sources.items(key).iter().map(|item| item.value.clone()).collect());
        self.read(key, &joined, |path| sources.item_origin(key, path.first().copied().unwrap_or(0)))
    }

    /// Converts one `value` of `key`, or records its error. `origin_at` locates a part of the value by its path of indices.
    fn read<T: Setting>(
        &mut self,
        key: &str,
        value: &Value,
        origin_at: impl Fn(&[usize]) -> Origin,
    ) -> GivenValue<T> {
        if value.is_null() {
            return GivenValue::Nothing;
        }
        let invalid = match T::read(value) {
            Ok(setting) => return GivenValue::Valid(setting),
            Err(invalid) => invalid,
        };
        let origin = origin_at(&path_to(value, invalid.part).unwrap_or_default());
        let problem = match (invalid.clashes_with, invalid.reason) {
            (Some(first), Some(reason)) => {
                Problem::Rule(format!("{reason} (first at {})", origin_at(&[first])))
            }
            (_, reason) => Problem::Value { found: invalid.found, why: reason, expected: T::EXPECTED },
        };
        self.errors.push(ConfigError { origin, key: Some(key.to_owned()), problem });
        GivenValue::InvalidValue
    }
}
