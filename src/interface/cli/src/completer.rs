//! Dynamic shell completion of commands, flags and the names of cluster objects.
//!
//! The script printed by `peer completions` runs `peer` on every Tab press. It passes the words
//! typed so far and sets [`COMPLETE_ENV`].

use super::client::{Client, HostSpec};
use super::context::AgentChoice;
use super::error::CliError;
use super::remote::TlsFiles;
use crate::https;
use crate::https::routes;
use clap::{Arg, ValueHint};
use clap_complete::engine::{ArgValueCandidates, ArgValueCompleter, CompletionCandidate};
use clap_complete::env::Shells;
use peer_api_types::{
    HttpRoute, Network, Node, Object, Scope, Service, TlsCertificate, VolumeList,
};
use peer_compose::NAMESPACE_LABEL;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

const COMPLETE_ENV: &str = "PEER_COMPLETE";
/// Timeout for fetching object names. It is short because the user is waiting at the prompt.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Prints completions if the shell requested them. Returns false for a normal invocation.
pub fn try_complete(
    args: &[OsString],
    command: impl Fn() -> clap::Command,
) -> Result<bool, clap::Error> {
    // The shell passes the words typed so far after `--`.
    let typed: Vec<String> = args
        .iter()
        .skip_while(|arg| *arg != "--")
        .skip(1)
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();

    let current_dir = std::env::current_dir().ok();
    clap_complete::CompleteEnv::with_factory(|| for_completion(command(), &typed))
        .var(COMPLETE_ENV)
        .try_complete(args, current_dir.as_deref())
}

/// Prepares the command tree for completing the last of the `typed` words.
fn for_completion(mut command: clap::Command, typed: &[String]) -> clap::Command {
    // Building the command adds the help flags, so that they are handled below too.
    command.build();

    let is_flag = typed.last().is_some_and(|word| word.starts_with('-'));
    if !is_flag {
        command = without_flags(command);
    }

    // The root command has no parent, so that name is empty.
    with_completers(command, "", host_argument(typed).as_deref())
}

/// Returns the script that registers `peer`'s completion with the named shell.
pub fn script(shell: &str) -> Result<String, CliError> {
    let shells = Shells::builtins();
    let Some(completer) = shells.completer(shell) else {
        return Err(CliError::usage(format!("no completions for {shell}")));
    };

    let mut script = Vec::new();
    completer
        .write_registration(COMPLETE_ENV, "peer", "peer", "peer", &mut script)
        .map_err(|error| CliError::new(error.to_string()))?;
    let mut script = String::from_utf8_lossy(&script).into_owned();

    // When zsh autoloads this file from `fpath`, the first completion is already in progress. Run
    // the completer for it.
    if shell == "zsh" {
        script.push_str(
            "if [[ ${funcstack[1]} = _peer ]]; then _clap_dynamic_completer_peer \"$@\"; fi\n",
        );
    }

    Ok(script)
}

/// Returns the last `-H` or `--host` value on the command line, falling back to `PEER_HOST`.
fn host_argument(typed: &[String]) -> Option<String> {
    let separate_value = typed.windows(2).rev().find_map(|pair| match pair {
        [flag, host] if flag == "-H" || flag == "--host" => Some(host.as_str()),
        _ => None,
    });
    let inline_value = typed
        .iter()
        .rev()
        .find_map(|word| word.strip_prefix("--host="));

    separate_value
        .or(inline_value)
        .map(str::to_owned)
        .or_else(|| std::env::var("PEER_HOST").ok())
        .filter(|host| !host.is_empty())
}

/// The type of object whose names complete an argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Service,
    /// A service name followed by `=`, as in `peer service scale web=3`.
    ServiceScale,
    Node,
    Network,
    Secret,
    Config,
    Stack,
    Volume,
    /// The host and the path of a route.
    Route,
    AddedCertificate,
    /// A host whose certificate the cluster orders.
    AcmeHost,
}

impl NameKind {
    /// Infers the object type from the argument's value name and the name of the parent command.
    fn for_arg(arg: &Arg, parent: &str) -> Option<Self> {
        let value_name = arg.get_value_names()?.first()?.as_str();
        match (value_name, parent) {
            ("SERVICE" | "SERVICE|TASK" | "SERVICE[.SLOT]", _) => Some(Self::Service),
            ("SERVICE=N", _) => Some(Self::ServiceScale),
            ("NODE", _) => Some(Self::Node),
            ("NETWORK", _) => Some(Self::Network),
            ("VOLUME", _) => Some(Self::Volume),
            ("STACK", _) => Some(Self::Stack),
            ("SECRET", _) => Some(Self::Secret),
            ("CONFIG", _) => Some(Self::Config),
            ("NAME", "secret") if arg.is_positional() => Some(Self::Secret),
            ("NAME", "config") if arg.is_positional() => Some(Self::Config),
            ("HOST[/PATH]", _) => Some(Self::Route),
            ("NAME", "tls") if arg.is_positional() => Some(Self::AddedCertificate),
            ("HOST", "tls") if arg.is_positional() => Some(Self::AcmeHost),
            _ => None,
        }
    }

    /// Fetches the object names. Returns `None` on any failure, because completion cannot show
    /// errors.
    fn names(self, host: Option<&str>) -> Option<BTreeSet<String>> {
        let spec = host.map(|host| HostSpec {
            host: host.to_owned(),
            source: "--host",
            tls: TlsFiles::default(),
        });
        let choice = AgentChoice {
            host: spec,
            context: None,
        };
        let spec = choice.resolve().ok()?;
        let client = Client::for_host(spec.as_ref()).ok()?;

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .ok()?;
        runtime.block_on(self.fetch(&client))
    }

    async fn fetch(self, client: &Client) -> Option<BTreeSet<String>> {
        match self {
            Self::Service | Self::ServiceScale => {
                fetch_names(client, "/services", service_name).await
            }
            Self::Node => fetch_names(client, "/nodes", node_name).await,
            Self::Network => fetch_names(client, "/networks", cluster_network_name).await,
            Self::Secret => fetch_names(client, "/secrets", object_name).await,
            Self::Config => fetch_names(client, "/configs", object_name).await,
            Self::Stack => fetch_names(client, "/services", stack_name).await,
            Self::AddedCertificate => {
                fetch_names(client, https::CERTIFICATES_PATH, added_certificate_name).await
            }
            Self::AcmeHost => fetch_names(client, https::CERTIFICATES_PATH, acme_host).await,
            Self::Route => {
                let routes: Vec<HttpRoute> = client
                    .get_with_timeout("/peer/routes", None, FETCH_TIMEOUT)
                    .await
                    .ok()?;
                Some(routes.iter().map(routes::address).collect())
            }
            Self::Volume => {
                let list: VolumeList = client
                    .get_with_timeout("/peer/volumes", None, FETCH_TIMEOUT)
                    .await
                    .ok()?;
                Some(list.volumes.into_iter().map(|volume| volume.name).collect())
            }
        }
    }

    /// Returns the names that start with the `typed` text.
    fn candidates(self, typed: &str, host: Option<&str>) -> Vec<CompletionCandidate> {
        let mut candidates = Vec::new();
        for mut name in self.names(host).unwrap_or_default() {
            if self == Self::ServiceScale {
                name.push('=');
            }
            if name.starts_with(typed) {
                candidates.push(CompletionCandidate::new(name));
            }
        }

        candidates
    }
}

/// Lists the objects at `path`, and returns the `name` of each that has one.
async fn fetch_names<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    name: fn(&T) -> Option<&str>,
) -> Option<BTreeSet<String>> {
    let objects: Vec<T> = client
        .get_with_timeout(path, None, FETCH_TIMEOUT)
        .await
        .ok()?;

    Some(
        objects
            .iter()
            .filter_map(name)
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect(),
    )
}

fn service_name(service: &Service) -> Option<&str> {
    Some(service.name())
}

fn stack_name(service: &Service) -> Option<&str> {
    service.spec.label(NAMESPACE_LABEL)
}

fn node_name(node: &Node) -> Option<&str> {
    Some(node.hostname())
}

fn object_name(object: &Object) -> Option<&str> {
    Some(object.name())
}

/// Returns the name of a network if services can use it.
fn cluster_network_name(network: &Network) -> Option<&str> {
    let is_usable = network.scope == Scope::Swarm && !network.ingress;
    is_usable.then_some(network.name.as_str())
}

/// Returns the name of a certificate if an operator has added it.
fn added_certificate_name(certificate: &TlsCertificate) -> Option<&str> {
    let is_added = !https::is_ordered(certificate);
    is_added.then_some(certificate.name.as_str())
}

/// Returns the host of a certificate if the cluster orders it.
fn acme_host(certificate: &TlsCertificate) -> Option<&str> {
    https::is_ordered(certificate).then_some(certificate.name.as_str())
}

/// Hides all flags. They are only suggested after the user has typed a hyphen.
fn without_flags(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| {
        if arg.is_positional() {
            arg
        } else {
            arg.hide(true)
        }
    });
    command.mut_subcommands(without_flags)
}

/// Adds value completers to a command and its subcommands. `parent` is the name of the parent
/// command.
fn with_completers(command: clap::Command, parent: &str, host: Option<&str>) -> clap::Command {
    let name = command.get_name().to_owned();
    command
        .mut_args(|arg| with_completer(arg, &name, parent, host))
        .mut_subcommands(|subcommand| with_completers(subcommand, &name, host))
}

/// Makes an argument of `command` complete to files, object names or literals, depending on its
/// value name.
fn with_completer(arg: Arg, command: &str, parent: &str, host: Option<&str>) -> Arg {
    let value_name = arg
        .get_value_names()
        .and_then(|names| names.first())
        .map_or("", |name| name.as_str());
    if value_name.starts_with("FILE") {
        return arg.value_hint(ValueHint::AnyPath);
    }

    let names_new_object = command == "create" && arg.is_positional();
    if !names_new_object && let Some(kind) = NameKind::for_arg(&arg, parent) {
        let host = host.map(str::to_owned);
        return arg.add(ArgValueCompleter::new(move |typed: &OsStr| {
            kind.candidates(&typed.to_string_lossy(), host.as_deref())
        }));
    }

    // clap itself completes an argument that has a list of possible values.
    let literals: Vec<String> = value_name
        .split('|')
        .filter(|word| is_literal(word))
        .map(str::to_owned)
        .collect();
    if literals.is_empty() || !arg.get_possible_values().is_empty() {
        return arg;
    }

    arg.add(ArgValueCandidates::new(move || {
        literals.iter().map(CompletionCandidate::new).collect()
    }))
}

/// Returns true if part of a value name is a literal (`auto`) rather than a placeholder (`PATH`).
fn is_literal(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_host_flag_wins() {
        let host =
            |typed: &str| host_argument(&typed.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(
            host("peer -H unix:///a service ls").as_deref(),
            Some("unix:///a")
        );
        assert_eq!(
            host("peer -H unix:///a service ls --host unix:///b").as_deref(),
            Some("unix:///b")
        );
        assert_eq!(
            host("peer --host=unix:///c service rm ").as_deref(),
            Some("unix:///c")
        );
    }
}
