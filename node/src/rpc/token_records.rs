//! `p2p.v1.TokenRecordService`: the coordinators' records of the tokens that they have issued.

use super::{coordinator_only, from_coordinator, members};
use crate::local_node::LocalNode;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use p2p_auth::{Auth, revocation::Revocations};
use p2p_proto::v1::{
    ListTokensRequest, TokenList, TokenRecord, token_record_service_client::TokenRecordServiceClient,
    token_record_service_server::TokenRecordService,
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Role, TokenHolder, unix::unix_now};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tonic::{Code, Request, Response, Status};

/// How long another coordinator has to send its list.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum size of a coordinator's list, in bytes: 16 MiB of records, and the names.
const LIST_MAX: usize = 24 * 1024 * 1024;

#[derive(Debug)]
pub(crate) struct TokenRecords {
    pub local: LocalNode,
    pub auth: Arc<Auth>,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl TokenRecordService for TokenRecords {
    type ListTokensStream = BoxStream<'static, Result<TokenList, Status>>;

    async fn list_tokens(
        &self,
        _request: Request<ListTokensRequest>,
    ) -> Result<Response<BoxStream<'static, Result<TokenList, Status>>>, Status> {
        coordinator_only(&self.local).map_err(|fault| fault.to_status())?;
        let (own, others) = tokio::join!(self.own_list(), self.lists_of_others());
        let mut lists = vec![own?];
        lists.extend(others);
        let revocations = self.local.revocations.clone();
        let lists = off_runtime(move || {
            for token in lists.iter_mut().flat_map(|list| &mut list.tokens) {
                token.is_revoked = is_revoked(token, &revocations);
            }
            lists
        })
        .await?;
        Ok(Response::new(stream::iter(lists).map(Ok).boxed()))
    }

    async fn list_node_tokens(
        &self,
        request: Request<ListTokensRequest>,
    ) -> Result<Response<TokenList>, Status> {
        from_coordinator(request.extensions())?;
        self.own_list().await.map(Response::new)
    }
}

impl TokenRecords {
    async fn own_list(&self) -> Result<TokenList, Status> {
        let Some(records) = self.auth.records().cloned() else {
            let message = format!("{} does not run as a coordinator, so it has no records", self.local.id);
            return Err(Fault::new(Reason::Precondition, message).to_status());
        };
        let own = self.local.id.clone();
        off_runtime(move || records.list(&own, unix_now())).await
    }

    /// The other coordinators whose tokens may be valid. After a restart, the view lacks a coordinator that is down, but its
    /// signing keys are still known.
    fn other_coordinators(&self) -> BTreeSet<NodeId> {
        let view = self.local.view();
        let members = view.members.iter().filter(|(_, member)| member.role() == Role::Coordinator);
        let mut coordinators: BTreeSet<NodeId> = members.map(|(node, _)| node.clone()).collect();
        let signers = self.auth.verifier().signers().all();
        coordinators.extend(signers.iter().map(|signer| signer.issuer.name.clone()));
        coordinators.retain(|node| *node != self.local.id && !self.local.revocations.is_evicted(node));
        coordinators
    }

    /// A list for each other coordinator, with its records or the reason why it gave none.
    async fn lists_of_others(&self) -> Vec<TokenList> {
        let view = self.local.view();
        let mut lists = Vec::new();
        let mut running = Vec::new();
        for node in self.other_coordinators() {
            let member = view.members.get(&node);
            if member.is_some_and(|member| member.may_serve() && member.role() == Role::Coordinator) {
                running.push(node);
            } else {
                lists.push(missing_list(&node, "it is down or has stopped"));
            }
        }
        let send = |_: &NodeId, connection| async move {
            let mut client = TokenRecordServiceClient::new(connection).max_decoding_message_size(LIST_MAX);
            client.list_node_tokens(ListTokensRequest {}).await
        };
        for (node, response) in members::request_all(&self.local.gossip, running, TIMEOUT, send).await {
            lists.push(match response {
                Ok(list) => TokenList { coordinator: node.to_string(), ..list },
                Err(status) if status.code() == Code::Unimplemented => {
                    missing_list(&node, "it runs an older release, which stores no records")
                }
                Err(status) => missing_list(&node, &format!("its request failed: {}", status.message())),
            });
        }
        lists
    }
}

fn missing_list(coordinator: &NodeId, reason: &str) -> TokenList {
    TokenList { coordinator: coordinator.to_string(), error: reason.to_owned(), ..TokenList::default() }
}

/// Whether `token` or one of its minters is revoked, which is what the verifier checks for a call.
fn is_revoked(token: &TokenRecord, revocations: &Revocations) -> bool {
    let is_listed = |id: &str, subject: &str, issued_at: u64, signer: &str| {
        let (Ok(subject), Ok(signer)) = (subject.parse(), signer.parse::<NodeId>()) else { return false };
        revocations.is_revoked(&TokenHolder { subject, jti: id.into() }, issued_at, &signer)
    };
    let issued_at = token.issued_at.as_ref().map_or(0, |time| time.seconds.unsigned_abs());
    let mut minters = token.minters.iter();
    is_listed(&token.id, &token.subject, issued_at, &token.coordinator)
        || minters.any(|minter| is_listed(&minter.id, &minter.subject, minter.issued_at, &minter.coordinator))
}

/// Runs `work` on a blocking thread. It handles thousands of records, which would delay calls.
async fn off_runtime<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|_| Fault::new(Reason::ShuttingDown, "this node is shutting down").to_status())
}
