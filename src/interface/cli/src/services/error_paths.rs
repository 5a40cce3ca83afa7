//! Mapping from spec field paths to command-line flags.
//!
//! The agent's errors and warnings name a field of Docker's JSON. This module replaces the field
//! with the flag that sets it. Other messages are unchanged.

use crate::client::ApiError;
use crate::error::CliError;
use peer_api_types::{ErrorCode, Warning, Warnings};

/// The command that wrote a spec. List fields have different flags in each command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecCommand {
    /// `peer service create`.
    Create,
    /// `peer service update`.
    Update,
}

/// Field paths and their flags. A trailing `+` means that `service update` appends `-add` to the
/// flag. The first match wins, so a path must come before its parent.
const FLAGS: [(&str, &str); 87] = [
    ("Name", "--name"),
    ("Labels.peer.devices", "--device+"),
    ("Labels.peer.privileged", "--privileged"),
    ("Labels.peer.shm-size", "--shm-size"),
    ("Labels.peer.gpus", "--gpus"),
    (
        "Labels.peer.stop-after-disconnect",
        "--stop-after-disconnect",
    ),
    ("Labels.peer.canary", "--canary"),
    ("Labels.peer.pre-start.timeout", "--pre-start-timeout"),
    ("Labels.peer.pre-start", "--pre-start"),
    ("Labels.peer.schedule.timezone", "--schedule-timezone"),
    ("Labels.peer.schedule.overlap", "--schedule-overlap"),
    ("Labels.peer.schedule.deadline", "--schedule-deadline"),
    ("Labels.peer.schedule.timeout", "--schedule-timeout"),
    ("Labels.peer.schedule.suspend", "--schedule-suspend"),
    ("Labels.peer.schedule", "--schedule"),
    ("Labels.peer.port", "--publish+"),
    ("Labels.peer.route", "--route+"),
    ("Labels", "--label+"),
    ("Mode.Replicated.Replicas", "--replicas"),
    ("Mode.ReplicatedJob.MaxConcurrent", "--max-concurrent"),
    ("Mode.ReplicatedJob.TotalCompletions", "--replicas"),
    ("Mode", "--mode"),
    ("TaskTemplate.ContainerSpec.Image", "the image"),
    ("TaskTemplate.ContainerSpec.Command", "--entrypoint"),
    ("TaskTemplate.ContainerSpec.Args", "--args"),
    ("TaskTemplate.ContainerSpec.Labels", "--container-label+"),
    ("TaskTemplate.ContainerSpec.Env", "--env+"),
    ("TaskTemplate.ContainerSpec.Hostname", "--hostname"),
    ("TaskTemplate.ContainerSpec.Dir", "--workdir"),
    ("TaskTemplate.ContainerSpec.User", "--user"),
    ("TaskTemplate.ContainerSpec.Init", "--init"),
    ("TaskTemplate.ContainerSpec.TTY", "--tty"),
    ("TaskTemplate.ContainerSpec.ReadOnly", "--read-only"),
    ("TaskTemplate.ContainerSpec.Groups", "--group+"),
    ("TaskTemplate.ContainerSpec.StopSignal", "--stop-signal"),
    (
        "TaskTemplate.ContainerSpec.StopGracePeriod",
        "--stop-grace-period",
    ),
    ("TaskTemplate.ContainerSpec.Mounts", "--mount+"),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.Interval",
        "--health-interval",
    ),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.Timeout",
        "--health-timeout",
    ),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.Retries",
        "--health-retries",
    ),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.StartPeriod",
        "--health-start-period",
    ),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.StartInterval",
        "--health-start-interval",
    ),
    ("TaskTemplate.ContainerSpec.Healthcheck", "--health-cmd"),
    ("TaskTemplate.ContainerSpec.Hosts", "--host+"),
    (
        "TaskTemplate.ContainerSpec.DNSConfig.Search",
        "--dns-search+",
    ),
    (
        "TaskTemplate.ContainerSpec.DNSConfig.Options",
        "--dns-option+",
    ),
    ("TaskTemplate.ContainerSpec.DNSConfig", "--dns+"),
    ("TaskTemplate.ContainerSpec.Secrets", "--secret+"),
    ("TaskTemplate.ContainerSpec.Configs", "--config+"),
    ("TaskTemplate.ContainerSpec.Sysctls", "--sysctl+"),
    ("TaskTemplate.ContainerSpec.Ulimits", "--ulimit+"),
    ("TaskTemplate.ContainerSpec.CapabilityAdd", "--cap-add"),
    ("TaskTemplate.ContainerSpec.CapabilityDrop", "--cap-drop"),
    ("TaskTemplate.ContainerSpec.Privileges", "--security-opt"),
    ("TaskTemplate.ContainerSpec.OomScoreAdj", "--oom-score-adj"),
    ("TaskTemplate.Resources.Limits.NanoCPUs", "--limit-cpu"),
    (
        "TaskTemplate.Resources.Limits.MemoryBytes",
        "--limit-memory",
    ),
    ("TaskTemplate.Resources.Limits.Pids", "--limit-pids"),
    (
        "TaskTemplate.Resources.Reservations.NanoCPUs",
        "--reserve-cpu",
    ),
    (
        "TaskTemplate.Resources.Reservations.MemoryBytes",
        "--reserve-memory",
    ),
    (
        "TaskTemplate.Resources.Reservations.GenericResources",
        "--generic-resource+",
    ),
    (
        "TaskTemplate.RestartPolicy.Condition",
        "--restart-condition",
    ),
    ("TaskTemplate.RestartPolicy.Delay", "--restart-delay"),
    (
        "TaskTemplate.RestartPolicy.MaxAttempts",
        "--restart-max-attempts",
    ),
    ("TaskTemplate.RestartPolicy.Window", "--restart-window"),
    ("TaskTemplate.Placement.Constraints", "--constraint+"),
    ("TaskTemplate.Placement.Preferences", "--placement-pref+"),
    (
        "TaskTemplate.Placement.MaxReplicas",
        "--replicas-max-per-node",
    ),
    ("TaskTemplate.LogDriver.Options", "--log-opt"),
    ("TaskTemplate.LogDriver", "--log-driver"),
    ("TaskTemplate.Networks", "--network+"),
    ("Networks", "--network+"),
    ("UpdateConfig.Parallelism", "--update-parallelism"),
    ("UpdateConfig.Delay", "--update-delay"),
    ("UpdateConfig.FailureAction", "--update-failure-action"),
    ("UpdateConfig.Monitor", "--update-monitor"),
    ("UpdateConfig.MaxFailureRatio", "--update-max-failure-ratio"),
    ("UpdateConfig.Order", "--update-order"),
    ("RollbackConfig.Parallelism", "--rollback-parallelism"),
    ("RollbackConfig.Delay", "--rollback-delay"),
    ("RollbackConfig.FailureAction", "--rollback-failure-action"),
    ("RollbackConfig.Monitor", "--rollback-monitor"),
    (
        "RollbackConfig.MaxFailureRatio",
        "--rollback-max-failure-ratio",
    ),
    ("RollbackConfig.Order", "--rollback-order"),
    ("EndpointSpec.Ports", "--publish+"),
    ("EndpointSpec.Mode", "--endpoint-mode"),
    ("TaskTemplate.ContainerSpec.HealthCheck", "--health-cmd"),
];

/// Returns the flag for `field`, and the part of the path below the flag's own field.
fn flag_for_field(field: &str) -> Option<(&'static str, &str)> {
    lookup_field(&FLAGS, field)
}

/// Finds the first path in `table` that is `field` or one of its ancestors. Returns the table's
/// value and the remainder of `field`.
pub fn lookup_field<'f>(
    table: &[(&str, &'static str)],
    field: &'f str,
) -> Option<(&'static str, &'f str)> {
    table.iter().find_map(|(path, entry)| {
        let rest = field.strip_prefix(path)?;

        // The path must end at a whole name: `Mode` is no ancestor of `Model`.
        let is_match = rest.is_empty() || rest.starts_with(['.', '[']);
        is_match.then_some((*entry, rest))
    })
}

/// Returns the last field name in a path: `TargetPort` for `[0].TargetPort`. The index is dropped,
/// because the error text identifies the entry.
pub fn last_field_name(rest: &str) -> Option<&str> {
    rest.rsplit(['.', ']'])
        .find(|part| !part.is_empty() && !part.starts_with('['))
}

/// Returns the key of the label at `field`, if `rest` has a part of it. A key is not a path,
/// although it contains dots.
pub fn label_key<'f>(field: &'f str, rest: &str) -> Option<&'f str> {
    let (_, key) = field.split_once("Labels.")?;
    (!rest.is_empty()).then_some(key)
}

/// Returns the name of the field's flag without leading dashes, for example "limit-memory". A field
/// without a flag returns its own name in lower case.
pub fn short_name(field: &str) -> String {
    match flag_for_field(field) {
        // `--force` is not in the table, because it exists only for updates and the agent never
        // rejects its value.
        None if field == "TaskTemplate.ForceUpdate" => "force".to_owned(),
        Some(("the image", _)) => "image".to_owned(),
        Some((flag, _)) => flag
            .trim_start_matches("--")
            .trim_end_matches('+')
            .to_owned(),
        None => field
            .split('[')
            .next()
            .and_then(|path| path.rsplit('.').next())
            .unwrap_or_default()
            .to_lowercase(),
    }
}

/// Returns `<flag>: <reason>` for a message about `field`, or `None` if the field has no flag.
fn message_with_flag((field, reason): (&str, &str), command: SpecCommand) -> Option<String> {
    let (flag, rest) = flag_for_field(field)?;
    let is_update = command == SpecCommand::Update;
    let flag = match flag.strip_suffix('+') {
        Some(flag) if is_update => format!("{flag}-add"),
        Some(flag) => flag.to_owned(),
        None if is_update && flag == "the image" => "--image".to_owned(),
        None => flag.to_owned(),
    };

    // `--route` names a route after its host and path, and hides the label.
    let part = field
        .strip_prefix("Labels.peer.route.")
        .or_else(|| label_key(field, rest))
        .or_else(|| last_field_name(rest));

    Some(match part {
        Some(part) => format!("{flag}: {part}: {reason}"),
        None => format!("{flag}: {reason}"),
    })
}

/// Converts an API error to an error that names the flag.
///
/// An invalid value is a usage error. A conflict with the cluster's current state, such as a port
/// that is in use, is an ordinary failure.
pub fn translate_error(error: ApiError, command: SpecCommand) -> CliError {
    // As in Swarm, a malformed constraint has status 500.
    let ApiError::Rejected {
        status: status @ (400 | 409 | 500 | 501),
        body,
    } = &error
    else {
        return error.into();
    };

    let translated = body
        .field_and_reason()
        .and_then(|parts| message_with_flag(parts, command));
    let Some(message) = translated else {
        return error.into();
    };

    let is_unsupported = *status == 501;
    let is_conflict =
        *status == 409 || body.is(ErrorCode::PortInUse) || body.is(ErrorCode::ReferenceNotFound);
    if is_unsupported || is_conflict {
        CliError::new(message)
    } else {
        CliError::usage(message)
    }
}

/// Replaces field paths with flags in the warnings of a response.
pub fn translate_warnings(warnings: &Warnings, command: SpecCommand) -> Warnings {
    let translated = warnings
        .to_vec()
        .into_iter()
        .map(|warning| translate_warning(warning, command));
    Warnings::new(translated.collect())
}

fn translate_warning(warning: Warning, command: SpecCommand) -> Warning {
    let translated = warning
        .field_and_reason()
        .and_then(|parts| message_with_flag(parts, command));
    match translated {
        Some(message) => Warning::new(warning.code, message),
        None => warning,
    }
}

/// Returns all field paths in the table. A test checks that the Compose key table covers them.
#[cfg(test)]
pub fn fields_with_flags() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().map(|(path, _)| *path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::ServiceCommand;
    use clap::{CommandFactory, Parser};
    use peer_api_types::{ErrorBody, WarningCode};

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(subcommand)]
        _command: ServiceCommand,
    }

    #[test]
    fn every_table_entry_is_an_existing_flag() {
        let command = TestCli::command();
        let has_flag = |subcommand: &str, flag: &str| {
            let flag = flag.trim_start_matches('-');
            command
                .find_subcommand(subcommand)
                .unwrap()
                .get_arguments()
                .any(|arg| arg.get_long() == Some(flag))
        };
        for (path, flag) in FLAGS.iter().filter(|(_, flag)| flag.starts_with("--")) {
            let create_flag = flag.trim_end_matches('+');
            // `create` takes the command as positional arguments. `update` cannot change the name
            // or the mode.
            assert!(
                *flag == "--args" || has_flag("create", create_flag),
                "{path}: {create_flag}"
            );
            let update_flag = if flag.ends_with('+') {
                format!("{create_flag}-add")
            } else {
                create_flag.to_owned()
            };
            let create_only = ["--name", "--mode"].contains(flag);
            assert!(
                create_only || has_flag("update", &update_flag),
                "{path}: {update_flag}"
            );
        }
        for (n, (path, _)) in FLAGS.iter().enumerate() {
            let shadowing = FLAGS[..n].iter().find(|(before, _)| {
                path.strip_prefix(before)
                    .is_some_and(|r| r.starts_with('.'))
            });
            assert_eq!(shadowing, None, "{path} is shadowed by an earlier entry");
        }
    }

    #[test]
    fn field_paths_are_replaced_with_flags() {
        for (message, create, update) in [
            (
                "TaskTemplate.Placement.Constraints[0]: unknown",
                "--constraint: unknown",
                "--constraint-add: unknown",
            ),
            (
                "TaskTemplate.ContainerSpec.Image: \"A\" is none",
                "the image: \"A\" is none",
                "--image: \"A\" is none",
            ),
            (
                "EndpointSpec.Ports[0].TargetPort: expected 1",
                "--publish: TargetPort: expected 1",
                "--publish-add: TargetPort: expected 1",
            ),
            (
                "Name: \"a b\" is not a valid name: expected letters",
                "--name: \"a b\" is not a valid name: expected letters",
                "--name: \"a b\" is not a valid name: expected letters",
            ),
        ] {
            let parts = message.split_once(": ").unwrap();
            assert_eq!(
                message_with_flag(parts, SpecCommand::Create).as_deref(),
                Some(create)
            );
            assert_eq!(
                message_with_flag(parts, SpecCommand::Update).as_deref(),
                Some(update)
            );
        }
        for field in ["NameOrSo", "TaskTemplate.PluginSpec"] {
            assert_eq!(
                message_with_flag((field, "x"), SpecCommand::Create),
                None,
                "{field}"
            );
        }
        let warnings = Warnings::new(vec![
            Warning::for_field(
                WarningCode::NoEffect,
                "TaskTemplate.Placement.MaxReplicas",
                "no effect",
            ),
            Warning::new(WarningCode::General, "Name: x"),
        ]);
        let translated = translate_warnings(&warnings, SpecCommand::Create);
        assert_eq!(
            translated.messages.unwrap(),
            ["--replicas-max-per-node: no effect", "Name: x"]
        );
    }

    #[test]
    fn invalid_value_is_usage_error_but_conflict_is_not() {
        let translate = |status: u16, code: ErrorCode, field: &str| {
            translate_error(
                ApiError::rejected(status, ErrorBody::for_field(code, field, "x")),
                SpecCommand::Create,
            )
        };
        assert_eq!(
            translate(
                400,
                ErrorCode::InvalidArgument,
                "EndpointSpec.Ports[0].Protocol"
            )
            .code(),
            2
        );
        assert_eq!(
            translate(400, ErrorCode::PortInUse, "EndpointSpec.Ports").code(),
            1
        );
        assert_eq!(
            translate(
                400,
                ErrorCode::ReferenceNotFound,
                "TaskTemplate.ContainerSpec.Secrets"
            )
            .code(),
            1
        );
        assert_eq!(
            translate(400, ErrorCode::InvalidArgument, "SomethingElse").code(),
            1
        );
        assert_eq!(
            translate(503, ErrorCode::Unavailable, "Name").message(),
            "Name: x"
        );
    }

    #[test]
    fn error_about_label_names_flag_and_whole_key() {
        for (status, field, expected) in [
            (400, "Labels.peer.port.80", "--publish: peer.port.80: x"),
            (400, "Labels.peer.stateless", "--label: peer.stateless: x"),
            (400, "Labels.peer.gpus", "--gpus: x"),
            (409, "Labels.peer.route.a.test", "--route: a.test: x"),
        ] {
            let body = ErrorBody::for_field(ErrorCode::from_status(status), field, "x");
            let error = translate_error(ApiError::rejected(status, body), SpecCommand::Create);
            assert_eq!(error.message(), expected);
        }
    }
}
