//! Replaces the [field paths](super) in errors and warnings with Compose keys.

use super::table::ComposeKey;
use super::{label_key, last_field_name, look_up};
use crate::error::CliError;
use peer_api_types::{PlanError, PlanWarning};
use peer_model::spec::SpecError;

const INVALID_TEMPLATE: &str =
    r#"a value is not a valid template: write {{"{{"}} for a literal {{"#;

/// Returns `<key path>: <reason>` for a message about `field`, or `None` if the field has no key.
fn message_with_key((field, reason): (&str, &str), service: &str) -> Option<String> {
    // `rest` is the part of `field` below the key's own field, such as `[0].TargetPort`.
    let (key, rest) = look_up(field, |row| row.key)?;
    let (index, subpath) = match rest.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((index, subpath)) => (Some(index), subpath),
        None => (None, rest),
    };

    let key_path = match (key, index) {
        (ComposeKey::Service, _) => format!("services.{service}"),
        (ComposeKey::Indexed(key), Some(index)) => format!("services.{service}.{key}[{index}]"),
        (ComposeKey::Indexed(key) | ComposeKey::Plain(key), _) => {
            format!("services.{service}.{key}")
        }
    };

    // The error of a template quotes a part of the value, which may be a password.
    if key == ComposeKey::Plain("environment") && reason.contains('"') {
        return Some(format!("{key_path}: {INVALID_TEMPLATE}"));
    }

    if let Some(label) = label_key(field, rest) {
        return Some(format!("{key_path}: {label}: {reason}"));
    }

    Some(match last_field_name(subpath) {
        Some(part) => format!("{key_path}: {}: {reason}", long_syntax_key(part, subpath)),
        None => format!("{key_path}: {reason}"),
    })
}

/// Returns the Compose long-syntax key for a field of a port, mount, secret or config.
fn long_syntax_key(part: &str, subpath: &str) -> String {
    match part {
        "TargetPort" => "target".to_owned(),
        "PublishedPort" => "published".to_owned(),
        "PublishMode" => "mode".to_owned(),
        "Name" if subpath.contains(".File.") => "target".to_owned(),
        _ => part.to_ascii_lowercase(),
    }
}

/// Converts an error of the spec parser, using Compose keys where possible.
pub fn spec_error(error: &SpecError, service: &str) -> CliError {
    let message = message_with_key((error.field.as_str(), error.reason.as_str()), service);
    CliError::new(message.unwrap_or_else(|| format!("services.{service}: {error}")))
}

/// Converts a reason to refuse a release, using Compose keys where possible.
pub fn plan_error(PlanError { part, error, hint }: &PlanError) -> CliError {
    // `part` is a path in the Compose files, such as `services.web`, or empty for the whole stack.
    let translated = match (part.strip_prefix("services."), error.field_and_reason()) {
        (Some(service), Some(parts)) => message_with_key(parts, service),
        (None, Some(("Driver", reason))) => Some(format!("{part}.driver: {reason}")),
        _ => None,
    };

    let error = CliError::new(match translated {
        Some(message) => message,
        None if part.is_empty() => error.plain_message().to_owned(),
        None => format!("{part}: {}", error.plain_message()),
    });
    if hint.is_empty() {
        return error;
    }
    error.hint(hint)
}

/// Returns the text of a warning about a release, with Compose keys where possible.
pub fn plan_warning(PlanWarning { part, warning }: &PlanWarning) -> String {
    let service = part.strip_prefix("services.");
    let translated = warning
        .field_and_reason()
        .and_then(|parts| message_with_key(parts, service?));
    translated.unwrap_or_else(|| warning.message.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error_paths::table::ROWS;
    use peer_api_types::{ErrorBody, ErrorCode, Warning, WarningCode};
    use peer_compose::{LoadOptions, Variables, load};
    use serde_json::{Value, json};

    fn translate_message(message: &str, service: &str) -> Option<String> {
        message_with_key(message.split_once(": ")?, service)
    }

    #[test]
    fn every_table_entry_is_a_valid_key() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c.yml");
        for row in ROWS {
            let Some(ComposeKey::Plain(key) | ComposeKey::Indexed(key)) = row.key else {
                continue;
            };

            let inner = key
                .rsplit('.')
                .fold(Value::Null, |inner, part| json!({ part: inner }));
            let mut service = json!({ "image": "x" });
            service
                .as_object_mut()
                .unwrap()
                .extend(inner.as_object().cloned().unwrap_or_default());
            if key == "image" {
                service["image"] = json!("x");
            }
            // JSON is valid YAML.
            std::fs::write(&file, json!({ "services": { "web": service } }).to_string()).unwrap();
            let files = [file.clone()];
            let options = LoadOptions {
                files: &files,
                stack: "st",
                profiles: &[],
                environment: Variables::new(),
                env_files: &[],
            };
            load(&options).unwrap_or_else(|error| panic!("{key}: {error}"));
        }
    }

    #[test]
    fn api_paths_are_translated_to_compose_keys() {
        for (message, translated) in [
            (
                "TaskTemplate.Placement.Constraints[0]: unknown",
                "services.web.deploy.placement.constraints[0]: unknown",
            ),
            (
                "TaskTemplate.ContainerSpec.Image: \"A\" is none",
                "services.web.image: \"A\" is none",
            ),
            (
                "EndpointSpec.Ports[1].TargetPort: want 1",
                "services.web.ports: target: want 1",
            ),
            (
                "EndpointSpec.Ports: port '80' is taken",
                "services.web.ports: port '80' is taken",
            ),
            (
                "TaskTemplate.ContainerSpec.Secrets[1].File.Name: no",
                "services.web.secrets: target: no",
            ),
            (
                "TaskTemplate.ContainerSpec.Mounts[0].Source: no",
                "services.web.volumes: source: no",
            ),
            (
                "Labels.peer.port.6000: no",
                "services.web.deploy.labels: peer.port.6000: no",
            ),
            (
                "Name: \"st_a b\" is no name",
                "services.web: \"st_a b\" is no name",
            ),
        ] {
            assert_eq!(
                translate_message(message, "web").as_deref(),
                Some(translated)
            );
        }
        for message in [
            "NameOrSo: x",
            "a majority is away",
            "TaskTemplate.PluginSpec: not supported",
        ] {
            assert_eq!(translate_message(message, "web"), None, "{message}");
        }
    }

    #[test]
    fn plan_errors_name_their_part() {
        for (part, field, expected) in [
            ("services.web", "Mode", "services.web.deploy.mode: no"),
            ("services.web", "Other", "services.web: Other: no"),
            ("networks.front", "Driver", "networks.front.driver: no"),
            ("secrets.s", "Data", "secrets.s: Data: no"),
            ("", "Cause", "Cause: no"),
        ] {
            let error = PlanError {
                part: part.to_owned(),
                error: ErrorBody::for_field(ErrorCode::InvalidArgument, field, "no"),
                hint: String::new(),
            };

            assert_eq!(plan_error(&error).message(), expected);
        }
    }

    #[test]
    fn service_warnings_name_compose_keys() {
        let field = "TaskTemplate.Placement.MaxReplicas";
        let warning = PlanWarning {
            part: "services.web".to_owned(),
            warning: Warning::for_field(WarningCode::NoEffect, field, "has no effect"),
        };

        assert_eq!(
            plan_warning(&warning),
            "services.web.deploy.placement.max_replicas_per_node: has no effect"
        );
    }
}
