//! Replaces the [field paths](super) in errors and warnings with command-line flags.

use super::table::Flag;
use super::{label_key, last_field_name, look_up};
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

impl Flag {
    /// Returns what a message about `command` calls this argument.
    fn name_in(self, command: SpecCommand) -> String {
        match (self, command) {
            (Self::Single(name), _) | (Self::List(name), SpecCommand::Create) => name.to_owned(),
            (Self::List(name), SpecCommand::Update) => format!("{name}-add"),
            (Self::Image, SpecCommand::Create) => "the image".to_owned(),
            (Self::Image, SpecCommand::Update) => "--image".to_owned(),
        }
    }
}

/// Returns the name of the field's flag without leading dashes, for example "limit-memory". A field
/// without a flag returns its own name in lower case.
pub fn short_name(field: &str) -> String {
    match look_up(field, |row| row.flag) {
        Some((Flag::Single(name) | Flag::List(name), _)) => {
            name.trim_start_matches("--").to_owned()
        }
        Some((Flag::Image, _)) => "image".to_owned(),
        // `--force` is not in the table, because it exists only for updates and the agent never
        // rejects its value.
        None if field == "TaskTemplate.ForceUpdate" => "force".to_owned(),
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
    // `rest` is the part of `field` below the flag's own field, such as `[0].TargetPort`.
    let (flag, rest) = look_up(field, |row| row.flag)?;
    let flag = flag.name_in(command);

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error_paths::table::ROWS;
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

        for flag in ROWS.iter().filter_map(|row| row.flag) {
            // `create` takes the image and the command as positional arguments.
            if !matches!(flag, Flag::Image | Flag::Single("--args")) {
                let name = flag.name_in(SpecCommand::Create);
                assert!(has_flag("create", &name), "{name}");
            }

            // `update` cannot change the name or the mode.
            if !matches!(flag, Flag::Single("--name" | "--mode")) {
                let name = flag.name_in(SpecCommand::Update);
                assert!(has_flag("update", &name), "{name}");
            }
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
