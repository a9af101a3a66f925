//! The settings of the exporter, from OpenTelemetry's standard environment variables
//! (<https://opentelemetry.io/docs/specs/otel/protocol/exporter/>). The exporter reads headers and compression itself.

use super::sampler::Sampler;
use http::Uri;
use p2p_types::{redact, redact::Redacted};
use percent_encoding::percent_decode_str;
use std::{path::PathBuf, time::Duration};

/// Default of `OTEL_EXPORTER_OTLP_TIMEOUT`, the timeout for the collector's response.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The port of OTLP over gRPC.
const GRPC_PORT: u16 = 4317;
/// The port of OTLP over HTTP.
const HTTP_PORT: u16 = 4318;

/// The attribute by which collectors distinguish services.
pub(super) const SERVICE_NAME: &str = "service.name";

/// The transport of OTLP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Grpc,
    /// Protocol Buffers over HTTP/1.1.
    Http,
}

/// The address of the collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) protocol: Protocol,
    /// For OTLP over HTTP, with its path.
    pub(super) url: Redacted<String>,
}

/// The settings of tracing.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    pub(super) endpoint: Endpoint,
    /// CA certificates to verify the collector with (PEM); by default those of the system.
    pub(super) ca: Option<PathBuf>,
    /// The client certificate and its key (PEM), for a collector that requires one.
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
    pub(super) timeout: Duration,
    pub(super) sampler: Sampler,
    /// Resource attributes, which take precedence over the attributes that the node sets itself.
    pub(super) resource: Vec<(String, String)>,
}

impl Settings {
    /// The settings in the environment of the process; `None` if tracing is off. Invalid variables are logged, but do not keep
    /// the node from starting.
    pub fn from_environment() -> Option<Self> {
        let (settings, errors) = Self::read(|name| std::env::var(name).ok());
        for error in errors {
            let error = redact::message(&error);
            p2p_types::warn!(mistake = error, "tracing: ignoring an invalid environment variable");
        }
        settings
    }

    /// The settings in `variables`.
    #[cfg(test)]
    pub(super) fn of(variables: impl Fn(&str) -> Option<String>) -> Option<Self> {
        Self::read(variables).0
    }

    /// The settings in `variables`, and the errors in them.
    fn read(variables: impl Fn(&str) -> Option<String>) -> (Option<Self>, Vec<String>) {
        let mut variables = Variables { get: variables, errors: Vec::new() };
        let settings = variables.endpoint().map(|endpoint| Self {
            endpoint,
            ca: variables.of_traces("CERTIFICATE").map(PathBuf::from),
            certificate: variables.of_traces("CLIENT_CERTIFICATE").map(PathBuf::from),
            key: variables.of_traces("CLIENT_KEY").map(PathBuf::from),
            timeout: variables.timeout().unwrap_or(TIMEOUT),
            sampler: variables.sampler().unwrap_or_default(),
            resource: variables.resource(),
        });
        if settings.is_some() {
            // The exporter would skip malformed headers silently.
            variables.pairs("OTEL_EXPORTER_OTLP_HEADERS", variables.of_traces("HEADERS"));
        }
        (settings, variables.errors)
    }
}

/// The environment, and the errors found in it.
struct Variables<F> {
    get: F,
    errors: Vec<String>,
}

impl<F: Fn(&str) -> Option<String>> Variables<F> {
    /// The value of a variable. An empty variable is treated as unset.
    fn get(&self, name: &str) -> Option<String> {
        (self.get)(name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
    }

    /// The variable that applies only to traces, or else the variable for all signals.
    fn of_traces(&self, suffix: &str) -> Option<String> {
        let own = self.get(&format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"));
        own.or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{suffix}")))
    }

    /// The `value`, or `None` after recording its error.
    fn value_or_record<T>(&mut self, value: Result<T, String>) -> Option<T> {
        value.map_err(|error| self.errors.push(error)).ok()
    }

    /// The endpoint; `None` if tracing is off.
    fn endpoint(&mut self) -> Option<Endpoint> {
        let exporter = self.get("OTEL_TRACES_EXPORTER").map(|name| name.to_ascii_lowercase());
        let disabled = self.get("OTEL_SDK_DISABLED").is_some_and(|text| text.eq_ignore_ascii_case("true"));
        if disabled || exporter.as_deref() == Some("none") {
            return None;
        }
        if let Some(other) = exporter.as_deref().filter(|name| *name != "otlp") {
            self.errors.push(format!("OTEL_TRACES_EXPORTER {other:?}: only otlp and none are supported"));
        }
        let protocol = self.protocol();
        if let Some(url) = self.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") {
            return self.value_or_record(Endpoint::parse(&url, UrlKind::Complete, protocol));
        }
        let url = match self.get("OTEL_EXPORTER_OTLP_ENDPOINT") {
            Some(url) => url,
            None if exporter.as_deref() == Some("otlp") => default_endpoint(protocol),
            None => return None,
        };
        self.value_or_record(Endpoint::parse(&url, UrlKind::Base, protocol))
    }

    fn protocol(&mut self) -> Option<Protocol> {
        let name = self.of_traces("PROTOCOL")?;
        let protocol = match name.to_ascii_lowercase().as_str() {
            "grpc" => Ok(Protocol::Grpc),
            "http/protobuf" => Ok(Protocol::Http),
            _ => Err(format!("OTEL_EXPORTER_OTLP_PROTOCOL {name:?}: use grpc or http/protobuf")),
        };
        self.value_or_record(protocol)
    }

    fn sampler(&mut self) -> Option<Sampler> {
        let name = self.get("OTEL_TRACES_SAMPLER")?;
        let argument = self.get("OTEL_TRACES_SAMPLER_ARG");
        self.value_or_record(Sampler::named(&name.to_ascii_lowercase(), argument.as_deref()))
    }

    fn timeout(&mut self) -> Option<Duration> {
        let text = self.of_traces("TIMEOUT")?;
        let millis = text.parse().ok().filter(|millis| *millis > 0);
        let error = || format!("OTEL_EXPORTER_OTLP_TIMEOUT {text:?} is not a number of milliseconds");
        self.value_or_record(millis.ok_or_else(error)).map(Duration::from_millis)
    }

    fn resource(&mut self) -> Vec<(String, String)> {
        let text = self.get("OTEL_RESOURCE_ATTRIBUTES");
        let mut attributes = self.pairs("OTEL_RESOURCE_ATTRIBUTES", text);
        if let Some(name) = self.get("OTEL_SERVICE_NAME") {
            attributes.retain(|(key, _)| key != SERVICE_NAME);
            attributes.push((SERVICE_NAME.to_owned(), name));
        }
        attributes
    }

    /// Parses `key=value,key=value` with percent-encoded values.
    fn pairs(&mut self, variable: &str, text: Option<String>) -> Vec<(String, String)> {
        let text = text.unwrap_or_default();
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        let pair = |part: &str| {
            let (key, value) = part.split_once('=')?;
            let value = percent_decode_str(value.trim()).decode_utf8().ok()?;
            let key = key.trim();
            if key.is_empty() { None } else { Some((key.to_owned(), value.into_owned())) }
        };
        let read: Option<Vec<_>> = parts.map(pair).collect();
        let error = || format!("{variable} is not of the form key=value,key=value");
        self.value_or_record(read.ok_or_else(error)).unwrap_or_default()
    }
}

fn default_endpoint(protocol: Option<Protocol>) -> String {
    let port = match protocol {
        Some(Protocol::Grpc) => GRPC_PORT,
        Some(Protocol::Http) | None => HTTP_PORT,
    };
    format!("http://localhost:{port}")
}

/// Whether the URL of a collector includes the path for traces.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UrlKind {
    Complete,
    /// The URL for all signals, to which the path is appended.
    Base,
}

impl Endpoint {
    fn parse(url: &str, kind: UrlKind, protocol: Option<Protocol>) -> Result<Self, String> {
        let error = || {
            let url = Redacted::new(url);
            format!(
                "OTEL_EXPORTER_OTLP_ENDPOINT {url:?} is not a URL such as http://localhost:{GRPC_PORT}; nothing is traced"
            )
        };
        let uri: Uri = url.parse().map_err(|_| error())?;
        let scheme =
            uri.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https")).ok_or_else(error)?;
        let authority = uri.authority().filter(|authority| !authority.host().is_empty()).ok_or_else(error)?;
        // The default protocol is HTTP, but the port of gRPC implies gRPC.
        let guess = if uri.port_u16() == Some(GRPC_PORT) { Protocol::Grpc } else { Protocol::Http };
        let protocol = protocol.unwrap_or(guess);
        let path = match protocol {
            Protocol::Grpc => String::new(),
            Protocol::Http if kind == UrlKind::Complete => uri.path().to_owned(),
            Protocol::Http => format!("{}/v1/traces", uri.path().trim_end_matches('/')),
        };
        Ok(Self { protocol, url: Redacted::new(format!("{scheme}://{authority}{path}")) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> (Option<Settings>, Vec<String>) {
        let find = |name: &str| variables.iter().find(|(known, _)| *known == name);
        Settings::read(|name| find(name).map(|(_, value)| (*value).to_owned()))
    }

    fn settings(variables: &[(&str, &str)]) -> Settings {
        let (settings, errors) = read(variables);
        assert_eq!(errors, Vec::<String>::new(), "{variables:?}");
        settings.expect("somewhere to send spans")
    }

    const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://tempo:4318");

    #[test]
    fn spans_go_nowhere_unless_a_variable_says_where() {
        for nowhere in [
            &[][..],
            &[("OTEL_SERVICE_NAME", "shop")],
            &[("OTEL_EXPORTER_OTLP_ENDPOINT", "")],
            &[ENDPOINT, ("OTEL_SDK_DISABLED", "TRUE")],
            &[ENDPOINT, ("OTEL_TRACES_EXPORTER", "NONE")],
        ] {
            assert_eq!(read(nowhere), (None, Vec::new()), "{nowhere:?}");
        }
    }

    #[test]
    fn an_endpoint_is_read_as_the_specification_says() {
        let at = |url| ("OTEL_EXPORTER_OTLP_ENDPOINT", url);
        let over = |protocol| ("OTEL_EXPORTER_OTLP_PROTOCOL", protocol);
        let own = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://tempo:99/in");
        for (variables, protocol, url) in [
            (&[ENDPOINT][..], Protocol::Http, "http://tempo:4318/v1/traces"),
            (&[at("http://tempo/otlp/")], Protocol::Http, "http://tempo/otlp/v1/traces"),
            (&[ENDPOINT, own], Protocol::Http, "http://tempo:99/in"),
            (&[at("https://[::1]:4317")], Protocol::Grpc, "https://[::1]:4317"),
            (
                &[at("http://tempo:4317"), over("http/protobuf")],
                Protocol::Http,
                "http://tempo:4317/v1/traces",
            ),
            (
                &[ENDPOINT, over("GRPC"), ("OTEL_TRACES_SAMPLER", "ALWAYS_OFF")],
                Protocol::Grpc,
                "http://tempo:4318",
            ),
            (&[("OTEL_TRACES_EXPORTER", "OTLP")], Protocol::Http, "http://localhost:4318/v1/traces"),
        ] {
            assert_eq!(
                settings(variables).endpoint,
                Endpoint { protocol, url: Redacted::new(url.to_owned()) }
            );
        }
    }

    #[test]
    fn attributes_are_a_list_in_percent_encoding() {
        let settings = settings(&[
            ENDPOINT,
            ("OTEL_RESOURCE_ATTRIBUTES", "service.name=other,deployment.environment.name=test%2C1"),
            ("OTEL_SERVICE_NAME", "shop"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "2500"),
        ]);
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let expected = [pair("deployment.environment.name", "test,1"), pair("service.name", "shop")];
        assert_eq!((settings.resource, settings.timeout), (expected.to_vec(), Duration::from_millis(2500)));
    }

    #[test]
    fn invalid_variables_are_reported_and_the_others_apply() {
        let (settings, errors) = read(&[
            ENDPOINT,
            ("OTEL_TRACES_SAMPLER", "often"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "secret"),
            ("OTEL_RESOURCE_ATTRIBUTES", "=x"),
        ]);
        let settings = settings.expect("the endpoint counts");
        assert_eq!((settings.sampler, settings.timeout), (Sampler::default(), TIMEOUT));
        assert_eq!(errors.len(), 5, "{errors:?}");
        assert!(!errors.concat().contains("secret"));
        for bad in ["localhost:4317", "tempo", "ftp://tempo", "http://"] {
            let (settings, errors) = read(&[("OTEL_EXPORTER_OTLP_ENDPOINT", bad)]);
            assert!(settings.is_none() && errors.len() == 1, "{bad}: {errors:?}");
        }
    }
}
