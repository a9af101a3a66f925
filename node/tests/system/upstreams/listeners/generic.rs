//! Generic calls give a token or a workload the same response as a native call, and wait as a native call does.

use super::{listen, plain};
use crate::{
    support::{Binary, Client, Cluster, eventually},
    upstreams::policy::{allow, apply},
};
use greeter_proto::{HelloReply, HelloRequest};
use p2p_proto::v1::{BroadcastRequest, CallRequest, rpc_service_client::RpcServiceClient};
use rustix::process::Signal;
use serde_json::{Value, json};
use tonic::{Code, Request, Status, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

const HELLO: &str = "demo.v1.Greeter/SayHello";
const MISSPELT: &str = "demo.v1.Greeter/SayHelo";

struct Caller {
    channel: Channel,
    http: reqwest::Client,
    rpc_url: String,
    token: Option<String>,
}

impl Caller {
    fn at_port(client: &Client, token: Option<String>) -> Self {
        Self { channel: client.channel.clone(), http: client.http(false), rpc_url: client.url("/rpc"), token }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("authorization", format!("Bearer {token}").parse().expect("a value"));
        }
        request
    }

    async fn native(&self, method: &str) -> Status {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.expect("ready");
        let path = format!("/{method}").parse().expect("a path");
        let codec = ProstCodec::<HelloRequest, HelloReply>::default();
        grpc.unary(self.request(HelloRequest::default()), path, codec).await.expect_err("refused")
    }

    async fn json_rpc(&self, method: &str) -> Value {
        let body = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": {"name": "you"}});
        let mut request = self.http.post(&self.rpc_url).json(&body);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        request.send().await.expect("a response").json().await.expect("JSON")
    }

    /// Asserts that `POST /rpc` and `Call` refuse `method` as a native call does, and returns that refusal.
    async fn same_refusal(&self, method: &str) -> Status {
        let native = self.native(method).await;
        let request = self.request(CallRequest { method: method.to_owned(), ..CallRequest::default() });
        let call = RpcServiceClient::new(self.channel.clone()).call(request).await.expect_err("refused");
        assert_eq!((call.code(), call.message()), (native.code(), native.message()));
        let error = &self.json_rpc(method).await["error"];
        assert_eq!(error["message"], native.message());
        assert_eq!(error["data"]["grpc_code"], i32::from(native.code()));
        native
    }

    async fn broadcast(&self, method: &str) -> Status {
        let request =
            self.request(BroadcastRequest { method: method.to_owned(), ..BroadcastRequest::default() });
        RpcServiceClient::new(self.channel.clone()).broadcast(request).await.expect_err("refused")
    }
}

async fn stop_greeter(cluster: &mut Cluster, admin: &Client) {
    cluster.g1.signal(Signal::TERM);
    cluster.g1.ends().await;
    eventually("the method to be unlisted", async || match admin.providers(HELLO).await {
        Ok(providers) if !providers.is_empty() => Err(format!("{providers:?}")),
        Ok(_) | Err(_) => Ok(()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_workloads_learn_neither_similar_names_nor_absent_providers() {
    let mut cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    apply(&admin, &format!("default: deny\nworkloads: {{shop: {{nodes: [c1]}}}}\n{}", allow("admin"))).await;
    let [listener] = listen(&mut cluster.c1, [", workload: shop"]).await;
    let token = admin.issue("ci", &["p2p.v1.RpcService/*"]).await.unwrap();
    let bearer = Caller::at_port(&cluster.certificates.anonymous(&cluster.c1).await, Some(token));
    let workload = Caller {
        channel: plain(listener),
        http: admin.http(false),
        rpc_url: format!("http://{listener}/rpc"),
        token: None,
    };

    let for_admin = Caller::at_port(&admin, None).same_refusal(MISSPELT).await;
    assert!(for_admin.message().contains(HELLO), "{for_admin}");
    for caller in [&bearer, &workload] {
        let unknown = caller.same_refusal(MISSPELT).await;
        assert_eq!(unknown.message(), "no node of this cluster provides this method");
        assert!(!caller.broadcast(MISSPELT).await.message().contains(HELLO));
    }

    stop_greeter(&mut cluster, &admin).await;
    assert_eq!(admin.call(HELLO, "", "{}").await.unwrap_err().code(), Code::Unavailable);
    for caller in [&bearer, &workload] {
        assert_eq!(caller.same_refusal(HELLO).await.code(), Code::PermissionDenied);
        let broadcast = caller.broadcast(HELLO).await;
        assert!(broadcast.code() != Code::Unavailable && !broadcast.message().contains("g1"), "{broadcast}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generic_calls_wait_for_an_unlisted_method() {
    let mut cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    apply(&admin, "routes: [{methods: ['demo.*'], queue_timeout: 30s}]").await;
    stop_greeter(&mut cluster, &admin).await;

    let caller = Caller::at_port(&admin, None);
    let restart = async {
        admin.awaits_sample("p2p_calls_queued", 2.0).await;
        cluster.g1.start_again(Binary::Greeter).await
    };
    let (call, json_rpc, _g1) =
        tokio::join!(admin.call(HELLO, "", r#"{"name": "you"}"#), caller.json_rpc(HELLO), restart);
    assert_eq!(call.unwrap().node, "g1");
    assert_eq!(json_rpc["result"]["node"], "g1", "{json_rpc}");
}
