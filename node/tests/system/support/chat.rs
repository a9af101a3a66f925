//! A stream that stays open.

use super::{
    Client, TIMEOUT,
    greeter::{HelloReply, HelloRequest},
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// A call of `demo.v1.Greeter/Chat`, idle until the test sends a message.
pub struct Chat {
    requests: mpsc::Sender<HelloRequest>,
    replies: Streaming<HelloReply>,
}

impl Chat {
    pub async fn open(client: &Client) -> Self {
        Self::with_token(client, None).await
    }

    pub async fn with_token(client: &Client, token: Option<&str>) -> Self {
        let (requests, receiver) = mpsc::channel(1);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        if let Some(token) = token {
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().expect("ASCII"));
        }
        let replies = client.greeter().chat(request).await.expect("open").into_inner();
        let mut chat = Self { requests, replies };
        assert!(chat.responds().await);
        chat
    }

    pub async fn responds(&mut self) -> bool {
        self.requests.send(HelloRequest { name: "you".to_owned() }).await.is_ok()
            && matches!(timeout(TIMEOUT, self.replies.message()).await, Ok(Ok(Some(_))))
    }

    /// Waits until it is cut off, which may take a certificate's lifetime and a grace period.
    pub async fn ends(mut self) {
        timeout(3 * TIMEOUT, self.replies.message()).await.expect("it ends").expect_err("with an error");
    }
}
