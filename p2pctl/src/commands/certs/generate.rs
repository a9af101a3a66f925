//! `p2pctl certs generate`
//!
//! A coordinator that starts without certificates creates a CA and its own certificate, but none for a worker or an admin. A new
//! CA would be a second cluster, whose nodes the first refuses. So with default arguments, the command looks for such an existing
//! CA and adds to it (`adopt_coordinator_files`, `refuse_second_ca`).

use super::existing::{early_expiry_note, role_of_node, second_ca_warning};
use crate::{
    context::{CERTIFICATES, Context, Contexts},
    error::{Exit, Failure, Outcome},
    files,
    output::{Output, table::Table},
};
use clap::Args;
use p2p_client::Endpoint;
use p2p_identity::{CaError, GenerateError, GenerateRequest, San, UnixTime};
use p2p_types::{ClusterId, NodeId, Role};
use serde::Serialize;
use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    str::FromStr,
};

/// The default port of a node.
const DEFAULT_PORT: u16 = 8001;
const DEFAULT_NODES: [&str; 2] = ["coordinator:coordinator", "worker:worker"];

/// Creates a CA, and certificates for nodes and an admin
///
/// Use it to set up a cluster manually, and again later to add nodes. If the directory already has a CA,
/// p2pctl uses that CA and never replaces it. The output lists the new files. Only the owner can read the key
/// files.
///
/// The command also saves a context named after the cluster, so that p2pctl connects as the admin without
/// flags. The context points to --endpoint. For a new cluster, the default is port 8001 of the first --san.
/// If another cluster already has a context with that name, the existing context is kept.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl certs generate
  p2pctl certs generate --cluster-id shop --node coordinator-1:coordinator \\
      --node api-1 --san 10.0.0.7
  p2pctl certs generate --out certs --node api-2
  p2pctl certs generate --out shop --endpoint 10.0.0.5:9001
  p2pctl certs generate --self-signed --out standalone")]
pub(crate) struct GenerateArgs {
    /// Directory to write the files to
    #[arg(long, value_name = "DIR", default_value = "certs")]
    out: PathBuf,
    /// Name of the cluster. By default, the cluster of the CA in --out, or p2p-core for a new CA
    #[arg(long, value_name = "ID")]
    cluster_id: Option<ClusterId>,
    /// Node to create a certificate for; may be repeated. Append :coordinator or :worker to set the role. By
    /// default, an existing node keeps its role and a new node is a worker
    #[arg(long = "node", value_name = "NAME[:ROLE]")]
    #[arg(default_values = DEFAULT_NODES)]
    nodes: Vec<NodeRole>,
    /// Host name or IP address of the nodes, in addition to localhost; may be repeated
    #[arg(long = "san", value_name = "HOST|IP")]
    sans: Vec<San>,
    /// Number of days for which the certificates and a new CA are valid
    #[arg(long, default_value = "3650", value_parser = super::days)]
    days: u32,
    /// Create self-signed certificates without a CA. A node trusts the certificates that are in its
    /// ssl_ca_cert_file
    #[arg(long)]
    self_signed: bool,
    /// Replace existing node and admin certificates. A new node certificate keeps the names and services of
    /// the old certificate. The CA is never replaced
    #[arg(long)]
    force: bool,
}

/// `NAME`, `NAME:coordinator` or `NAME:worker`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeRole {
    node: NodeId,
    role: Option<Role>,
}

impl NodeRole {
    /// The role on the command line, or else the role in the node's certificate in `directory`.
    fn role_in(&self, directory: &Path) -> Role {
        self.role.or_else(|| role_of_node(directory, &self.node)).unwrap_or(Role::Worker)
    }
}

impl FromStr for NodeRole {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let (name, role) = match text.split_once(':') {
            Some((name, role)) => (name, Some(role)),
            None => (text, None),
        };
        let node = name.parse().map_err(|error| format!("{name:?} is not a node name: {error}"))?;
        let parse = |role: &str| {
            let role: Option<Role> = role.parse().ok().filter(|role: &Role| role.is_node());
            role.ok_or("the role must be coordinator or worker, as in NAME:coordinator")
        };
        Ok(Self { node, role: role.map(parse).transpose()? })
    }
}

#[derive(Serialize)]
struct WrittenFile {
    path: PathBuf,
}

/// Runs the verb.
pub(crate) fn run(mut args: GenerateArgs, endpoint: Option<&Endpoint>, output: &Output) -> Outcome {
    let requested_out = args.out.clone();
    adopt_coordinator_files(&mut args, output);
    // The files now go beside the coordinator's, but `config/worker.yaml` expects the worker's in the requested directory.
    let needs_copy = args.out != requested_out && Path::new("coordinator_cert.pem").exists();
    refuse_second_ca(&args)?;
    let request = GenerateRequest {
        nodes: args.nodes.iter().map(|spec| (spec.node.clone(), spec.role_in(&args.out))).collect(),
        out: args.out,
        cluster_id: args.cluster_id,
        sans: with_endpoint_host(args.sans, endpoint),
        days: args.days,
        self_signed: args.self_signed,
        force: args.force,
    };
    let mut files = p2p_identity::generate(&request, UnixTime::now()).map_err(failure)?;
    if needs_copy {
        match copy_worker(&requested_out, request.force) {
            Ok(copies) => files.extend(copies),
            Err(error) => output.note(&format!(
                "warning: config/worker.yaml expects the worker's files in {}, but they were not copied: {error}",
                requested_out.display()
            )),
        }
    }
    print_written_files(&files, output)?;
    if let Some(note) = early_expiry_note(&files, request.days) {
        output.note(&note);
    }
    report_missing_names(&request, output);
    let is_new_ca = files.iter().any(|file| file.ends_with("ca_key.pem"));
    if is_new_ca {
        report_new_ca(&request.out, output);
    } else if !request.self_signed
        && let Some(warning) = second_ca_warning(&request.out)
    {
        output.note(&warning);
    }
    if !request.self_signed
        && let Some(context) = admin_context(&request, endpoint, is_new_ca)
    {
        save_context(context, output);
    }
    Ok(Exit::Success)
}

/// Prints how to protect the key of the new CA in `out`, and warns if the parent directory has another CA.
fn report_new_ca(out: &Path, output: &Output) {
    let key = out.join("ca_key.pem");
    output.note(&format!(
        "Whoever has {} controls the cluster: keep it on one coordinator only, with a copy offline.",
        key.display()
    ));
    let other = out.with_file_name("ca_key.pem");
    if other != key && other.exists() {
        output.note(&format!(
            "This is a new cluster: nodes of the CA in {} will refuse it. To add to that one, pass its directory as --out.",
            other.display()
        ));
    }
}

/// Saves `context`, unless the context of another cluster has the same name.
fn save_context(context: Context, output: &Output) {
    if context.is_name_taken() {
        output.note(&context.not_saved());
        output.note(&format!(
            "If the other cluster is gone, run `p2pctl context remove {}`, and repeat this command with --force. That \
             replaces the keys of these nodes, so reload any that run.",
            crate::output::quoted(&context.name)
        ));
    } else {
        context.save_with_note(output);
    }
}

/// Prints which default names the new certificates lack, because the CA's name constraints forbid them.
fn report_missing_names(request: &GenerateRequest, output: &Output) {
    for (node, _role) in &request.nodes {
        let Ok(pem) = fs::read(request.out.join(format!("{node}_cert.pem"))) else { continue };
        let Ok(chain) = p2p_identity::pem::certificates(&pem) else { continue };
        let Ok(certificate) = p2p_identity::PeerCertificate::parse_chain(&chain) else { continue };
        let mut missing = p2p_identity::files::node_sans(node, &[]);
        missing.retain(|name| !certificate.names.contains(name));
        if !missing.is_empty() {
            let missing: Vec<String> = missing.iter().map(San::to_string).collect();
            output.note(&format!(
                "The certificate of {node} lacks names that the CA does not permit, so clients must use another: {}",
                missing.join(", ")
            ));
        }
    }
}

/// The directory of this host's CA, if `out` is the default directory and has no CA.
pub(crate) fn ca_elsewhere(out: &Path) -> Option<&'static str> {
    let has_ca = |directory: &Path| directory.join("ca_key.pem").exists();
    if out != Path::new("certs") || has_ca(out) {
        return None;
    }
    [".", CERTIFICATES].into_iter().find(|directory| has_ca(Path::new(directory)))
}

/// Whether a coordinator has created its CA in `certs` or the working directory, and nobody has created an admin's certificate
/// yet.
pub(crate) fn awaits_admin() -> bool {
    ["certs", "."]
        .iter()
        .map(Path::new)
        .any(|directory| has_only_coordinator(directory) && !directory.join("admin_cert.pem").exists())
}

/// Whether `directory` has a CA key and the certificate of the default coordinator, but no certificate of the default worker.
fn has_only_coordinator(directory: &Path) -> bool {
    let has = |file: &str| directory.join(file).exists();
    has("ca_key.pem") && has("coordinator_cert.pem") && !has("worker_cert.pem")
}

/// Changes default arguments so that they add to the files that a coordinator has created at its first start: its CA is used, and
/// its certificate is kept unless `--force` or `--san` requests a new one.
fn adopt_coordinator_files(args: &mut GenerateArgs, output: &Output) {
    let has_default_nodes =
        args.nodes.iter().map(|node| format!("{}:{}", node.node, node.role_in(&args.out))).eq(DEFAULT_NODES);
    if !has_default_nodes || args.self_signed || args.cluster_id.is_some() {
        return;
    }
    if ca_elsewhere(&args.out) == Some(".") {
        output.note("Using the CA in this directory; --out with a new directory creates a new cluster.");
        args.out = ".".into();
    }
    if has_only_coordinator(&args.out) && !args.force && args.sans.is_empty() {
        args.nodes.retain(|node| node.role_in(&args.out) == Role::Worker);
    }
}

/// Copies the worker's files from the working directory to where `config/worker.yaml` expects them.
fn copy_worker(destination: &Path, force: bool) -> anyhow::Result<Vec<PathBuf>> {
    const CA: &str = "ca_cert.pem";
    const FILES: [&str; 3] = [CA, "worker_cert.pem", "worker_key.pem"];

    let has_same_ca = fs::read(destination.join(CA)).ok() == Some(fs::read(CA)?);
    // All files are checked first, so that a refusal leaves nothing half copied.
    for name in FILES {
        let may_replace = has_same_ca && (force || name == CA);
        anyhow::ensure!(may_replace || !destination.join(name).exists(), "it has another {name}");
    }
    fs::create_dir_all(destination)?;
    for name in FILES {
        files::replace(&destination.join(name), &fs::read_to_string(name)?, Some(&fs::metadata(name)?))?;
    }
    Ok(FILES.map(|name| destination.join(name)).into())
}

/// Fails if only workers are requested, and the CA of this host is in another directory. Such workers are meant for the
/// existing cluster, which would refuse the certificates of a new CA.
fn refuse_second_ca(args: &GenerateArgs) -> Result<(), Failure> {
    let adds_workers = !args.self_signed
        && args.cluster_id.is_none()
        && args.nodes.iter().all(|node| node.role_in(&args.out) == Role::Worker);
    let Some(directory) = ca_elsewhere(&args.out) else { return Ok(()) };
    if !adds_workers {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "this would create a second CA beside {directory}/ca_key.pem; nothing was written"
    ))
    .hint(&format!(
        "Add `--out {}` to use that one, or --cluster-id for a new cluster",
        crate::output::quoted(directory)
    )))
}

/// Prints the written files.
pub(super) fn print_written_files(files: &[PathBuf], output: &Output) -> Result<(), Failure> {
    let files: Vec<WrittenFile> = files.iter().map(|path| WrittenFile { path: path.clone() }).collect();
    output.changed(true).list("FileList", &files, |_| {
        let mut lines = Table::lines("");
        for file in &files {
            lines.row(vec![file.path.display().to_string().into()]);
        }
        lines
    })
}

/// Adds the host of the endpoint: a node's certificate must include the name that its clients dial.
fn with_endpoint_host(mut sans: Vec<San>, endpoint: Option<&Endpoint>) -> Vec<San> {
    if let Some(endpoint) = endpoint
        && !endpoint.is_plain()
        && let Some((host, _port)) = endpoint.authority().rsplit_once(':')
        && let Ok(host) = host.trim_matches(['[', ']']).parse::<San>()
        && !sans.contains(&host)
    {
        sans.push(host);
    }
    sans
}

/// The context of the cluster's admin. Its endpoint is `endpoint` if that uses TLS, or else the first `--san`. `is_new_ca` says
/// whether this run has created the CA.
fn admin_context(request: &GenerateRequest, endpoint: Option<&Endpoint>, is_new_ca: bool) -> Option<Context> {
    let cert = fs::read(request.out.join("admin_cert.pem")).ok()?;
    let admin = p2p_identity::inspect(&cert, UnixTime::now()).ok()?.into_iter().next()?;
    let cluster = admin.cluster_id?;
    // When a node is added later, the saved endpoint is kept: the new node is not running yet.
    let has_saved_context =
        !is_new_ca && Contexts::load().is_ok_and(|contexts| contexts.find(cluster.as_str()).is_ok());
    let endpoint = match endpoint {
        Some(endpoint) if !endpoint.is_plain() => Some(endpoint.to_string()),
        Some(_) | None if has_saved_context => None,
        Some(_) | None => request.sans.first().map(|san| match san {
            San::Ip(ip) => SocketAddr::new(*ip, DEFAULT_PORT).to_string(),
            San::Dns(name) => format!("{name}:{DEFAULT_PORT}"),
        }),
    };
    Context::of_admin(cluster.as_str(), endpoint, &request.out)
}

/// Maps `error` to a failure with the fitting exit code.
pub(super) fn failure(error: GenerateError) -> Failure {
    let message = error.to_string();
    match error {
        GenerateError::NotANode(..) | GenerateError::Reserved(_) | GenerateError::Twice(_) => {
            Failure::usage(message)
        }
        GenerateError::NoCa(_) => Failure::not_found(message),
        GenerateError::Ca(CaError::OtherCluster { .. }) => Failure::other(message)
            .hint("Leave out --cluster-id to use that CA, or name a new directory with --out"),
        GenerateError::Exists(_)
        | GenerateError::HalfCa { .. }
        | GenerateError::NotADirectory(_)
        | GenerateError::Ca(_)
        | GenerateError::Write(_) => Failure::other(message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_a_role_only_if_one_is_given() {
        let read = |text: &str| text.parse::<NodeRole>().map(|spec| (spec.node.to_string(), spec.role));
        assert_eq!(read("api-1"), Ok(("api-1".to_owned(), None)));
        assert_eq!(read("c:coordinator"), Ok(("c".to_owned(), Some(Role::Coordinator))));
        assert!(read("a:admin").is_err_and(|error| error.contains("coordinator or worker")));
        assert!(read("A").is_err_and(|error| error.contains("lower-case")));
    }

    #[test]
    fn the_certificates_have_the_name_that_clients_will_dial() {
        let sans =
            |texts: &[&str]| texts.iter().map(|text| text.parse().expect("a name")).collect::<Vec<San>>();
        let reached = |endpoint: &str| {
            with_endpoint_host(sans(&["a.example"]), Some(&endpoint.parse().expect("an endpoint")))
        };
        assert_eq!(reached("[fd00::5]:9001"), sans(&["a.example", "fd00::5"]));
        assert_eq!(reached("a.example:9001"), sans(&["a.example"]));
        assert_eq!(reached("unix:/run/p2p/node.sock"), sans(&["a.example"]));
    }
}
