//! Discovery of an upstream's services and methods, from the descriptors in its settings or by reflection.
//!
//! If reflection cannot deliver a schema, the upstream serves without a schema. It is refused only if reflection shows that it is
//! another server.
//!
//! A problem is *certain* unless a lost packet or a short stall could have caused it. After an uncertain failure of reflection,
//! the process counts as *busy*, and its schema is requested again later.

use super::{
    descriptors::{self, Files},
    interner::Interner,
    reflection,
};
use crate::{
    registry::DescribedService,
    upstream::{Settings, connection::channel::Channel, hosting::health::short, problem::Problem},
};
use bytes::Bytes;
use p2p_config::service::MAX_SERVICES;
use p2p_schema::Schema;
use p2p_types::{MethodPath, ServiceName, method::MethodInfo, suggest};
use std::{
    collections::BTreeSet,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

/// The maximum number of service names considered for a hint.
const LISTED_MAX: usize = 64;
/// The longest delay before the schema of a busy process is requested again.
const DELAY_MAX: Duration = Duration::from_secs(5 * 60);

/// The schemas of the descriptor sets in settings. A schema takes about 40 times the memory of its set.
static GIVEN_SCHEMAS: Interner<Schema> = Interner::new();
/// The schemas from reflection. They have their own interner, since only they get their imports repaired.
static REFLECTED_SCHEMAS: Interner<Schema> = Interner::new();

/// What is known of an upstream's schema.
#[derive(Clone, Debug, Default)]
pub(crate) struct Learned {
    /// Empty if the upstream has no schema.
    pub(crate) services: Arc<[DescribedService]>,
    /// When the connection that delivered the schema was opened. Another process may respond over a later connection.
    pub(crate) connection_opened_at: Option<Instant>,
    /// Why reflection has not delivered the schema, or not all of it.
    pub(crate) failure: Option<Problem>,
    /// From the first to the latest of the consecutive requests for which the process was too busy.
    pub(crate) busy: Option<Range<Instant>>,
}

impl Learned {
    /// Whether the schema of a busy process should be requested again. The delay equals the time for which the process has been
    /// busy, so it doubles: each request may occupy one of its workers.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        let Some(busy) = &self.busy else { return false };
        let delay = (busy.end - busy.start).min(DELAY_MAX);
        now >= busy.end + delay
    }
}

/// Discovers the methods of the services that `name` stands for. The process knows them without their namespace, so that is
/// removed for the lookup, and added to the result. An upstream that cannot be dialled is an error, too.
pub(crate) async fn learn(
    name: &ServiceName,
    settings: &Settings,
    channel: &Channel,
) -> Result<Learned, Problem> {
    let mut failure = None;
    let name = &settings.own_name(name);
    let services: Vec<DescribedService> = match (settings.protocol().fixed_methods(), &settings.descriptors) {
        (Some(methods), _) => vec![describe_fixed(name, settings, methods)?],
        (None, Some(encoded)) => {
            let schema = given_schema(encoded).await?;
            let names = matching_services(name, services_in(&schema))?;
            names.into_iter().map(|name| describe(name, schema.clone())).collect::<Result<_, _>>()?
        }
        (None, None) if settings.reflection => match reflect_all(name, channel, &mut failure).await {
            Ok(services) => services,
            Err(Problem::NoReflection) => Vec::new(),
            Err(problem @ (Problem::Dial(_) | Problem::NoService { .. })) => return Err(problem),
            Err(problem) => {
                failure = Some(problem);
                Vec::new()
            }
        },
        (None, None) => Vec::new(),
    };
    let services =
        services.into_iter().map(|service| in_namespace(service, settings)).collect::<Result<_, _>>()?;
    let now = Instant::now();
    let is_busy = failure.as_ref().is_some_and(|problem| !problem.is_certain());
    let busy = if is_busy { Some(now..now) } else { None };
    Ok(Learned { services, connection_opened_at: channel.oldest(), failure, busy })
}

/// What a TCP service offers before its first check. The connections that it already has need that method to resume.
pub(crate) fn unchecked(name: &ServiceName, settings: &Settings) -> Option<DescribedService> {
    if !settings.protocol().carries_connections() {
        return None;
    }
    let methods = settings.protocol().fixed_methods()?;
    let service = describe_fixed(&settings.own_name(name), settings, methods).ok()?;
    in_namespace(service, settings).ok()
}

/// Describes an HTTP or TCP service, which has the `methods` of its protocol, and no schema.
fn describe_fixed(
    name: &ServiceName,
    settings: &Settings,
    methods: &[&str],
) -> Result<DescribedService, Problem> {
    let info = |method: &&str| {
        let path = MethodPath::new(name, method).map_err(|error| Problem::Bounds(error.to_string()))?;
        Ok(MethodInfo {
            path,
            streaming: settings.protocol.streaming(),
            idempotency: settings.protocol.idempotency(method),
        })
    };
    let methods = methods.iter().map(info).collect::<Result<_, Problem>>()?;
    Ok(DescribedService { name: name.clone(), schema: Arc::new(Schema::built_in(&[])), methods })
}

/// `service` with the names that it and its methods have in the cluster.
fn in_namespace(mut service: DescribedService, settings: &Settings) -> Result<DescribedService, Problem> {
    let Some(namespace) = &settings.namespace else { return Ok(service) };
    service.name = settings.full_name(&service.name)?;
    for method in &mut service.methods {
        method.path = namespace.method(&method.path).map_err(|error| Problem::Bounds(error.to_string()))?;
    }
    Ok(service)
}

/// The user services that the descriptors or the reflection of an upstream list; at least one.
pub(crate) async fn list(settings: &Settings, channel: &Channel) -> Result<Vec<ServiceName>, Problem> {
    let names = match &settings.descriptors {
        Some(encoded) => services_in(&*given_schema(encoded).await?),
        None => reflection::list(channel).await?,
    };
    check_count(user_services(&names).collect(), || "it lists no user services".to_owned())
}

/// Describes by reflection the service or pattern `wanted`. A service of a pattern that cannot be described keeps its name, and
/// sets `failure`. A failed dial or an uncertain problem is no fault of that one service, and so fails the whole pattern.
async fn reflect_all(
    wanted: &ServiceName,
    channel: &Channel,
    failure: &mut Option<Problem>,
) -> Result<Vec<DescribedService>, Problem> {
    if wanted.package_pattern().is_none() {
        // Not every server lists all that it can describe.
        let Some(service) = reflect(wanted, channel).await? else {
            // The list is requested only for its error, which shows whether this is another server.
            listed_for(wanted, channel).await?;
            return Err(undescribed(wanted));
        };
        return Ok(vec![service]);
    }
    let mut services = Vec::new();
    for name in listed_for(wanted, channel).await? {
        let reflected = match reflect(&name, channel).await {
            Ok(Some(service)) => Ok(service),
            Ok(None) => Err(undescribed(&name)),
            Err(problem) => Err(problem),
        };
        match reflected {
            Ok(service) => services.push(service),
            Err(problem) if matches!(problem, Problem::Dial(_)) || !problem.is_certain() => {
                return Err(problem);
            }
            Err(problem) => {
                *failure = Some(problem);
                services.push(DescribedService {
                    name,
                    schema: Arc::new(Schema::built_in(&[])),
                    methods: Vec::new(),
                });
            }
        }
    }
    Ok(services)
}

/// Describes one service by reflection; `None` if the server does not know it.
async fn reflect(name: &ServiceName, channel: &Channel) -> Result<Option<DescribedService>, Problem> {
    let Some(files) = reflection::files(name, channel).await? else { return Ok(None) };
    let schema =
        build(move || REFLECTED_SCHEMAS.try_get(&files.joined(), || files.reflected_schema())).await?;
    describe(name.clone(), schema).map(Some)
}

/// The services that reflection lists for `wanted`; at least one. A list without any user service does not prove that this is
/// another server, so it is only a failure of reflection.
async fn listed_for(wanted: &ServiceName, channel: &Channel) -> Result<Vec<ServiceName>, Problem> {
    let names = reflection::list(channel).await?;
    if user_services(&names).next().is_none() {
        return Err(undescribed(wanted));
    }
    matching_services(wanted, names)
}

fn undescribed(name: &ServiceName) -> Problem {
    Problem::Reflection(format!("it does not describe {name}"))
}

/// The schema of the descriptor set in an upstream's settings.
async fn given_schema(encoded: &Bytes) -> Result<Arc<Schema>, Problem> {
    let encoded = encoded.clone();
    build(move || GIVEN_SCHEMAS.try_get(&encoded, || Files::of_set(&encoded)?.schema())).await
}

/// Builds a `schema` off the async threads, since there may be a megabyte of descriptors.
async fn build(
    schema: impl FnOnce() -> Result<Arc<Schema>, Problem> + Send + 'static,
) -> Result<Arc<Schema>, Problem> {
    let built = tokio::task::spawn_blocking(schema).await;
    built.map_err(|_| Problem::Descriptors("reading them failed".to_owned()))?
}

fn describe(name: ServiceName, schema: Arc<Schema>) -> Result<DescribedService, Problem> {
    Ok(DescribedService { methods: descriptors::methods(&schema, &name)?, name, schema })
}

fn services_in(schema: &Schema) -> Vec<String> {
    schema.pool().services().map(|service| service.full_name().to_owned()).collect()
}

fn user_services(names: &[String]) -> impl Iterator<Item = ServiceName> {
    names.iter().filter_map(|name| name.parse::<ServiceName>().ok()).filter(|name| !name.is_reserved())
}

/// The services among `names` that the service or pattern `wanted` stands for; at least one.
fn matching_services(wanted: &ServiceName, names: Vec<String>) -> Result<Vec<ServiceName>, Problem> {
    let matching = user_services(&names).filter(|name| wanted.includes(name.as_str())).collect();
    check_count(matching, || hint_for(wanted, &names))
}

/// `names`, if there are 1 to `MAX_SERVICES` of them. `hint` is for the error if `names` is empty.
fn check_count(
    names: BTreeSet<ServiceName>,
    hint: impl FnOnce() -> String,
) -> Result<Vec<ServiceName>, Problem> {
    match names.len() {
        0 => Err(Problem::NoService { listed: hint() }),
        1..=MAX_SERVICES => Ok(names.into_iter().collect()),
        _ => Err(Problem::Bounds(format!("more than {MAX_SERVICES} services"))),
    }
}

/// The services that the upstream implements, as a hint in case the name was misspelt.
fn hint_for(wanted: &ServiceName, names: &[String]) -> String {
    let names: Vec<String> = user_services(names).take(LISTED_MAX).map(|name| name.to_string()).collect();
    let patterns: Vec<String> =
        names.iter().filter_map(|name| Some(format!("{}.*", name.rsplit_once('.')?.0))).collect();
    let alike = if wanted.package_pattern().is_some() { &patterns } else { &names };
    match suggest::nearest(wanted.as_str(), alike.iter().map(String::as_str)) {
        Some(near) => format!("did you mean {near}?"),
        None if names.is_empty() => "it lists no user services".to_owned(),
        None => format!("it lists {}", short(&names.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn upstreams_with_the_same_descriptors_share_them_and_their_schema() {
        let settings = || {
            let entry =
                p2p_config::UpstreamConfig::at("http://a:1".parse().unwrap(), p2p_types::Protocol::Grpc);
            Settings::new(entry, Some(p2p_proto::DESCRIPTORS.to_vec().into()), None)
        };
        let (first, second) = (settings().descriptors.unwrap(), settings().descriptors.unwrap());
        assert!(Arc::ptr_eq(&first, &second));
        let (first, second) = tokio::join!(given_schema(&first), given_schema(&second));
        assert!(Arc::ptr_eq(&first.unwrap(), &second.unwrap()));
    }

    #[test]
    fn the_schema_of_a_busy_process_is_requested_ever_less_often() {
        let start = Instant::now();
        let mut learned = Learned { busy: Some(start..start), ..Learned::default() };
        let mut request_times = Vec::new();
        for second in 1..1200 {
            let now = start + Duration::from_secs(second);
            if learned.is_due(now) {
                learned.busy = Some(start..now);
                request_times.push(second);
            }
        }
        assert_eq!(request_times, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 812, 1112]);
    }
}
