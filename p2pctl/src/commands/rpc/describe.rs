//! `p2pctl rpc describe`

use super::{example, proto_text};
use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, json, printable},
    session::Session,
};
use anyhow::Context as _;
use clap::Args;
use p2p_schema::{Comments, Schema};
use p2p_types::{MethodPath, ServiceName};
use prost_reflect::{MethodDescriptor, ServiceDescriptor};
use serde::Serialize;
use std::str::FromStr;

/// Shows the schema of a method or service, with an example request
///
/// Use it before `rpc call` to see what a request looks like. The schema comes from the cluster, so you do
/// not need a .proto file.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl rpc describe p2p.v1.SystemService/Echo
  p2pctl rpc describe p2p.v1.SystemService
  p2pctl rpc describe p2p.v1.SystemService/Echo -o json | jq \\
      '.methods[0].example'")]
pub(crate) struct DescribeArgs {
    /// Method or service to describe: package.Service/Method or package.Service
    #[arg(value_name = "METHOD|SERVICE")]
    target: Target,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Target {
    Service(ServiceName),
    Method(MethodPath),
}

impl Target {
    fn service(&self) -> &str {
        match self {
            Self::Service(service) => service.as_str(),
            Self::Method(method) => method.service(),
        }
    }

    /// The method's name without its service; empty for a service.
    fn method(&self) -> &str {
        match self {
            Self::Service(_) => "",
            Self::Method(method) => method.method(),
        }
    }
}

impl FromStr for Target {
    type Err = p2p_types::method::InvalidName;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.contains('/') { text.parse().map(Self::Method) } else { text.parse().map(Self::Service) }
    }
}

#[derive(Serialize)]
struct Description {
    service: String,
    methods: Vec<Method>,
    proto: String,
}

#[derive(Serialize)]
struct Method {
    path: String,
    comment: String,
    request: String,
    response: String,
    client_streaming: bool,
    server_streaming: bool,
    example: serde_json::Value,
    #[serde(skip)]
    example_text: String,
}

/// Runs the verb.
pub(crate) async fn run(args: &DescribeArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    let descriptors = connection.descriptors(args.target.service(), args.target.method());
    let descriptors = session.lookup("p2pctl rpc list", descriptors).await?;
    let description = describe(&descriptors, &args.target)?;
    output.object("ServiceDescription", &description, |_| text(&description))?;
    Ok(Exit::Success)
}

fn describe(descriptors: &[u8], target: &Target) -> Result<Description, Failure> {
    let schema = Schema::decode_with(descriptors.to_vec(), Comments::Keep)
        .context("the node sent an invalid schema")?;
    let name = target.service();
    let service = schema
        .service(name)
        .ok_or_else(|| Failure::not_found(format!("the node's schema has no service {name}")))?;
    let selected = select_methods(&service, target)?;
    let methods = selected.iter().map(|descriptor| method(name, descriptor)).collect();
    Ok(Description { service: name.to_owned(), methods, proto: proto_text::service(&service, &selected) })
}

/// The methods of `service` that `target` names: all, or one.
fn select_methods(service: &ServiceDescriptor, target: &Target) -> Result<Vec<MethodDescriptor>, Failure> {
    let Target::Method(path) = target else {
        return Ok(service.methods().collect());
    };
    if let Some(method) = service.methods().find(|method| method.name() == path.method()) {
        return Ok(vec![method]);
    }
    let names: Vec<String> = service.methods().map(|method| method.name().to_owned()).collect();
    let failure = Failure::not_found(format!("{} has no method {}", service.full_name(), path.method()));
    Err(failure.hint(&format!("It has {}", names.join(", "))))
}

/// Describes one method. `service` includes the namespace, which descriptors lack.
fn method(service: &str, method: &MethodDescriptor) -> Method {
    let example_text = example::request(&method.input());
    Method {
        path: format!("{service}/{}", method.name()),
        comment: proto_text::comment(&method.parent_file(), method.path()).unwrap_or_default(),
        request: method.input().full_name().to_owned(),
        response: method.output().full_name().to_owned(),
        client_streaming: method.is_client_streaming(),
        server_streaming: method.is_server_streaming(),
        example: serde_json::from_str(&example_text).unwrap_or_default(),
        example_text,
    }
}

fn text(description: &Description) -> String {
    let mut text = description.proto.clone();
    for method in &description.methods {
        text.push_str(&format!("\n# Example request for {}\n", method.path));
        text.push_str(&json::pretty(&method.example_text));
        text.push('\n');
        text.push_str(&format!(
            "# p2pctl rpc call {} {}\n",
            method.path,
            crate::output::quoted(&method.example_text)
        ));
    }
    // Comments come from the provider and may contain control characters.
    printable(&text.replace('\t', "    "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_own(target: &str) -> Result<Description, Failure> {
        describe(p2p_proto::DESCRIPTORS, &target.parse().expect("a target"))
    }

    #[test]
    fn a_method_reads_as_proto_with_comments_and_an_example_to_paste() {
        let description = describe_own("p2p.v1.SystemService/Echo").expect("known");
        assert_eq!(
            text(&description),
            r#"package p2p.v1;

// Facts about one node, and its settings. Every node provides it.
service SystemService {
  // Returns the message that it was sent, and the id of the answering node.
  rpc Echo(EchoRequest) returns (EchoResponse) {
    option idempotency_level = NO_SIDE_EFFECTS;
  }
}

message EchoRequest {
  string message = 1;
}

message EchoResponse {
  string message = 1;
  string node_id = 2;
}

# Example request for p2p.v1.SystemService/Echo
{
  "message": ""
}
# p2pctl rpc call p2p.v1.SystemService/Echo '{"message":""}'
"#
        );
    }

    #[test]
    fn the_example_stays_in_the_namespace() {
        let description = describe_own("staging.p2p.v1.SystemService/Echo").expect("known");
        assert!(text(&description).contains("# p2pctl rpc call staging.p2p.v1.SystemService/Echo "));
    }

    #[test]
    fn comments_from_other_hosts_cannot_drive_the_terminal() {
        let mut description = describe_own("p2p.v1.SystemService/Echo").expect("known");
        description.proto.push_str("// \u{1b}[2Ja\tb\n");
        let text = text(&description);
        assert!(text.contains("// ?[2Ja    b\n"), "{text}");
    }

    #[test]
    fn a_service_shows_all_its_methods_and_every_message_once() {
        let description = describe_own("p2p.v1.ClusterService").expect("known");
        assert_eq!(description.methods.len(), 6);
        for once in ["message NodeInfo {", "enum MemberState {", "  optional double rtt_ms = 10;"] {
            assert_eq!(description.proto.matches(once).count(), 1, "{once}\n{}", description.proto);
        }
        assert!(description.proto.contains("map<string, string> labels = 6;"), "{}", description.proto);
        assert!(description.proto.contains("google.protobuf.Timestamp last_change = 11;"));
        assert!(!description.proto.contains("message google"), "{}", description.proto);
    }

    #[test]
    fn an_unknown_method_names_those_that_exist() {
        let failure = describe_own("p2p.v1.RpcService/Cal").err().expect("unknown");
        assert_eq!(failure.exit, Exit::NotFound);
        assert_eq!(failure.message, "p2p.v1.RpcService has no method Cal. It has Call, Broadcast");
    }

    #[test]
    fn a_oneof_shows_as_such_and_its_example_sets_one_field() {
        let description = describe_own("p2p.v1.RpcService/Call").expect("known");
        assert!(
            description.proto.contains("  oneof payload {\n    // The request message as proto3 JSON.\n")
        );
        assert_eq!(description.methods[0].example_text, r#"{"method":"","node":"","json":""}"#);
    }
}
