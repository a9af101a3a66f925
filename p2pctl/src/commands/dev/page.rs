//! The token with which the page `/ui` of a local cluster opens.

use crate::output::Output;
use p2p_client::Connection;
use p2p_proto::v1::IssueTokenRequest;

const SUBJECT: &str = "dev-page";

/// A token of the default lifetime. Without a token, the page prompts for credentials.
pub(super) async fn token(coordinator: &Connection, output: &Output) -> Option<String> {
    if let Err(failure) = output.prepare_for_secret() {
        output.note(&format!("No token for the page was issued: {}", failure.message));
        return None;
    }
    let request = IssueTokenRequest {
        subject: SUBJECT.to_owned(),
        scope: vec![p2p_types::rights::Right::View.glob()],
        ..IssueTokenRequest::default()
    };
    match coordinator.issue_token(request).await {
        Ok(issued) => Some(issued.token),
        Err(error) => {
            output.note(&format!("No token for the page was issued: {error}"));
            None
        }
    }
}
