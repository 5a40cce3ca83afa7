//! Docker flags and commands that `peer` does not support, each with a reason and an alternative.
//!
//! Without these tables, clap would suggest an unrelated flag with a similar name.

use super::error::CliError;
use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use std::ffi::OsString;

/// Flags that share one explanation.
struct UnsupportedFlags {
    /// The commands on which users are likely to try these flags.
    commands: &'static [&'static str],
    flags: &'static [&'static str],
    reason: &'static str,
    /// The hint. `FLAG` stands for the flag that the user typed.
    alternative: &'static str,
}

const CREATE_AND_UPDATE: &[&str] = &["service create", "service update"];

/// Flags of `service create` that `service update` replaces with an `-add` and an `-rm` flag.
const LIST_FLAGS: &[&str] = &[
    "--env",
    "-e",
    "--label",
    "-l",
    "--container-label",
    "--mount",
    "--publish",
    "-p",
    "--route",
    "--constraint",
    "--generic-resource",
    "--placement-pref",
    "--dns",
    "--dns-search",
    "--dns-option",
    "--sysctl",
    "--ulimit",
    "--secret",
    "--config",
    "--network",
    "--group",
];

const UNSUPPORTED: &[UnsupportedFlags] = &[
    UnsupportedFlags {
        commands: &["secret create"],
        flags: &["--driver", "-d"],
        reason: "secret drivers are not supported",
        alternative: "provide the secret's content directly: peer secret create NAME FILE (- for \
                      standard input)",
    },
    UnsupportedFlags {
        commands: &["network create"],
        flags: &["--ingress"],
        reason: "every cluster starts with an ingress network, whose subnet comes from the address \
                 pools",
        alternative: "to replace it, run docker network rm ingress, then docker network create -d \
                      overlay --ingress",
    },
    UnsupportedFlags {
        commands: &["network create"],
        flags: &["--scope", "--config-only", "--ipam-driver", "--ipam-opt"],
        reason: "this command creates cluster networks, which use the built-in address management",
        alternative: "remove the flag, or create a network of one node with: docker network create",
    },
    // The remaining flags are not available on these commands in Swarm either. Most of them belong
    // to `docker run`.
    UnsupportedFlags {
        commands: &["service update"],
        flags: &["--device"],
        reason: "service update changes the device list one entry at a time",
        alternative: "use --device-add and --device-rm",
    },
    UnsupportedFlags {
        commands: &["service update"],
        flags: LIST_FLAGS,
        reason: "service update changes this list one entry at a time",
        alternative: "use FLAG-add to add an entry and FLAG-rm to remove one",
    },
    UnsupportedFlags {
        commands: CREATE_AND_UPDATE,
        flags: &["--device-cgroup-rule"],
        reason: "services do not support device cgroup rules",
        alternative: "add the device instead: --device /dev/ttyUSB0 (--device-add in an update)",
    },
    UnsupportedFlags {
        commands: CREATE_AND_UPDATE,
        flags: &[
            "--ipc",
            "--pid",
            "--userns",
            "--uts",
            "--cgroupns",
            "--cgroup-parent",
        ],
        reason: "a service cannot share the node's namespaces or cgroups",
        alternative: "run the container outside the cluster, with docker run on each node",
    },
    UnsupportedFlags {
        commands: CREATE_AND_UPDATE,
        flags: &["--volume", "-v", "--tmpfs"],
        reason: "this flag only applies to docker run",
        alternative: "use --mount type=volume,source=data,target=/data, or type=bind, or \
                      type=tmpfs (--mount-add in an update)",
    },
    UnsupportedFlags {
        commands: CREATE_AND_UPDATE,
        flags: &["--restart"],
        reason: "this flag only applies to docker run",
        alternative: "use --restart-condition with none, on-failure or any (default)",
    },
    UnsupportedFlags {
        commands: CREATE_AND_UPDATE,
        flags: &["--memory", "-m", "--cpus"],
        reason: "this flag only applies to docker run",
        alternative: "use --limit-memory, --limit-cpu, --reserve-memory or --reserve-cpu",
    },
    UnsupportedFlags {
        commands: CREATE_AND_UPDATE,
        flags: &["--link", "--ip", "--mac-address", "--network-alias"],
        reason: "this flag only applies to docker run",
        alternative: "use --network, or --network name=NETWORK,alias=NAME to add an alias \
                      (--network-add in an update)",
    },
];

/// Commands that Docker users are likely to type, and their equivalents in `peer`.
const EQUIVALENT_COMMANDS: &[(&str, &str)] = &[
    (
        "swarm",
        "peer start (with --join to join a cluster), peer token or peer leave; Docker's swarm \
         commands also work: docker -H unix:///SOCKET swarm ...",
    ),
    ("join", "peer start --join HOST --token TOKEN"),
    ("init", "peer start"),
    ("backup", "peer volume backup or peer cluster backup"),
    (
        "restore",
        "peer volume restore or peer start --restore-repo",
    ),
    ("info", "peer status"),
    (
        "ps",
        "peer service ps NAME, or peer node ps for the tasks on this node",
    ),
    ("exec", "peer service exec SERVICE COMMAND"),
    ("services", "peer service ls"),
    ("nodes", "peer node ls"),
    ("delete", "rm"),
    ("stop", "peer service scale NAME=0"),
    ("restart", "peer service update --force NAME"),
    ("drain", "peer node update --availability drain NODE"),
];

/// Returns an error to print instead of clap's, if the unknown flag or command is in one of the
/// tables.
pub fn explain(error: &clap::Error, root: &Command, args: &[OsString]) -> Option<CliError> {
    if error.kind() == ErrorKind::InvalidSubcommand {
        return suggest_command(error);
    }

    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    let Some(ContextValue::String(input)) = error.get(ContextKind::InvalidArg) else {
        return None;
    };

    let command = subcommand_path(root, args);
    let entry = UNSUPPORTED
        .iter()
        .filter(|entry| entry.commands.contains(&command.as_str()))
        .find(|entry| entry.flags.contains(&input.as_str()))?;

    Some(
        CliError::usage(format!("{input}: {}", entry.reason))
            .hint(entry.alternative.replace("FLAG", input)),
    )
}

fn suggest_command(error: &clap::Error) -> Option<CliError> {
    let Some(ContextValue::String(input)) = error.get(ContextKind::InvalidSubcommand) else {
        return None;
    };
    let (_, equivalent) = EQUIVALENT_COMMANDS.iter().find(|(name, _)| name == input)?;
    Some(CliError::usage(format!("unknown command {input:?}")).hint(format!("use: {equivalent}")))
}

/// Returns the subcommand path in `args`, for example "service create".
pub fn subcommand_path(root: &Command, args: &[OsString]) -> String {
    // Only these flags can precede the command and take a value.
    const FLAGS_WITH_VALUES: [&str; 6] = [
        "-H",
        "--host",
        "--context",
        "--tlscacert",
        "--tlscert",
        "--tlskey",
    ];

    let mut command = root;
    let mut names = Vec::new();
    let mut next_is_value = false;
    for token in args.iter().skip(1).filter_map(|arg| arg.to_str()) {
        // Skip flag values, because a value can equal a command name.
        let is_value = next_is_value;
        next_is_value = FLAGS_WITH_VALUES.contains(&token);
        if is_value || token.starts_with('-') {
            continue;
        }

        let Some(subcommand) = command.find_subcommand(token) else {
            break;
        };
        names.push(subcommand.get_name());
        command = subcommand;
    }

    names.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ParseError;
    use crate::testing::NoLocalCommands;

    fn parse(line: &str) -> Result<(), ParseError> {
        crate::parse_or_explain::<NoLocalCommands>(line.split_whitespace().map(OsString::from))
            .map(|_| ())
    }

    fn parse_line(line: &str) -> Result<(), CliError> {
        parse(line).map_err(|error| match error {
            ParseError::Unsupported(explanation) => explanation,
            ParseError::Clap(clap) => panic!("{line}: {clap}"),
        })
    }

    /// Returns a command line that is valid except for `flag`.
    fn command_line(command: &str, flag: &str) -> String {
        let rest = if command.ends_with("create") {
            "name image"
        } else {
            "name"
        };
        format!("peer -H unix:///s {command} {flag} x {rest}")
    }

    #[test]
    fn unsupported_flag_is_rejected_with_reason_and_alternative() {
        for entry in UNSUPPORTED {
            for (command, flag) in entry
                .commands
                .iter()
                .flat_map(|c| entry.flags.iter().map(move |f| (c, f)))
            {
                for line in [
                    command_line(command, flag),
                    command_line(command, &format!("{flag}=1")),
                ] {
                    let error = parse_line(&line).unwrap_err();
                    assert_eq!(
                        error.message(),
                        format!("{flag}: {}", entry.reason),
                        "{line}"
                    );
                    let alternative = entry.alternative.replace("FLAG", flag);
                    assert_eq!(
                        (error.hint_text(), error.code()),
                        (Some(alternative.as_str()), 2),
                        "{line}"
                    );
                }
            }
        }
        // Arguments after the image belong to the container. Flags that are not in the table are
        // reported by clap.
        assert!(parse_line("peer service create x --link").is_ok());
        assert!(matches!(
            parse("peer service ls --link"),
            Err(ParseError::Clap(_))
        ));
    }

    #[test]
    fn docker_command_suggests_equivalent() {
        for (input, equivalent) in EQUIVALENT_COMMANDS {
            let parent = if *equivalent == "rm" { "service " } else { "" };
            let error = parse_line(&format!("peer {parent}{input}")).unwrap_err();
            assert_eq!(error.message(), format!("unknown command {input:?}"));
            assert_eq!(
                error.hint_text(),
                Some(format!("use: {equivalent}").as_str())
            );
        }
    }
}
