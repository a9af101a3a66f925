//! OpenTelemetry's OTLP exporter, set up with what it does not take from the environment itself: TLS, and a timeout per request.

use super::settings::{Protocol, Settings};
use opentelemetry_otlp::{
    RetryPolicy, SpanExporter, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _,
};
use opentelemetry_sdk::{Resource, trace::SpanExporter as _};
use std::{
    error::Error,
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

/// How long a batch is retried at most: long enough for the longest `Retry-After` that the exporter honours, 30 s.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

type BoxError = Box<dyn Error + Send + Sync>;

/// The exporter, and what it takes to build it again with other certificates.
pub(super) struct Collector {
    pub(super) otlp: SpanExporter,
    settings: Arc<Settings>,
    resource: Resource,
    credentials: Credentials,
}

impl fmt::Debug for Collector {
    /// Never shows the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Collector").finish_non_exhaustive()
    }
}

impl Collector {
    /// Does not connect yet. Blocks on disk I/O to read certificates.
    pub(super) fn new(settings: Arc<Settings>, resource: Resource) -> Result<Self, BoxError> {
        let credentials = credentials(&settings)?;
        let mut otlp = exporter(&settings, credentials.clone())?;
        otlp.set_resource(&resource);
        Ok(Self { otlp, settings, resource, credentials })
    }

    /// Rebuilds the exporter if the certificate files have changed. After an error, the last good certificates stay in use.
    pub(super) async fn follow_files(&mut self) -> Result<(), BoxError> {
        if self.credentials == Credentials::default() {
            return Ok(());
        }
        let settings = self.settings.clone();
        let resource = self.resource.clone();
        let current = self.credentials.clone();
        let rebuild = move || -> Result<_, BoxError> {
            if credentials(&settings)? == current {
                return Ok(None);
            }
            Self::new(settings, resource).map(Some)
        };
        if let Some(renewed) = tokio::task::spawn_blocking(rebuild).await?? {
            *self = renewed;
        }
        Ok(())
    }
}

/// The contents of the certificate files, as PEM.
#[derive(Clone, Default, PartialEq)]
struct Credentials {
    ca: Option<Vec<u8>>,
    /// A certificate and its key.
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

fn credentials(settings: &Settings) -> Result<Credentials, BoxError> {
    let uses_tls = settings.endpoint.url.expose().starts_with("https:");
    // Without TLS, the certificate files are ignored.
    let read = |path: &Option<PathBuf>, variable| match path {
        Some(path) if uses_tls => pem(path, variable).map(Some),
        Some(_) | None => Ok(None),
    };
    let ca = read(&settings.ca, "CERTIFICATE")?;
    let identity =
        match (read(&settings.certificate, "CLIENT_CERTIFICATE")?, read(&settings.key, "CLIENT_KEY")?) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => {
                return Err(
                    "set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY".into(),
                );
            }
        };
    if let Some(ca) = &ca
        && reqwest::Certificate::from_pem_bundle(ca)?.is_empty()
    {
        return Err("OTEL_EXPORTER_OTLP_CERTIFICATE holds no certificate".into());
    }
    Ok(Credentials { ca, identity })
}

fn exporter(
    settings: &Settings,
    Credentials { ca, identity }: Credentials,
) -> Result<SpanExporter, BoxError> {
    let uses_tls = settings.endpoint.url.expose().starts_with("https:");
    let retries = RetryPolicy::recommended()
        .with_max_retries(4)
        .with_initial_delay(Duration::from_secs(1))
        .with_max_delay(Duration::from_secs(10))
        .with_max_jitter(Duration::from_secs(1));
    let exporter = match settings.endpoint.protocol {
        Protocol::Grpc => {
            let mut endpoint = Endpoint::from_shared(settings.endpoint.url.expose().to_owned())?;
            if uses_tls {
                let mut config = match ca {
                    Some(ca) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)),
                    None => ClientTlsConfig::new().with_native_roots(),
                };
                if let Some((certificate, key)) = identity {
                    config = config.identity(Identity::from_pem(certificate, key));
                }
                endpoint = endpoint.tls_config(config.timeout(settings.timeout))?;
            }
            // Without PINGs, a connection that has died silently would be used for ever.
            let endpoint =
                endpoint.http2_keep_alive_interval(settings.timeout).keep_alive_timeout(settings.timeout);
            let channel = endpoint.connect_timeout(settings.timeout).timeout(settings.timeout).connect_lazy();
            let builder = SpanExporter::builder().with_tonic().with_channel(channel);
            builder.with_retry_policy(retries).with_timeout(RETRY_TIMEOUT).build()?
        }
        Protocol::Http => {
            let client = reqwest::Client::builder().timeout(settings.timeout).no_proxy();
            let mut client = client.redirect(reqwest::redirect::Policy::none());
            // Without TLS no CA is needed, so the empty list keeps the client from loading the system's CAs.
            if !uses_tls || ca.is_some() {
                client =
                    client.tls_certs_only(reqwest::Certificate::from_pem_bundle(&ca.unwrap_or_default())?);
            }
            if let Some((certificate, key)) = identity {
                client = client.identity(reqwest::Identity::from_pem(&[certificate, key].join(&b'\n'))?);
            }
            SpanExporter::builder()
                .with_http()
                .with_http_client(client.build()?)
                .with_protocol(opentelemetry_otlp::Protocol::HttpBinary)
                .with_endpoint(settings.endpoint.url.expose())
                .with_retry_policy(retries)
                .with_timeout(RETRY_TIMEOUT)
                .build()?
        }
    };
    Ok(exporter)
}

fn pem(path: &Path, variable: &str) -> Result<Vec<u8>, String> {
    let bytes = std::fs::read(path)
        .map_err(|error| format!("OTEL_EXPORTER_OTLP_{variable} {}: {error}", path.display()))?;
    Ok(p2p_types::text::decode(&bytes))
}

#[cfg(test)]
mod tests {
    /// Without the system's CAs, no https:// collector can be verified.
    #[test]
    fn the_image_and_the_package_bring_the_cas_of_the_system() {
        let image = include_str!("../../../../deploy/Dockerfile");
        let last_stage = image.rsplit("\nFROM ").next().expect("a stage");
        assert!(last_stage.contains("--no-install-recommends ca-certificates "));
        let package = include_str!("../../../../scripts/build_release.sh");
        assert!(package.contains("\nRecommends: ca-certificates\n"));
    }
}
