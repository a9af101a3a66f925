//! Which endings of a call count as failures, in the statistics and in the metric that alerts read.

use super::{
    calls::{HELLO, service, two_nodes},
    insight::rows,
    process::{GREETER, Kind, Process},
};
use crate::support::{Certificates, Client, eventually, sample};
use greeter_proto::HelloRequest;
use tonic::Code;

async fn awaits_counts(client: &Client, method: &str, calls: u64, failed: u32) {
    let series = format!("p2p_requests_failed_total{{method=\"{GREETER}/{method}\"}}");
    eventually("the calls to be counted", async || {
        let counts = rows(client, "method").await.get(method).map(|row| (row.calls, row.failed));
        let metric = sample(&client.metrics().await, &series);
        let agree = counts == Some((calls, failed.into())) && metric == Some(failed.into());
        agree.then_some(()).ok_or_else(|| format!("{counts:?}, {metric:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_and_hangs_are_failures_but_tiny_deadlines_are_not() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let process = Process::start("blue", Kind::default()).await;
    let (c1, _w1) = two_nodes(&certificates, &service(&process, "")).await;
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;
    process.fail_with(Some(Code::ResourceExhausted));
    client.hello("x").await.unwrap_err();
    awaits_counts(&client, "SayHello", 1, 1).await;

    let _frozen = process.freeze().await;
    // Unlike a gRPC client, this one has no timer of its own, which might fire before the call is sent.
    for (millis, calls, failed) in [(1, 2, 1), (200, 3, 2)] {
        let request = client.http(false).post(client.url(&format!("/{HELLO}")));
        let request =
            request.header("content-type", "application/proto").header("connect-timeout-ms", millis);
        assert_eq!(request.send().await.unwrap().status(), 504);
        awaits_counts(&client, "SayHello", calls, failed).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_its_providers_shutdown_ends_is_no_failure_at_the_entry_node() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let process = Process::start("blue", Kind::default()).await;
    let (c1, w1) = two_nodes(&certificates, &service(&process, "")).await;
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;
    let mut stream =
        client.greeter().chat(tokio_stream::pending::<HelloRequest>()).await.unwrap().into_inner();
    w1.signal(rustix::process::Signal::TERM);
    assert_eq!(stream.message().await.unwrap_err().code(), Code::Unavailable);
    let row = &rows(&client, "method").await["Chat"];
    assert_eq!((row.calls, row.failed), (1, 0));
}
