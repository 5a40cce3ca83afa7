//! The flags that every command has. Those in this file select the agent.

pub mod command_flags;

use crate::client::HostSpec;
use crate::remote::TlsFiles;
use clap::builder::ValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches};

pub const HOST_ARG: &str = "daemon-host";
pub const CONTEXT_ARG: &str = "context";
const CA_ARG: &str = "tlscacert";
const CERT_ARG: &str = "tlscert";
const KEY_ARG: &str = "tlskey";

/// Adds `-H/--host` and the other global flags to a command and all its subcommands.
///
/// Commands where the docker CLI uses `--host` for something else (`service create`) get only `-H`.
/// A global clap argument cannot make that exception.
pub fn with_global_flags(command: clap::Command) -> clap::Command {
    let is_root = command.get_name() == "peer";
    let host = host_arg(&command, is_root);

    // Only the top-level help shows these flags.
    let others = context_and_tls_args()
        .into_iter()
        .chain(command_flags::args())
        .map(|arg| arg.hide(!is_root));

    command
        .arg(host)
        .args(others)
        .mut_subcommands(with_global_flags)
}

/// Returns true if `id` belongs to a flag that [`with_global_flags`] adds.
fn is_global_flag(id: &str) -> bool {
    let mut others = context_and_tls_args()
        .into_iter()
        .chain(command_flags::args());
    id == HOST_ARG || others.any(|arg| arg.get_id().as_str() == id)
}

/// Returns the flag `-H/--host` for `command`. Only the root command reads `PEER_HOST`.
fn host_arg(command: &clap::Command, is_root: bool) -> Arg {
    let mut arg = Arg::new(HOST_ARG)
        .short('H')
        .value_name("AGENT")
        .value_parser(ValueParser::string())
        .help(
            "Agent to connect to: unix:///PATH, ssh://USER@HOST or tcp://HOST:PORT[,...] \
             [env: PEER_HOST]",
        )
        .help_heading("Global options")
        .display_order(1_000);

    let long_name_in_use = command
        .get_arguments()
        .any(|arg| arg.get_long() == Some("host"));
    if !long_name_in_use {
        arg = arg.long("host");
    }
    if is_root {
        arg = arg.env("PEER_HOST").hide_env(true);
    }

    arg
}

fn context_and_tls_args() -> [Arg; 5] {
    [
        global_flag(
            CONTEXT_ARG,
            "Docker context that names the agent [env: DOCKER_CONTEXT]",
        )
        .value_name("CONTEXT"),
        global_file_flag(
            CA_ARG,
            "CA certificate of the cluster, for -H tcp://HOST:PORT [env: PEER_CERT_PATH]",
        ),
        global_file_flag(
            CERT_ARG,
            "Client certificate from peer cert issue, for -H tcp://HOST:PORT",
        ),
        global_file_flag(KEY_ARG, "Client key, for -H tcp://HOST:PORT"),
        global_flag(
            "tlsverify",
            "Accepted for docker compatibility; TLS is always verified",
        )
        .action(ArgAction::SetTrue),
    ]
}

fn global_flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name)
        .long(name)
        .help(help)
        .help_heading("Global options")
        .display_order(1_001)
}

fn global_file_flag(name: &'static str, help: &'static str) -> Arg {
    global_flag(name, help)
        .value_name("FILE")
        .value_parser(ValueParser::path_buf())
}

/// Returns the host from the innermost command that specifies one.
pub fn host_spec(matches: &ArgMatches) -> Option<HostSpec> {
    if let Some((_, inner)) = matches.subcommand()
        && let Some(spec) = host_spec(inner)
    {
        return Some(spec);
    }

    let host = matches.try_get_one::<String>(HOST_ARG).ok().flatten()?;
    let from_env = matches.value_source(HOST_ARG) == Some(ValueSource::EnvVariable);

    // An empty variable counts as unset.
    if from_env && host.is_empty() {
        return None;
    }

    Some(HostSpec {
        host: host.clone(),
        source: if from_env { "PEER_HOST" } else { "--host" },
        tls: TlsFiles::default(),
    })
}

pub fn tls_files(matches: &ArgMatches) -> TlsFiles {
    TlsFiles {
        ca: innermost(matches, CA_ARG),
        cert: innermost(matches, CERT_ARG),
        key: innermost(matches, KEY_ARG),
    }
}

/// Returns the value of a flag from the innermost command that has one.
pub fn innermost<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> Option<T> {
    let inner = matches
        .subcommand()
        .and_then(|(_, inner)| innermost(inner, id));
    inner.or_else(|| matches.try_get_one::<T>(id).ok().flatten().cloned())
}
