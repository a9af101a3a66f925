//! Conversion of YAML values to typed settings, and back.

use super::{
    address::{AdvertiseAddress, SeedAddress},
    audit::AuditTarget,
    duration::{format_duration, parse_duration},
    lines::path_to,
    name::{FileName, Labels, LogFormat},
};
use p2p_types::{ClusterId, NodeId, redact, redact::Redacted};
use serde_yaml::Value;
use std::{
    collections::BTreeMap,
    fmt::Display,
    net::IpAddr,
    num::NonZeroU32,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

/// Maximum length of a value that an error quotes, in characters.
const MAX_QUOTED_CHARS: usize = 60;
/// Maximum number of seed addresses.
const MAX_SEEDS: usize = 64;
/// Maximum number of advertised addresses.
const MAX_ADVERTISED: usize = 16;

/// An invalid value.
pub(super) struct InvalidValue {
    /// The value, or the invalid part of it, as errors quote it.
    pub(super) found: String,
    /// Why the value is invalid, unless the expected type explains that.
    pub(super) reason: Option<String>,
    /// The address of the invalid part within the value that was read. [`path_to`] compares it, and nothing dereferences it.
    pub(super) part: *const Value,
    /// The index of an earlier item that the invalid item clashes with.
    pub(super) clashes_with: Option<usize>,
}

impl InvalidValue {
    /// A `value` for which the expected type is explanation enough.
    pub(super) fn wrong_type(value: &Value) -> Self {
        Self { found: summarize(value), reason: None, part: value, clashes_with: None }
    }

    /// A `value` that is invalid for this `reason`.
    pub(super) fn because(value: &Value, reason: impl Display) -> Self {
        Self { reason: Some(redact::message(&reason.to_string())), ..Self::wrong_type(value) }
    }

    /// Item `second` of `list` repeats item `first`.
    pub(super) fn clash(list: &Value, first: usize, second: usize, reason: String) -> Self {
        Self { clashes_with: Some(first), ..Self::because(&list[second], reason) }
    }

    /// Adds the number of the item, and the key of its invalid field.
    fn in_item(self, index: usize, item: &Value) -> Self {
        let mut fields = item.as_mapping().into_iter().flatten();
        let field = fields.find(|(_, value)| path_to(value, self.part).is_some());
        let key = field.and_then(|(key, _)| key.as_str()).map(|key| format!("{key}: ")).unwrap_or_default();
        Self { found: format!("item {}: {key}{}", index + 1, self.found), ..self }
    }
}

/// A type of configuration value.
pub(super) trait Setting: Sized {
    /// A description of valid values, to follow the word "expected".
    const EXPECTED: &'static str;

    /// Converts a YAML value.
    fn read(value: &Value) -> Result<Self, InvalidValue>;

    /// The canonical YAML form: equal settings give the same value, however they were written.
    fn to_yaml(&self) -> Value;
}

/// Whole numbers, with or without quotes: templates often add them.
macro_rules! numeric {
    ($($type:ty: $expected:literal;)+) => {$(
        impl Setting for $type {
            const EXPECTED: &'static str = $expected;
            fn read(value: &Value) -> Result<Self, InvalidValue> {
                if let Some(quoted) = value.as_str().and_then(|text| text.parse::<Self>().ok()) {
                    return Ok(quoted);
                }
                serde_yaml::from_value(value.clone()).map_err(|_| InvalidValue::wrong_type(value))
            }
            fn to_yaml(&self) -> Value {
                serde_yaml::to_value(self).expect("a number")
            }
        }
    )+};
}

numeric! {
    u16: "a whole number from 0 to 65535";
    u32: "a whole number from 0 to 4294967295";
    NonZeroU32: "a whole number from 1 to 4294967295";
}

impl Setting for bool {
    const EXPECTED: &'static str = "true or false";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        match value.as_str().map(str::to_ascii_lowercase).as_deref() {
            Some("true" | "yes" | "on") => Ok(true),
            Some("false" | "no" | "off") => Ok(false),
            Some(_) | None => value.as_bool().ok_or_else(|| InvalidValue::wrong_type(value)),
        }
    }
    fn to_yaml(&self) -> Value {
        Value::from(*self)
    }
}

/// Settings that are parsed from text.
macro_rules! textual {
    ($($type:ty: $expected:literal;)+) => {$(
        impl Setting for $type {
            const EXPECTED: &'static str = $expected;
            fn read(value: &Value) -> Result<Self, InvalidValue> {
                <$type>::from_str(text(value)?).map_err(|reason| InvalidValue::because(value, reason))
            }
            fn to_yaml(&self) -> Value {
                Value::from(self.to_string())
            }
        }
    )+};
}

textual! {
    NodeId: "a node id such as worker-1";
    ClusterId: "a cluster id such as p2p-core";
    SeedAddress: "an address such as 10.0.0.5:8001";
    AdvertiseAddress: "an address such as 10.0.0.5 or 10.0.0.5:8001";
    FileName: "a file name without a directory";
    LogFormat: "pretty or json";
}

impl Setting for IpAddr {
    const EXPECTED: &'static str = "an IP address such as 0.0.0.0, 127.0.0.1 or ::";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let address: Self = text(value)?.parse().map_err(|reason| InvalidValue::because(value, reason))?;
        Ok(address.to_canonical())
    }
    fn to_yaml(&self) -> Value {
        Value::from(self.to_string())
    }
}

impl Setting for String {
    const EXPECTED: &'static str = "text";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        text(value).map(str::to_owned)
    }
    fn to_yaml(&self) -> Value {
        Value::from(self.as_str())
    }
}

impl Setting for PathBuf {
    const EXPECTED: &'static str = "a path";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        match text(value)? {
            "" => Err(InvalidValue::wrong_type(value)),
            path if path.contains('\0') => Err(InvalidValue::because(value, "a path has no NUL characters")),
            path => {
                expand_home(Path::new(path)).ok_or_else(|| InvalidValue::because(value, "HOME is not set"))
            }
        }
    }
    fn to_yaml(&self) -> Value {
        Value::from(self.to_string_lossy())
    }
}

/// `path` with the user's home directory in place of a leading `~/`; `None` if that is needed, but unknown.
pub fn expand_home(path: &Path) -> Option<PathBuf> {
    // Earlier releases took `~` literally, and may have stored state there.
    if let Some(rest) = path.to_str().and_then(|text| text.strip_prefix("~/"))
        && !path.exists()
    {
        return Some(std::env::home_dir()?.join(rest.trim_start_matches('/')));
    }
    Some(path.to_owned())
}

impl Setting for AuditTarget {
    const EXPECTED: &'static str = "stderr or the path of a file";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        if value == "stderr" { Ok(Self::Stderr) } else { PathBuf::read(value).map(Self::File) }
    }
    fn to_yaml(&self) -> Value {
        Value::from(self.to_string())
    }
}

impl Setting for Duration {
    const EXPECTED: &'static str = "seconds or a duration such as 250ms, 5s, 2m, 1h or 30d";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        let text = match value {
            Value::Number(number) => number.to_string(),
            Value::String(text) => text.clone(),
            Value::Null | Value::Bool(_) | Value::Sequence(_) | Value::Mapping(_) | Value::Tagged(_) => {
                return Err(InvalidValue::wrong_type(value));
            }
        };
        parse_duration(&text).map_err(|reason| match reason {
            super::InvalidDuration::Form => InvalidValue::wrong_type(value),
            super::InvalidDuration::TooLong => InvalidValue::because(value, reason),
        })
    }
    fn to_yaml(&self) -> Value {
        Value::from(format_duration(*self))
    }
}

impl Setting for Labels {
    const EXPECTED: &'static str = "a mapping such as {disk: ssd}";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        if value.is_null() {
            return Ok(Self::default());
        }
        let mut labels = BTreeMap::new();
        for (name, value) in value.as_mapping().ok_or_else(|| InvalidValue::wrong_type(value))? {
            let name = text(name)?;
            let value = text(value).map_err(|invalid| {
                let found = if value.is_null() { "no value" } else { &invalid.found };
                InvalidValue {
                    found: format!("{found} for the label {}", summarize(&name.into())),
                    ..invalid
                }
            });
            labels.insert(name.to_owned(), value?.to_owned());
        }
        Labels::try_from(labels).map_err(|reason| InvalidValue::because(value, reason))
    }
    fn to_yaml(&self) -> Value {
        let label = |(name, value): (&String, &String)| (name.as_str().into(), value.as_str().into());
        Value::Mapping(self.as_map().iter().map(label).collect())
    }
}

impl Setting for Vec<SeedAddress> {
    const EXPECTED: &'static str = "a list such as [\"10.0.0.5:8001\", \"coordinator.example:8001\"]";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        list(value, MAX_SEEDS)
    }
    fn to_yaml(&self) -> Value {
        list_to_yaml(self)
    }
}

impl Setting for Vec<AdvertiseAddress> {
    const EXPECTED: &'static str = "a list such as [\"10.0.0.5\"] or [\"10.0.0.5:8001\"]";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        list(value, MAX_ADVERTISED)
    }
    fn to_yaml(&self) -> Value {
        list_to_yaml(self)
    }
}

/// `None` is written as null.
impl<T: Setting> Setting for Option<T> {
    const EXPECTED: &'static str = T::EXPECTED;
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        if value.is_null() { Ok(None) } else { T::read(value).map(Some) }
    }
    fn to_yaml(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::to_yaml)
    }
}

/// The value as a string. The error for a number or a boolean advises quotes.
pub(super) fn text(value: &Value) -> Result<&str, InvalidValue> {
    value.as_str().ok_or_else(|| match value {
        Value::Bool(_) | Value::Number(_) => InvalidValue::because(value, "put it in quotes to make it text"),
        Value::Null | Value::String(_) | Value::Sequence(_) | Value::Mapping(_) | Value::Tagged(_) => {
            InvalidValue::wrong_type(value)
        }
    })
}

/// Reads a list of at most `max` items. The error of an item gets its number.
pub(super) fn list<T: Setting>(value: &Value, max: usize) -> Result<Vec<T>, InvalidValue> {
    let items = value.as_sequence().ok_or_else(|| InvalidValue::wrong_type(value))?;
    if let Some(excess) = items.get(max) {
        let reason = format!("{} items, at most {max} are allowed", items.len());
        return Err(InvalidValue { part: excess, ..InvalidValue::because(value, reason) });
    }
    let read = |(index, item)| T::read(item).map_err(|invalid| invalid.in_item(index, item));
    items.iter().enumerate().map(read).collect()
}

pub(super) fn list_to_yaml<T: Setting>(items: &[T]) -> Value {
    Value::Sequence(items.iter().map(T::to_yaml).collect())
}

/// A mapping of the fields that are not null, in order.
pub(super) fn fields_to_yaml<'a>(fields: impl IntoIterator<Item = (&'a str, Value)>) -> Value {
    let given = fields.into_iter().filter(|(_, value)| !value.is_null());
    Value::Mapping(given.map(|(name, value)| (name.into(), value)).collect())
}

/// A short form of a value for errors, on one line.
fn summarize(value: &Value) -> String {
    match value {
        Value::Null => "nothing".to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Number(value) => value.to_string(),
        Value::String(text) => {
            // Redacted first, because shortening could cut off the `@` by which a password is recognized.
            let text = Redacted::new(text).to_string();
            let ellipsis = if text.chars().count() > MAX_QUOTED_CHARS { "..." } else { "" };
            format!("{:?}{ellipsis}", text.chars().take(MAX_QUOTED_CHARS).collect::<String>())
        }
        Value::Sequence(_) => "a list".to_owned(),
        Value::Mapping(_) => "a mapping".to_owned(),
        Value::Tagged(_) => "a value with a tag".to_owned(),
    }
}
