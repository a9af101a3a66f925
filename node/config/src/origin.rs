//! The origins of web pages (RFC 6454), for `cors_allowed_origins` and a listener's `allowed_origins`.

use super::setting::{InvalidValue, Setting, list, list_to_yaml, text};
use serde_yaml::Value;

pub(crate) const MAX_ORIGINS: usize = 64;
pub(crate) const FORM: &str =
    "an origin is a scheme, a host in ASCII and perhaps a port, without a path or a wildcard";

/// An origin as browsers send it, or `*` for all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebOrigin(String);

impl WebOrigin {
    /// Whether this entry matches `origin`, the value of an `Origin` header.
    pub fn covers(&self, origin: &[u8]) -> bool {
        self.0 == "*" || self.0.as_bytes() == origin
    }

    /// The origin in `text`, in the form that browsers send.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim().trim_end_matches('/').to_ascii_lowercase();
        if text == "*" {
            return Some(Self(text));
        }
        let (scheme, host) = text.split_once("://")?;
        let without_default_port = match scheme {
            "https" => host.strip_suffix(":443"),
            "http" => host.strip_suffix(":80"),
            _ => None,
        };
        let is_plain = |part: &str| {
            !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "-._:[]".contains(c))
        };
        if !is_plain(scheme) || !is_plain(host) {
            return None;
        }
        Some(Self(format!("{scheme}://{}", without_default_port.unwrap_or(host))))
    }
}

impl std::fmt::Display for WebOrigin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl Setting for WebOrigin {
    const EXPECTED: &'static str = "an origin such as https://app.example.com";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        Self::parse(text(value)?).ok_or_else(|| InvalidValue::because(value, FORM))
    }
    fn to_yaml(&self) -> Value {
        Value::from(self.0.as_str())
    }
}

impl Setting for Vec<WebOrigin> {
    const EXPECTED: &'static str = "a list such as [\"https://app.example.com\"]";
    fn read(value: &Value) -> Result<Self, InvalidValue> {
        list(value, MAX_ORIGINS)
    }
    fn to_yaml(&self) -> Value {
        list_to_yaml(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_reads_as_it_is_copied_from_the_address_bar() {
        for text in ["https://app.example", "HTTPS://App.Example:443/", "*"] {
            assert!(WebOrigin::parse(text).unwrap().covers(b"https://app.example"), "{text}");
        }
        for other in ["http://app.example", "https://app.example:8443", "https://app.example.net", "null"] {
            assert!(!WebOrigin::parse("https://app.example").unwrap().covers(other.as_bytes()), "{other}");
        }
        for text in ["app.example", "https://app.example/shop", "https://*.example", "null", "https://"] {
            assert_eq!(WebOrigin::parse(text), None, "{text}");
        }
    }
}
