//! Docker flags and commands that `peer` does not support, each with a reason and an alternative.
//!
//! Without these tables, clap would suggest an unrelated flag with a similar name. A test checks
//! that every flag that the Docker compatibility documentation lists as refused is rejected by
//! name. `--isolation` is a regular flag instead, because its value `default` is accepted.

use super::error::CliError;
use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use std::ffi::OsString;

struct Refused {
    /// The commands on which users are likely to try these flags.
    commands: &'static [&'static str],
    flags: &'static [&'static str],
    why: &'static str,
    instead: &'static str,
}

const BOTH: &[&str] = &["service create", "service update"];

/// Flags of `service create` that `service update` replaces with an `-add` and an `-rm` flag.
const EDITED: &[&str] = &[
    "--env",
    "-e",
    "--label",
    "-l",
    "--container-label",
    "--mount",
    "--publish",
    "-p",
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

const REFUSED: &[Refused] = &[
    Refused {
        commands: &["node update"],
        flags: &["--role"],
        why: "there are no roles: every node accepts all commands and can become the leader",
        instead: "to find the current leader, see the MANAGER STATUS column of: peer node ls",
    },
    Refused {
        commands: BOTH,
        flags: &["--credential-spec"],
        why: "this flag only applies to Windows containers",
        instead: "remove the flag",
    },
    Refused {
        commands: &["secret create"],
        flags: &["--driver", "-d"],
        why: "secret drivers are not supported",
        instead: "provide the secret's content directly: peer secret create NAME FILE (- for standard input)",
    },
    // The remaining flags are not available on these commands in Swarm either. Most of them belong
    // to `docker run`.
    Refused {
        commands: &["service update"],
        flags: &["--device"],
        why: "service update changes the device list one entry at a time",
        instead: "use --device-add and --device-rm",
    },
    Refused {
        commands: &["service update"],
        flags: EDITED,
        why: "service update changes this list one entry at a time",
        instead: "use FLAG-add to add an entry and FLAG-rm to remove one",
    },
    Refused {
        commands: BOTH,
        flags: &["--device-cgroup-rule"],
        why: "services do not support device cgroup rules",
        instead: "add the device instead: --device /dev/ttyUSB0 (--device-add in an update)",
    },
    Refused {
        commands: BOTH,
        flags: &["--ipc", "--pid", "--userns", "--uts", "--cgroupns", "--cgroup-parent"],
        why: "a service can't share the node's namespaces or cgroups",
        instead: "run the container outside the cluster, with docker run on each node",
    },
    Refused {
        commands: BOTH,
        flags: &["--security-opt"],
        why: "services always use the engine's default security profile",
        instead: "set the profile in daemon.json on the nodes, and select those nodes with --constraint",
    },
    Refused {
        commands: BOTH,
        flags: &["--volume", "-v", "--tmpfs"],
        why: "this flag only applies to docker run",
        instead: "use --mount type=volume,source=data,target=/data, or type=bind, or type=tmpfs (--mount-add in an update)",
    },
    Refused {
        commands: BOTH,
        flags: &["--restart"],
        why: "this flag only applies to docker run",
        instead: "use --restart-condition with none, on-failure or any (default)",
    },
    Refused {
        commands: BOTH,
        flags: &["--memory", "-m", "--cpus"],
        why: "this flag only applies to docker run",
        instead: "use --limit-memory, --limit-cpu, --reserve-memory or --reserve-cpu",
    },
    Refused {
        commands: BOTH,
        flags: &["--link", "--ip", "--mac-address", "--network-alias"],
        why: "this flag only applies to docker run",
        instead: "use --network, or --network name=NETWORK,alias=NAME to add an alias (--network-add in an update)",
    },
];

/// Commands that Docker users are likely to type, and their equivalents in `peer`.
const ELSEWHERE: &[(&str, &str)] = &[
    (
        "swarm",
        "peer start (with --join to join a cluster), peer token or peer leave; Docker's swarm commands also work: docker -H unix:///SOCKET swarm ...",
    ),
    ("join", "peer start --join HOST --token TOKEN"),
    ("init", "peer start"),
    ("info", "peer status"),
    ("ps", "peer service ps NAME, or peer node ps for the tasks on this node"),
    ("services", "peer service ls"),
    ("nodes", "peer node ls"),
    ("delete", "rm"),
];

fn elsewhere(error: &clap::Error) -> Option<CliError> {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else { return None };
    let (_, meant) = ELSEWHERE.iter().find(|(name, _)| name == typed)?;
    Some(CliError::misuse(format!("unknown command {typed:?}")).hint(format!("use: {meant}")))
}

/// Returns an error to print instead of clap's, if the unknown flag or command is in one of the
/// tables.
pub fn by_name(error: &clap::Error, root: &Command, args: &[OsString]) -> Option<CliError> {
    if error.kind() == ErrorKind::InvalidSubcommand {
        return elsewhere(error);
    }
    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidArg) else { return None };
    let command = command_of(root, args);
    let of_it = |refused: &&Refused| refused.commands.contains(&command.as_str());
    let refused = REFUSED.iter().filter(of_it).find(|refused| refused.flags.contains(&typed.as_str()))?;
    Some(CliError::misuse(format!("{typed}: {}", refused.why)).hint(refused.instead.replace("FLAG", typed)))
}

/// Returns the subcommand path in `args`, for example "service create".
fn command_of(root: &Command, args: &[OsString]) -> String {
    let (mut command, mut names) = (root, Vec::new());
    // Skip flag values, because a value can equal a command name. Only these flags can precede the
    // command and take a value.
    const TAKE_VALUES: [&str; 5] = ["-H", "--host", "--tlscacert", "--tlscert", "--tlskey"];
    let mut is_value = false;
    for word in args.iter().skip(1).filter_map(|arg| arg.to_str()) {
        if std::mem::replace(&mut is_value, TAKE_VALUES.contains(&word)) || word.starts_with('-') {
            continue;
        }
        let Some(inner) = command.find_subcommand(word) else { break };
        names.push(inner.get_name());
        command = inner;
    }
    names.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(line: &str) -> Result<(), CliError> {
        crate::parsed_or_refused::<crate::testing::NoLocalCommands>(line.split_whitespace().map(OsString::from))
            .map(|_| ())
            .map_err(|error| match error {
                Ok(refused) => refused,
                Err(clap) => panic!("{line}: {clap}"),
            })
    }

    /// Returns a command line that is valid except for `flag`.
    fn line(command: &str, flag: &str) -> String {
        let rest = if command.ends_with("create") { "name image" } else { "name" };
        format!("peer -H unix:///s {command} {flag} x {rest}")
    }

    #[test]
    fn every_flag_of_the_table_is_refused_with_the_reason_and_what_to_do() {
        for refused in REFUSED {
            for (command, flag) in refused.commands.iter().flat_map(|c| refused.flags.iter().map(move |f| (c, f))) {
                for line in [line(command, flag), line(command, &format!("{flag}=1"))] {
                    let error = said(&line).unwrap_err();
                    assert_eq!(error.message(), format!("{flag}: {}", refused.why), "{line}");
                    let instead = refused.instead.replace("FLAG", flag);
                    assert_eq!((error.hint_text(), error.code()), (Some(instead.as_str()), 2), "{line}");
                }
            }
        }
        // Arguments after the image belong to the container. Flags that are not in the table are
        // reported by clap.
        assert!(said("peer service create x --link").is_ok());
        let unknown = crate::parsed_or_refused::<crate::testing::NoLocalCommands>(
            ["peer", "service", "ls", "--link"].map(OsString::from),
        );
        assert!(matches!(unknown, Err(Err(_))));
    }

    #[test]
    fn what_docker_calls_otherwise_is_named_as_it_is_called_here() {
        for (typed, meant) in ELSEWHERE {
            let above = if *meant == "rm" { "service " } else { "" };
            let error = said(&format!("peer {above}{typed}")).unwrap_err();
            assert_eq!(error.message(), format!("unknown command {typed:?}"));
            assert_eq!(error.hint_text(), Some(format!("use: {meant}").as_str()));
        }
    }

    /// Skips the `docker swarm` sections, because `peer` has no such commands.
    #[test]
    fn what_compat_md_says_is_refused_is_refused_by_name_here_too() {
        let page = include_str!("../../../docs/compat.md");
        let mut seen = 0;
        for section in page.split("\n### docker ").skip(1) {
            let (command, text) = section.split_once('\n').unwrap();
            if command.starts_with("swarm ") {
                continue;
            }
            let text = text.split("\n## ").next().unwrap();
            for row in text.lines().filter(|row| row.starts_with("- refused")) {
                for flag in row.split('`').skip(1).step_by(2).filter(|word| word.starts_with("--")) {
                    seen += 1;
                    let typed = line(command, flag);
                    let parsed = crate::parsed_or_refused::<crate::testing::NoLocalCommands>(
                        typed.split_whitespace().map(OsString::from),
                    );
                    let told = match parsed {
                        Ok(_) => panic!("{typed}: was accepted"),
                        Err(Ok(refused)) => refused.message().to_owned(),
                        Err(Err(clap)) => clap.to_string(),
                    };
                    assert!(told.contains(flag) && !told.contains("unexpected argument"), "{typed}: {told}");
                    assert!(!told.contains("similar argument"), "{typed}: {told}");
                }
            }
        }
        assert!(seen >= 6, "found only {seen} flags in the document");
    }
}
