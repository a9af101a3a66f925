use super::{context::TRACEPARENT, *};
use http::HeaderValue;

const SAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const UNSAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";

fn request(parent: Option<&'static str>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("content-type", HeaderValue::from_static("application/grpc"));
    if let Some(parent) = parent {
        headers.insert(TRACEPARENT, HeaderValue::from_static(parent));
        headers.insert(TRACESTATE, HeaderValue::from_static("shop=1"));
    }
    headers
}

fn node() -> SpiffeId {
    "spiffe://shop/worker/w1".parse().expect("an id")
}

/// A tracer whose collector is unreachable.
async fn tracer(sampler: &str) -> Tracer {
    let variables = [("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:9"), ("OTEL_TRACES_SAMPLER", sampler)];
    let find = |name: &str| variables.iter().find(|(known, _)| *known == name);
    let settings = Settings::of(|name| find(name).map(|(_, value)| (*value).to_owned()));
    Tracer::start(settings, &node(), &Metrics::default()).await
}

/// A tracer that records what `sampler` chooses, and its queue of spans.
fn recording(sampler: Sampler) -> (Tracer, mpsc::Receiver<SpanData>) {
    let (queue, spans) = mpsc::channel(1);
    let metrics = SpanMetrics::register(&Metrics::default());
    let (closing, exporter) = (CancellationToken::new(), TaskTracker::new());
    (Tracer(Some(Arc::new(Recorder { sampler, queue, metrics, closing, exporter }))), spans)
}

/// Anonymous callers choose the contents, and thousands of spans may be queued.
#[test]
fn a_span_takes_little_room_whatever_its_request_says() {
    let (tracer, mut spans) = recording(Sampler::default());
    let method = http::Method::from_bytes(&[b'X'; 60_000]).expect("a method");
    for (length, recorded_length) in [(512, 512), (513, 0), (60_000, 0)] {
        let mut headers = request(Some(SAMPLED));
        let state = HeaderValue::from_str(&format!("a={},b={}", "x".repeat(256), "x".repeat(length - 261)))
            .expect("text");
        headers.insert(TRACESTATE, state.clone());
        let traced = tracer.trace_incoming(&mut headers).expect("traced");
        drop(traced.record(&headers).expect("recorded").of_endpoint(&method, "other"));
        let span = spans.try_recv().expect("a span");
        assert_eq!(
            (span.span_context.trace_state().header().len(), &*span.name),
            (recorded_length, "HTTP other")
        );
        assert!(format!("{span:?}").len() < 2048, "{span:?}");
        assert_eq!(headers[TRACESTATE], state, "it is passed on as it came");
    }
}

#[test]
fn a_request_without_a_trace_costs_no_memory_where_nothing_is_recorded() {
    let (tracer, mut headers) = (Tracer::default(), request(None));
    let taken = allocation_counter::measure(|| {
        assert!(tracer.trace_incoming(&mut headers).is_none());
        assert!(tracer.call(&mut headers).is_none());
    });
    assert_eq!(taken.count_total, 0);
    assert_eq!(headers, request(None));
}

#[test]
fn where_nothing_is_recorded_headers_pass_as_they_came_and_the_log_names_the_callers_span() {
    let tracer = Tracer::default();
    for parent in [SAMPLED, UNSAMPLED, "nonsense"] {
        let mut headers = request(Some(parent));
        let traced = tracer.trace_incoming(&mut headers);
        assert_eq!(headers, request(Some(parent)));
        assert_eq!(traced.is_some(), parent == SAMPLED);
        let record = traced.and_then(|traced| {
            assert_eq!(traced.context.span.to_string(), "00f067aa0ba902b7");
            traced.record(&headers)
        });
        assert!(record.is_none());
    }
}

#[tokio::test]
async fn a_recorded_request_names_its_own_span_and_each_call_made_for_it_another() {
    let tracer = tracer("").await;
    let mut headers = request(Some(SAMPLED));
    let traced = tracer.trace_incoming(&mut headers).expect("traced");
    let own = TraceContext::of(&headers).expect("a context");
    assert!(!traced.is_root() && own == traced.context);
    assert_eq!(own.trace.to_string(), "4bf92f3577b34da6a3ce929d0e0e4736");
    assert_ne!(own.span.to_string(), "00f067aa0ba902b7");
    assert_eq!(headers[TRACESTATE], "shop=1");
    let call = tracer.call(&mut headers).expect("recorded");
    assert_eq!(TraceContext::of(&headers), Some(call.context()));
}

#[tokio::test]
async fn what_is_not_chosen_is_not_chosen_behind_this_node_either() {
    let never = tracer("always_off").await;
    for parent in [None, Some(SAMPLED), Some("nonsense")] {
        let mut headers = request(parent);
        assert!(never.trace_incoming(&mut headers).is_none() && never.call(&mut headers).is_none());
        let forwarded = TraceContext::of(&headers).expect("a context");
        assert!(!forwarded.sampled, "{parent:?}");
        // A `tracestate` without a valid `traceparent` is removed.
        assert_eq!(headers.contains_key(TRACESTATE), parent == Some(SAMPLED));
    }
    let mut headers = request(Some(UNSAMPLED));
    assert!(tracer("").await.trace_incoming(&mut headers).is_none());
    assert_eq!(headers, request(Some(UNSAMPLED)));
}

/// With `traceidratio`, nodes ignore their callers' decisions.
#[test]
fn what_is_not_chosen_is_not_chosen_by_another_node_with_the_same_ratio() {
    let (tracer, _spans) = recording(Sampler { parent_based: false, ratio: 0.5 });
    for _ in 0..100 {
        let mut headers = request(None);
        assert!(tracer.call(&mut headers).is_none());
        assert!(tracer.trace_incoming(&mut headers).is_none());
    }
}

#[tokio::test]
async fn a_request_that_is_not_chosen_costs_no_memory_unless_it_is_passed_on() {
    let never = tracer("always_off").await;
    // The first random number of a thread allocates its generator.
    assert!(never.trace_incoming(&mut request(None)).is_none());
    let mut headers = request(None);
    let taken = allocation_counter::measure(|| assert!(never.trace_incoming(&mut headers).is_none()));
    assert_eq!((taken.count_total, headers), (0, request(None)));
}

#[tokio::test]
async fn a_collector_that_is_not_there_costs_spans_and_nothing_else() {
    let variables =
        |name: &str| (name == "OTEL_EXPORTER_OTLP_ENDPOINT").then(|| "http://127.0.0.1:9".to_owned());
    let metrics = Metrics::default();
    let tracer = Tracer::start(Settings::of(variables), &node(), &metrics).await;
    let spans = export::QUEUE + 100;
    // This thread never yields, so that nothing is sent in the meantime.
    for _ in 0..spans {
        let mut headers = HeaderMap::new();
        let traced = tracer.trace_incoming(&mut headers).expect("traced");
        drop(traced.record(&headers).expect("recorded").of_method(Some("shop.Stock/Get")));
    }
    tracer.close().await;
    let text = metrics.encode(crate::Format::Prometheus).expect("text");
    assert!(text.contains("p2p_trace_spans_total{result=\"dropped\"} 100\n"), "{text}");
    assert!(
        text.contains(&format!("p2p_trace_spans_total{{result=\"undelivered\"}} {}\n", export::QUEUE)),
        "{text}"
    );
    assert!(text.contains("p2p_trace_spans_waiting 0\n"), "{text}");
}
