//! Replaces the field paths in errors and warnings with Compose keys.

use super::table::ComposeKey;
use super::{label_key, last_field_name, look_up};
use crate::client::ApiError;
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{NetworkCreateResponse, Warnings};
use peer_model::spec::SpecError;

const INVALID_TEMPLATE: &str =
    r#"a value is not a valid template: write {{"{{"}} for a literal {{"#;

/// Returns `<key path>: <reason>` for a message about `field`, or `None` if the field has no key.
fn message_with_key((field, reason): (&str, &str), service: &str) -> Option<String> {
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

/// Converts an API error about a service, using Compose keys where possible.
pub fn service_error(error: ApiError, service: &str) -> CliError {
    let ApiError::Rejected {
        status: 400 | 409 | 500 | 501,
        body,
    } = &error
    else {
        return error.into();
    };

    match body
        .field_and_reason()
        .and_then(|parts| message_with_key(parts, service))
    {
        Some(message) => CliError::new(message),
        None => error.into(),
    }
}

/// Converts an error of the spec parser, using Compose keys where possible.
pub fn spec_error(error: &SpecError, service: &str) -> CliError {
    let message = message_with_key((error.field.as_str(), error.reason.as_str()), service);
    CliError::new(message.unwrap_or_else(|| format!("services.{service}: {error}")))
}

/// Converts an API error about a network, secret or config. `key_path` is its key, such as
/// `networks.front`.
pub fn resource_error(error: ApiError, key_path: &str) -> CliError {
    let ApiError::Rejected {
        status: 400 | 501,
        body,
    } = &error
    else {
        return error.into();
    };

    match body.field_and_reason() {
        Some(("Driver", reason)) => CliError::new(format!("{key_path}.driver: {reason}")),
        _ => CliError::new(format!("{key_path}: {}", body.message)),
    }
}

/// Prints the warnings about a service with Compose keys.
pub fn print_warnings(warnings: &Warnings, service: &str, console: &mut Console) {
    for warning in warnings.to_vec() {
        let translated = warning
            .field_and_reason()
            .and_then(|parts| message_with_key(parts, service));
        console.warn(&translated.unwrap_or(warning.message));
    }
}

/// Prints the warnings about a new network. A warning that the agent repeats for every network is
/// printed once.
pub fn print_network_warnings(response: &NetworkCreateResponse, console: &mut Console) {
    for warning in &response.peer_warnings {
        console.warn_once(&warning.message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error_paths::table::ROWS;
    use crate::testing::console;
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
        let rejection = |status: u16, message: &str| {
            let code = ErrorCode::from_status(status);
            let body = match message.split_once(": ") {
                Some((field, reason)) => ErrorBody::for_field(code, field, reason),
                None => ErrorBody::new(code, message),
            };
            ApiError::rejected(status, body)
        };
        assert_eq!(
            service_error(rejection(400, "Mode: no"), "web").message(),
            "services.web.deploy.mode: no"
        );
        assert_eq!(
            service_error(rejection(503, "Mode: no"), "web").message(),
            "Mode: no"
        );
        let driver = rejection(501, "Driver: \"x\" networks are not supported");
        assert_eq!(
            resource_error(driver, "networks.front").message(),
            "networks.front.driver: \"x\" networks are not supported"
        );
        assert_eq!(
            resource_error(rejection(400, "too large"), "secrets.s").message(),
            "secrets.s: too large"
        );
    }

    #[test]
    fn warning_about_every_network_is_printed_once() {
        let (mut console, _, err) = console(false);
        let response = NetworkCreateResponse {
            peer_warnings: vec![Warning::new(
                WarningCode::NetworksAreLocal,
                "unavailable on node1",
            )],
            ..NetworkCreateResponse::default()
        };
        print_network_warnings(&response, &mut console);
        print_network_warnings(&response, &mut console);
        assert_eq!(err.text(), "warning: unavailable on node1\n");
    }

    #[test]
    fn service_warnings_name_compose_keys() {
        let (mut console, _, err) = console(false);
        let ignored = Warning::for_field(
            WarningCode::NoEffect,
            "TaskTemplate.Placement.MaxReplicas",
            "has no effect",
        );
        let general = Warning::new(WarningCode::General, "x");
        print_warnings(&Warnings::new(vec![ignored, general]), "web", &mut console);
        assert_eq!(
            err.text(),
            "warning: services.web.deploy.placement.max_replicas_per_node: has no effect\nwarning: x\n"
        );
    }
}
