//! `p2pctl rpc call`

use super::payload;
use crate::{
    error::{Exit, Failure, Outcome, code_label},
    output::{Format, Output, json, printable, progress::with_progress, yaml as as_yaml},
    session::{Session, WAITING},
};
use anyhow::Context as _;
use clap::Args;
use futures_util::{Stream, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use p2p_client::{RawError, RawResponses};
use p2p_schema::{Schema, decode_json, details, encode_json};
use p2p_types::{MethodPath, NodeId, suggest::nearest};
use prost_reflect::{MethodDescriptor, prost::bytes::Bytes};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// The most requests that wait to be sent.
const REQUESTS_QUEUE: usize = 16;
/// The largest response printed, in bytes of JSON.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// Calls a method with JSON requests and prints the responses
///
/// Use it to try out a method, or in scripts. You can connect to any node, which routes the call to a
/// provider of the method. You do not need a .proto file.
///
/// For a server-streaming method, p2pctl prints each response as it arrives. For a client-streaming method,
/// pass several JSON values. p2pctl sends each value as soon as it is read.
///
/// If the method returns an error, the exit code is 64 plus the gRPC status code.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl rpc call p2p.v1.SystemService/GetInfo --node worker-1
  p2pctl rpc call p2p.v1.SystemService/Echo '{\"message\": \"hello\"}'
  p2pctl rpc call p2p.v1.SystemService/Echo @request.json -H 'x-request-id: 7'
  p2pctl rpc call p2p.v1.ClusterService/Events -o json
  p2pctl rpc call grpc.reflection.v1.ServerReflection/ServerReflectionInfo \\
      '{\"listServices\": \"\"} {\"fileContainingSymbol\": \"p2p.v1.RpcService\"}'

--timeout applies only to unary calls. A stream runs until it finishes or you press Ctrl-C.
With -o json, each response of a stream is one line.")]
pub(crate) struct CallArgs {
    /// Method to call, as shown by `rpc list`: package.Service/Method
    method: MethodPath,
    /// Request message as JSON. @FILE reads a file, and - reads stdin
    #[arg(default_value = "{}", value_name = "JSON|@FILE|-", allow_hyphen_values = true)]
    payload: String,
    /// Node that must serve the call
    #[arg(long, value_name = "NODE")]
    node: Option<NodeId>,
    /// Metadata to send with the call; may be repeated
    #[arg(short = 'H', long = "header", value_name = "NAME:VALUE", value_parser = header)]
    headers: Vec<(HeaderName, HeaderValue)>,
}

fn header(text: &str) -> Result<(HeaderName, HeaderValue), String> {
    let (name, value) = text.split_once(':').ok_or("expected NAME:VALUE")?;
    let name: HeaderName = name.trim().parse().map_err(|_| format!("{name:?} is not a valid header name"))?;
    if name.as_str().starts_with("grpc-") || ["content-type", "te"].contains(&name.as_str()) {
        return Err(format!("{name} is reserved for gRPC"));
    }
    let value = HeaderValue::from_bytes(value.trim().as_bytes())
        .map_err(|_| "the value must be one line, without control characters".to_owned())?;
    Ok((name, value))
}

/// Runs the verb.
pub(crate) async fn run(args: &CallArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    // The lookup of the schema waits for a rate limit; the call itself does not.
    let without_waiting = connection.waiting_for_rate_limits(std::time::Duration::ZERO);
    let descriptors = connection.descriptors(args.method.service(), args.method.method());
    let method = find_method(session.lookup("p2pctl rpc list", descriptors).await?, &args.method)?;
    // These responses contain a token, which must not end up in a file that all users can read.
    if matches!(method.output().full_name(), "p2p.v1.IssueTokenResponse" | "p2p.v1.CreateJoinTokenResponse") {
        output.prepare_for_secret()?;
    }
    let is_unary = !method.is_client_streaming() && !method.is_server_streaming();
    let headers = headers(args, is_unary.then_some(session.global().timeout))?;
    let (failure_sender, failure_receiver) = oneshot::channel();
    let requests = requests(args, &method, failure_sender)?;
    let call = async {
        let responses = without_waiting.call_raw(args.method.as_str(), headers, requests);
        // No progress line while the user may be typing requests.
        let responses = if method.is_client_streaming() {
            responses.await
        } else {
            with_progress(WAITING, responses).await
        };
        let responses = responses.map_err(|error| raw_call_failure(&args.method, &method, error, session))?;
        print(responses, &method, args, session, output).await
    };
    tokio::select! {
        // An invalid request aborts the call: the method must not take the requests before it for the whole stream.
        Ok(failure) = failure_receiver => Err(failure),
        outcome = call => outcome,
    }
}

/// Finds the method `path` in the encoded schema. The failure suggests a similar name.
fn find_method(descriptors: Vec<u8>, path: &MethodPath) -> Result<MethodDescriptor, Failure> {
    let schema = Schema::decode(descriptors).context("the node sent an invalid schema")?;
    schema.method(path).ok_or_else(|| {
        let failure = Failure::not_found(format!("{} has no method {}", path.service(), path.method()));
        let service = schema.service(path.service());
        let names: Vec<String> = service
            .iter()
            .flat_map(|service| service.methods())
            .map(|method| method.name().to_owned())
            .collect();
        if let Some(name) = nearest(path.method(), names.iter().map(String::as_str)) {
            return failure.hint(&format!("Did you mean {}/{name}?", path.service()));
        }
        failure.hint(&format!("`p2pctl rpc describe {}` shows its methods", path.service()))
    })
}

/// The metadata of the call: the user's headers, the node that must serve it, and its `timeout`.
fn headers(args: &CallArgs, timeout: Option<Duration>) -> Result<HeaderMap, Failure> {
    let mut headers = HeaderMap::new();
    for (name, value) in &args.headers {
        headers.append(name.clone(), value.clone());
    }
    if let Some(node) = &args.node {
        let node = HeaderValue::from_str(node.as_str()).context("invalid node name")?;
        headers.insert("p2p-target-node", node);
    }
    if let Some(timeout) = timeout {
        // The value of `grpc-timeout` has at most eight digits; `m` stands for milliseconds.
        let millis = format!("{}m", timeout.as_millis().min(99_999_999));
        headers.insert("grpc-timeout", HeaderValue::try_from(millis).context("invalid timeout")?);
    }
    Ok(headers)
}

/// The encoded requests, as they are read. If reading fails, `failure_sender` receives the reason.
fn requests(
    args: &CallArgs,
    method: &MethodDescriptor,
    failure_sender: oneshot::Sender<Failure>,
) -> Result<impl Stream<Item = Bytes> + Send + use<>, Failure> {
    let (sender, receiver) = mpsc::channel(REQUESTS_QUEUE);
    if method.is_client_streaming() {
        let arg = args.payload.clone();
        let method = method.clone();
        // A detached thread, because stdin may never end.
        std::thread::spawn(move || {
            if let Err(failure) = read_all(&arg, &method, &sender)
                && failure_sender.send(failure).is_ok()
            {
                // Keeps the sender alive: dropping it would end the stream as if all requests had been sent.
                std::thread::park();
            }
        });
    } else {
        let message = encode(method, &payload::one(&args.payload)?)?;
        sender.try_send(message).context("the request cannot be queued")?;
    }
    Ok(stream::unfold(receiver, |mut receiver| async move { Some((receiver.recv().await?, receiver)) }))
}

/// Encodes each JSON value of `arg` as a request of `method`, and sends it as soon as it is read.
fn read_all(arg: &str, method: &MethodDescriptor, sender: &mpsc::Sender<Bytes>) -> Result<(), Failure> {
    for value in payload::values(arg)? {
        // The call has ended and takes no more requests.
        if sender.blocking_send(encode(method, &value?)?).is_err() {
            break;
        }
    }
    Ok(())
}

fn encode(method: &MethodDescriptor, json: &str) -> Result<Bytes, Failure> {
    encode_json(&method.input(), json).map_err(|fault| {
        let failure = Failure::usage(format!("the request does not match the schema: {}", fault.message));
        let service = method.parent_service();
        let name = method.name();
        failure.hint(&format!("`p2pctl rpc describe {}/{name}` shows an example", service.full_name()))
    })
}

async fn print(
    mut responses: RawResponses,
    method: &MethodDescriptor,
    args: &CallArgs,
    session: &Session<'_>,
    output: &Output,
) -> Outcome {
    while let Some(message) =
        responses.next().await.map_err(|error| raw_call_failure(&args.method, method, error, session))?
    {
        let json = decode_json(&method.output(), message, MAX_RESPONSE_BYTES);
        let json = json.map_err(|fault| Failure::other(fault.message))?;
        let json = json.ok_or_else(|| Failure::other("the response is larger than 64 MiB as JSON"))?;
        output.data(&text(&json, output.format(), method.is_server_streaming())?)?;
        // The stream may be endless, or may be about to fail.
        if method.is_server_streaming() && crate::output::READER_GONE.is_cancelled() {
            return Ok(Exit::MethodError(tonic::Code::Cancelled));
        }
    }
    Ok(Exit::Success)
}

/// Formats a response, which is part of a stream if `is_streaming` is set.
fn text(json: &str, format: Format, is_streaming: bool) -> Result<String, Failure> {
    let json = &json::without_controls(json);
    Ok(match format {
        Format::Json if is_streaming => format!("{json}\n"),
        Format::Table | Format::Wide | Format::Json => json::pretty(json) + "\n",
        Format::Yaml if is_streaming => format!("---\n{}", yaml(json)?),
        Format::Yaml => yaml(json)?,
    })
}

/// The failure for an error of the method itself, or for an error that kept the call from reaching the method.
fn raw_call_failure(
    path: &MethodPath,
    method: &MethodDescriptor,
    error: RawError,
    session: &Session<'_>,
) -> Failure {
    match error {
        RawError::Call(error) => session.call_failure(&error),
        RawError::FromMethod { node, status } => {
            let label = code_label(status.code()).to_uppercase();
            let message = format!("{path} on {node} returned {label}: {}", printable(status.message()));
            let details = details::to_json(status.details(), Some(method.parent_pool()));
            Failure { details, ..Failure::method_error(status.code(), message) }
        }
    }
}

fn yaml(response: &str) -> Result<String, Failure> {
    let value: serde_json::Value =
        serde_json::from_str(response).context("the response is not JSON").map_err(Failure::from)?;
    as_yaml::text(&value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_names_and_values_that_are_not_those_of_grpc() {
        let (name, value) = header("X-Request-Id: a:b").expect("a header");
        assert_eq!((name.as_str(), value.to_str().expect("text")), ("x-request-id", "a:b"));
        for bad in ["x", "grpc-timeout: 1S", "a b: c", "Content-Type: text/plain", "x: a\nb"] {
            assert!(header(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn responses_of_a_stream_are_formatted_as_a_series() {
        let json = r#"{"message":"hi"}"#;
        assert_eq!(text(json, Format::Table, true).as_deref(), Ok("{\n  \"message\": \"hi\"\n}\n"));
        assert_eq!(text(json, Format::Json, true).as_deref(), Ok("{\"message\":\"hi\"}\n"));
        assert_eq!(text(json, Format::Json, false).as_deref(), Ok("{\n  \"message\": \"hi\"\n}\n"));
        assert_eq!(text(json, Format::Yaml, false).as_deref(), Ok("message: hi\n"));
        assert_eq!(text(json, Format::Yaml, true).as_deref(), Ok("---\nmessage: hi\n"));
    }
}
