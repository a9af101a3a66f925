//! The global flags and the tree of verbs. Each verb's arguments and help are in its own file.

use crate::{
    commands::{
        ca, certs, cluster, completions, config, context, dev, doctor, health, host, listeners, man, metrics,
        policy, rpc, services, token, top,
    },
    context::Context,
    help,
    output::Format,
    session::{EndpointList, TokenSource},
};
use clap::{
    Arg, ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand,
    builder::Resettable,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};
use p2p_client::Endpoint;
use p2p_types::suggest::nearest;
use std::{path::PathBuf, sync::LazyLock, time::Duration};

/// What follows the options in the root help. The examples are the first steps of a newcomer, in this order.
const AFTER_HELP: &str = "\
Data goes to stdout, and messages go to stderr.

Exit codes:
  0 ok              1 failure          2 usage       3 not found
  4 not authenticated or denied        5 unreachable
  6 degraded, findings, or a change that is incomplete, such as a deploy that
    missed a host or an eviction that a node has not confirmed
  7 partial (broadcast)                8 timed out
  64 + gRPC code    `rpc call`: the called method itself returned an error

Examples:
  # Create a cluster, and add a host
  p2pctl init
  p2pctl cluster join-token create --node worker-1 | ssh host p2pctl join -
  # Register a server, give a client a name for it, and look for problems
  p2pctl services register db.orders --upstream postgres://127.0.0.1
  p2pctl policy allow db.orders --workload app --user app --nodes 'web-*' \\
      --by-name
  p2pctl doctor
  # Try a local cluster, until Ctrl-C
  p2pctl dev
  # In the same folder: register a server, and open a local port to it
  p2pctl services register db.orders --upstream postgres://127.0.0.1
  p2pctl policy allow db.orders --workload me --user $(id -u) \\
      --nodes worker-1 --listen 15433
  # Add a worker, until Ctrl-C
  p2pctl config init --file worker-3.yaml --role worker --node-id worker-3 \\
      --port 8004 --coordinator-address 127.0.0.1:8001
  p2pctl cluster join-token create --node worker-3 \\
      | p2p-node --config worker-3.yaml --join -
  # In a third terminal: call a method, and change a limit
  p2pctl rpc call p2p.v1.SystemService/GetInfo --node worker-3
  p2pctl config set rate_limit_rpc_requests 200 --reload \\
      --file .p2p-dev/coordinator-1/config.yaml";

/// Manages a P2P Core service mesh, or runs a local cluster for you to try
#[derive(Debug, Parser)]
#[command(name = "p2pctl", version, long_version = long_version(), after_help = AFTER_HELP)]
#[command(max_term_width = help::WIDTH_MAX)]
#[command(propagate_version = true, subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The global flags, which every verb accepts.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalOptions {
    /// Node to connect to, or several to try in order: A,B. The prefix http:// turns TLS off. By default, the
    /// context's. Without a context or credentials, /run/p2p/node.sock if it exists
    #[arg(long, global = true, env = "P2PCTL_ENDPOINT", value_name = "HOST:PORT|unix:PATH")]
    #[arg(default_value = "127.0.0.1:8001")]
    endpoint: Vec<EndpointList>,
    /// CA certificate of the cluster (PEM)
    #[arg(long, global = true, env = "P2PCTL_CA", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// Client certificate, usually an admin's
    #[arg(long, global = true, env = "P2PCTL_CERT", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key for --cert
    #[arg(long, global = true, env = "P2PCTL_KEY", value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// Access token, used instead of --cert. @FILE reads a file, and - reads stdin
    #[arg(long, global = true, env = "P2PCTL_TOKEN", hide_env_values = true, value_name = "TOKEN|@FILE|-")]
    #[arg(allow_hyphen_values = true)]
    pub(crate) token: Option<TokenSource>,
    /// Context to use. Flags and environment variables override the context
    #[arg(long, global = true, env = "P2PCTL_CONTEXT", value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// Output format: table, wide (more columns), json or yaml. NO_COLOR turns colours off
    #[arg(short, long, global = true, value_name = "FORMAT", default_value = "table")]
    // A list with an explanation of each value would make the root help several screens long.
    #[arg(hide_possible_values = true)]
    pub(crate) output: Format,
    /// Time limit for connecting and for each call, such as 500ms or 2m. Slow operations, such as a reload,
    /// get 25s by default
    #[arg(long, global = true, value_name = "TIME", default_value = "5s", value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[arg(skip)]
    sources: Sources,
    /// The name of the context that supplied the endpoint.
    #[arg(skip)]
    pub(crate) endpoint_context: Option<String>,
    /// The context that supplied settings missing on the command line.
    #[arg(skip)]
    pub(crate) selected_context: Option<Context>,
}

/// Where the values of some options come from.
#[derive(Clone, Debug, Default)]
struct Sources {
    endpoint: Option<ValueSource>,
    token: Option<ValueSource>,
    timeout: Option<ValueSource>,
}

impl GlobalOptions {
    /// The first endpoint. `Session::endpoint` returns the endpoint in use.
    pub(crate) fn endpoint(&self) -> &Endpoint {
        // The option has a default, and no list is empty.
        &self.endpoint[0].as_slice()[0]
    }

    /// All endpoints in order, each once.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        let mut endpoints = Vec::new();
        for endpoint in self.endpoint.iter().flat_map(EndpointList::as_slice) {
            if !endpoints.contains(endpoint) {
                endpoints.push(endpoint.clone());
            }
        }
        endpoints
    }

    /// Replaces the endpoints.
    pub(crate) fn set_endpoints(&mut self, first: EndpointList, others: Vec<EndpointList>) {
        self.endpoint = vec![first];
        self.endpoint.extend(others);
    }

    /// Whether a flag or the environment sets the endpoint.
    pub(crate) fn endpoint_given(&self) -> bool {
        self.sources.endpoint > Some(ValueSource::DefaultValue)
    }

    /// The first endpoint, if a flag sets it. `certs generate` uses it for a new cluster, to which an endpoint from the
    /// environment may not belong.
    pub(crate) fn endpoint_flag(&self) -> Option<&Endpoint> {
        if self.sources.endpoint == Some(ValueSource::CommandLine) { Some(self.endpoint()) } else { None }
    }

    /// Whether a flag sets the token. A token from the environment only authenticates; no verb acts on it.
    pub(crate) fn token_is_flag(&self) -> bool {
        self.sources.token == Some(ValueSource::CommandLine)
    }

    /// Whether a flag sets the time limit.
    pub(crate) fn timeout_given(&self) -> bool {
        self.sources.timeout == Some(ValueSource::CommandLine)
    }
}

impl Cli {
    /// Parses the command line.
    pub(crate) fn read() -> Result<Self, clap::Error> {
        let matches = Self::tree().try_get_matches().or_else(|error| {
            if error.kind() == ErrorKind::MissingSubcommand {
                return with_help_for_missing_verb(Self::tree()).try_get_matches();
            }
            Err(with_a_suggestion(with_separator_tip(error)))
        })?;
        let mut cli = Self::from_arg_matches(&matches)?;
        let source = |name| source(&matches, name);
        cli.global.sources =
            Sources { endpoint: source("endpoint"), token: source("token"), timeout: source("timeout") };
        Ok(cli)
    }
}

impl Cli {
    /// The tree of verbs for parsing: environment variables that are exported but empty count as unset. Empty credentials are
    /// refused later, by the verbs that use them.
    fn tree() -> clap::Command {
        let is_empty =
            |arg: &Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
        help::lay_out(without_variables(Self::command(), is_empty))
    }
}

/// The command without the environment variables of the arguments for which `should_remove` holds.
fn without_variables(command: clap::Command, should_remove: fn(&Arg) -> bool) -> clap::Command {
    let command = command.mut_args(|arg| if should_remove(&arg) { arg.env(Resettable::Reset) } else { arg });
    command.mut_subcommands(|verb| without_variables(verb, should_remove))
}

/// The tree that shows help if the verb is missing. clap counts environment variables as given arguments, and would report an
/// error instead; so they are removed, except from the help text.
fn with_help_for_missing_verb(tree: clap::Command) -> clap::Command {
    let help = tree.clone().render_help();
    without_variables(tree, |_| true).override_help(help)
}

/// Adds a tip if the command of `services deploy` is missing. Without `--`, clap takes the command's arguments for names of
/// services.
fn with_separator_tip(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::Strings(missing)) = error.get(ContextKind::InvalidArg) else { return error };
    if error.kind() == ErrorKind::MissingRequiredArgument
        && missing.iter().any(|argument| argument.contains("<COMMAND>"))
    {
        let tip = "put `--` before the command, as in: p2pctl services deploy shop-api -- systemctl restart shop-api";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Improves clap's suggestions for an unknown verb, which include aliases, and verbs that have little in common with the unknown
/// one.
fn with_a_suggestion(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(unknown_verb)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let unknown_verb = unknown_verb.clone();
    let root = Cli::command();
    // The arguments before the unknown verb lead to the group in which that verb was typed.
    let before = std::env::args_os().skip(1).take_while(|typed| *typed != *unknown_verb);
    let group = before.fold(&root, |group, typed| group.find_subcommand(typed).unwrap_or(group));
    let verbs = group.get_subcommands().filter(|verb| !verb.is_hide_set()).map(clap::Command::get_name);
    let verbs: Vec<&str> = verbs.collect();
    // A verb that is typed within a group does not refer to another group.
    let is_top_level = group.get_name() == root.get_name();
    let mut similar = if is_top_level { matching_verbs_in_groups(&root, &unknown_verb) } else { Vec::new() };
    if similar.is_empty()
        && let Some(ContextValue::Strings(clap_suggestions)) = error.get(ContextKind::SuggestedSubcommand)
    {
        let clap_suggestions =
            verbs.iter().copied().filter(|verb| clap_suggestions.iter().any(|similar| similar == verb));
        similar.extend(nearest(&unknown_verb, clap_suggestions).map(str::to_owned));
    }
    if !similar.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(similar));
        return error;
    }
    for kind in [ContextKind::SuggestedSubcommand, ContextKind::Suggested] {
        error.remove(kind);
    }
    let tip = match unknown_verb.as_str() {
        "version" => "`p2pctl --version` prints the version".to_owned(),
        _ if is_top_level => return error,
        _ => format!("the subcommands of {} are {}", group.get_name(), verbs.join(", ")),
    };
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

/// The verbs in any group that match `unknown_verb` by name, singular or alias, each as `GROUP VERB`.
fn matching_verbs_in_groups(root: &clap::Command, unknown_verb: &str) -> Vec<String> {
    let is_match = |verb: &&clap::Command| {
        let name = verb.get_name();
        name == unknown_verb
            || name.strip_suffix('s') == Some(unknown_verb)
            || verb.get_all_aliases().any(|alias| alias == unknown_verb)
    };
    let groups = root.get_subcommands();
    let matching = groups.flat_map(|group| {
        let verbs = group.get_subcommands().filter(is_match);
        verbs.map(move |verb| format!("{} {}", group.get_name(), verb.get_name()))
    });
    matching.collect()
}

/// The source of the value of `name` with the highest precedence, at any level of the command line.
fn source(matches: &ArgMatches, name: &str) -> Option<ValueSource> {
    let at_this_level = matches.try_contains_id(name).ok().and_then(|_| matches.value_source(name));
    at_this_level.max(matches.subcommand().and_then(|(_, deeper)| source(deeper, name)))
}

/// The output of `--version`; `-V` prints only the version.
fn long_version() -> &'static str {
    static BUILD: LazyLock<String> = LazyLock::new(|| env!("P2PCTL_BUILD").replace('|', "\n"));
    &BUILD
}

impl Command {
    /// Whether --token authenticates the caller. `token revoke` revokes that token instead, and `token exchange` ignores it.
    pub(crate) fn authenticates_with_token(&self) -> bool {
        !matches!(self, Self::Token(token::TokenCommand::Revoke(_) | token::TokenCommand::Exchange(_)))
    }

    /// Whether the command may use or save the caller's credentials. `token exchange` needs no credentials: it is how a job gets
    /// them.
    pub(crate) fn uses_credentials(&self) -> bool {
        let is_exchange = matches!(self, Self::Token(token::TokenCommand::Exchange(_)));
        let saves_credentials = matches!(self, Self::Context(context::ContextCommand::Add(_)));
        saves_credentials || (self.connects() && !is_exchange)
    }

    /// Whether the command may connect to a node.
    pub(crate) fn connects(&self) -> bool {
        match self {
            Self::Dev(_)
            | Self::DevNode(_)
            | Self::P2pHost(_)
            | Self::Completions(_)
            | Self::Context(_)
            | Self::Init(_)
            | Self::Join(_)
            | Self::Leave(_)
            | Self::Man(_) => false,
            Self::Certs(command) => matches!(command, certs::CertsCommand::Revoke(_)),
            Self::Config(command) => command.connects(),
            Self::Ca(_)
            | Self::Policy(_)
            | Self::Cluster(_)
            | Self::Rpc(_)
            | Self::Services(_)
            | Self::Listeners(_)
            | Self::Token(_)
            | Self::Top(_)
            | Self::Doctor(_)
            | Self::Health(_)
            | Self::Metrics(_) => true,
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    Dev(dev::DevArgs),
    #[command(hide = true)]
    DevNode(dev::node::DevNodeArgs),
    Init(host::init::InitArgs),
    Join(host::join::JoinArgs),
    Leave(host::leave::LeaveArgs),
    #[command(name = "p2p-host", hide = true)]
    P2pHost(host::helper::HelperArgs),
    /// Creates, inspects and verifies certificates, and revokes admin certificates
    #[command(alias = "cert", subcommand, after_help = "Examples:\n  p2pctl certs generate --help")]
    Certs(certs::CertsCommand),
    /// Backs up, restores and rotates the cluster's certificate authority (CA)
    #[command(subcommand, after_help = "Examples:\n  p2pctl ca backup --out shop-ca.backup")]
    Ca(ca::CaCommand),
    /// Shows the members, creates join tokens, and evicts nodes
    #[command(alias = "clusters", subcommand, after_help = "Examples:\n  p2pctl cluster nodes -o wide")]
    Cluster(cluster::ClusterCommand),
    /// Lists, describes and calls the methods that the cluster provides
    #[command(alias = "rpcs", subcommand, after_help = "Examples:\n  p2pctl rpc list")]
    Rpc(rpc::RpcCommand),
    /// Registers, deploys, lists and connects to services
    #[command(alias = "service", subcommand)]
    #[command(after_help = "\
Examples:
  p2pctl services register db.orders --upstream postgres://127.0.0.1
  p2pctl services list -o wide")]
    Services(services::ServicesCommand),
    /// Adds, lists and removes listeners: local ports that lead to services
    #[command(alias = "listener", subcommand, after_help = "Examples:\n  p2pctl listeners list")]
    Listeners(listeners::ListenersCommand),
    /// Manages the cluster's policy: access rules and routes
    #[command(alias = "policies", subcommand)]
    #[command(after_help = "\
Examples:
  p2pctl policy allow db.orders --workload app --user app --nodes 'web-*' \\
      --by-name
  p2pctl policy check config/policy.yaml")]
    Policy(policy::PolicyCommand),
    /// Issues, exchanges, inspects and revokes access tokens
    #[command(alias = "tokens", subcommand)]
    #[command(after_help = "Examples:\n  p2pctl token issue --subject ci --scope 'shop.*'")]
    Token(token::TokenCommand),
    /// Shows, changes, validates and reloads the configuration of a node
    #[command(alias = "configs", subcommand)]
    #[command(after_help = "Examples:\n  p2pctl config set port 9001 --file config/worker.yaml --dry-run")]
    Config(config::ConfigCommand),
    /// Adds, lists, selects and removes contexts: saved settings for connecting to a cluster
    #[command(alias = "contexts", subcommand, after_help = "Examples:\n  p2pctl context list")]
    Context(context::ContextCommand),
    Top(top::TopArgs),
    Doctor(doctor::DoctorArgs),
    Health(health::HealthArgs),
    #[command(alias = "metric")]
    Metrics(metrics::MetricsArgs),
    #[command(alias = "completion")]
    Completions(completions::CompletionsArgs),
    Man(man::ManArgs),
}

/// The highest value of --timeout.
const MAX_TIMEOUT: Duration = Duration::from_hours(24);

/// Parses a duration above zero, in the format of configuration files.
fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = p2p_config::parse_duration(text).map_err(|error| error.to_string())?;
    if timeout.is_zero() || timeout > MAX_TIMEOUT {
        return Err("expected a duration above 0 and up to 24h, as in 5s".to_owned());
    }
    Ok(timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_reads_as_people_write_it() {
        for (text, millis) in
            [("5s", 5_000), ("500ms", 500), ("2m", 120_000), ("1h", 3_600_000), ("7", 7_000)]
        {
            assert_eq!(parse_timeout(text), Ok(Duration::from_millis(millis)));
        }
        for bad in ["", "s", "5 x", "-1s", "0s", "2d", "nan", "25h"] {
            assert!(parse_timeout(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn the_tree_of_verbs_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn singular_and_plural_names_both_work() {
        for words in [
            ["p2pctl", "cert", "inspect", "x.pem"].as_slice(),
            &["p2pctl", "certs", "inspect", "x.pem"],
            &["p2pctl", "cluster", "node"],
            &["p2pctl", "clusters", "nodes"],
            &["p2pctl", "cluster", "join-tokens", "list"],
            &["p2pctl", "rpcs", "list"],
            &["p2pctl", "service", "list"],
            &["p2pctl", "metric"],
            &["p2pctl", "tokens", "inspect"],
            &["p2pctl", "completion", "bash"],
        ] {
            assert!(Cli::try_parse_from(words).is_ok(), "{words:?}");
        }
    }

    #[test]
    fn a_list_follows_one_flag_or_several() {
        let read = |line: &str| format!("{:?}", Cli::try_parse_from(line.split(' ')).expect(line));
        for (one, several) in [
            (
                "p2pctl token issue --subject ci --scope shop.* bank.* --ttl 1h",
                "p2pctl token issue --subject ci --scope shop.* --scope bank.* --ttl 1h",
            ),
            ("p2pctl ca rotate --force w-7 w-8 --yes", "p2pctl ca rotate --force w-7 --force w-8 --yes"),
        ] {
            assert_eq!(read(one), read(several));
        }
    }

    /// Every verb has a description, says when to use it, and shows examples that parse.
    #[test]
    fn no_verb_has_thin_help() {
        fn check(command: &clap::Command, path: &str, thin: &mut Vec<String>) {
            for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
                let path = format!("{path} {}", verb.get_name());
                let help = verb.get_after_help().map(ToString::to_string).unwrap_or_default();
                let is_group = verb.has_subcommands();
                let about = verb.get_about().is_some();
                let when = verb.get_long_about().is_some_and(|text| text.to_string().contains("Use it"));
                if !about || !(is_group || when) || !help.contains("Examples:\n") {
                    thin.push(path.clone());
                }
                // clap wraps longer lines, which then cannot be pasted.
                let example = |line: &&str| line.starts_with("  ") && line.chars().count() > 80;
                let wide: Vec<&str> = help.lines().filter(example).collect();
                assert!(wide.is_empty(), "{path}: {wide:?}");
                // clap wraps sentences itself, and keeps line breaks within them.
                let broken = help.lines().find(|line| line.starts_with(char::is_lowercase));
                assert!(broken.is_none(), "{path}: a line begins within a sentence: {broken:?}");
                let help = help.replace("\\\n      ", "");
                for example in help.lines().filter_map(|line| line.trim().strip_prefix("p2pctl ")) {
                    let words = example
                        .split(" | ")
                        .flat_map(|part| part.split(" > "))
                        .next()
                        .unwrap_or_default()
                        .split("  ")
                        .next();
                    let words = shell_words(words.unwrap_or_default());
                    let parsed = Cli::try_parse_from(std::iter::once("p2pctl".to_owned()).chain(words));
                    let fine = parsed.as_ref().err().is_none_or(|error| !error.use_stderr());
                    assert!(fine, "example of {path} does not parse: {example}");
                }
                check(verb, &path, thin);
            }
        }
        let mut thin = Vec::new();
        check(&Cli::command(), "p2pctl", &mut thin);
        assert!(thin.is_empty(), "without description, \"Use it ...\" or examples: {thin:?}");
    }

    fn shell_words(line: &str) -> Vec<String> {
        line.split('\'')
            .enumerate()
            .flat_map(|(index, part)| {
                let quoted = index % 2 == 1;
                let whole = quoted.then(|| vec![part.to_owned()]);
                whole.unwrap_or_else(|| part.split_whitespace().map(str::to_owned).collect())
            })
            .collect()
    }
}
