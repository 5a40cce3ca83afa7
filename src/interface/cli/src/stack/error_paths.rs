//! Translation of the JSON paths in API errors and warnings to Compose keys.
//!
//! `service::error_paths` does the same for command-line flags.

use crate::client::ApiError;
use crate::console::Console;
use crate::error::CliError;
use crate::services::{label_key, last_field_name, lookup_field};
use peer_api_types::{NetworkCreateResponse, Warnings};
use peer_model::spec::SpecError;

const INVALID_TEMPLATE: &str =
    r#"a value is not a valid template: write {{"{{"}} for a literal {{"#;

/// Maps a `ServiceSpec` path to the key within a Compose service.
///
/// A `[]` suffix means that list indexes are the same in both, so the index is shown. A path must
/// come before any path that is a prefix of it.
const COMPOSE_KEYS: [(&str, &str); 77] = [
    ("Name", ""),
    ("Labels.peer.devices", "devices"),
    ("Labels.peer.privileged", "privileged"),
    ("Labels.peer.shm-size", "shm_size"),
    ("Labels.peer.gpus", "gpus"),
    ("Labels", "deploy.labels"),
    ("Mode.Replicated.Replicas", "deploy.replicas"),
    ("Mode.ReplicatedJob", "deploy.replicas"),
    ("Mode", "deploy.mode"),
    ("TaskTemplate.ContainerSpec.Image", "image"),
    ("TaskTemplate.ContainerSpec.Command", "entrypoint"),
    ("TaskTemplate.ContainerSpec.Args", "command"),
    ("TaskTemplate.ContainerSpec.Labels", "labels"),
    ("TaskTemplate.ContainerSpec.Env", "environment"),
    ("TaskTemplate.ContainerSpec.Hostname", "hostname"),
    ("TaskTemplate.ContainerSpec.Dir", "working_dir"),
    ("TaskTemplate.ContainerSpec.User", "user"),
    ("TaskTemplate.ContainerSpec.Isolation", "isolation"),
    ("TaskTemplate.ContainerSpec.Init", "init"),
    ("TaskTemplate.ContainerSpec.TTY", "tty"),
    ("TaskTemplate.ContainerSpec.ReadOnly", "read_only"),
    ("TaskTemplate.ContainerSpec.Groups", "group_add[]"),
    ("TaskTemplate.ContainerSpec.StopSignal", "stop_signal"),
    (
        "TaskTemplate.ContainerSpec.StopGracePeriod",
        "stop_grace_period",
    ),
    ("TaskTemplate.ContainerSpec.Mounts", "volumes"),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.Test",
        "healthcheck.test",
    ),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.Interval",
        "healthcheck.interval",
    ),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.Timeout",
        "healthcheck.timeout",
    ),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.Retries",
        "healthcheck.retries",
    ),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.StartPeriod",
        "healthcheck.start_period",
    ),
    (
        "TaskTemplate.ContainerSpec.Healthcheck.StartInterval",
        "healthcheck.start_interval",
    ),
    ("TaskTemplate.ContainerSpec.Healthcheck", "healthcheck"),
    ("TaskTemplate.ContainerSpec.HealthCheck", "healthcheck"),
    ("TaskTemplate.ContainerSpec.Hosts", "extra_hosts"),
    (
        "TaskTemplate.ContainerSpec.DNSConfig.Search",
        "dns_search[]",
    ),
    ("TaskTemplate.ContainerSpec.DNSConfig.Options", "dns_opt[]"),
    ("TaskTemplate.ContainerSpec.DNSConfig.Nameservers", "dns[]"),
    ("TaskTemplate.ContainerSpec.DNSConfig", "dns"),
    ("TaskTemplate.ContainerSpec.Secrets", "secrets"),
    ("TaskTemplate.ContainerSpec.Configs", "configs"),
    ("TaskTemplate.ContainerSpec.Sysctls", "sysctls"),
    ("TaskTemplate.ContainerSpec.Ulimits", "ulimits"),
    ("TaskTemplate.ContainerSpec.CapabilityAdd", "cap_add"),
    ("TaskTemplate.ContainerSpec.CapabilityDrop", "cap_drop"),
    ("TaskTemplate.ContainerSpec.Privileges", "security_opt"),
    ("TaskTemplate.ContainerSpec.OomScoreAdj", "oom_score_adj"),
    (
        "TaskTemplate.Resources.Limits.NanoCPUs",
        "deploy.resources.limits.cpus",
    ),
    (
        "TaskTemplate.Resources.Limits.MemoryBytes",
        "deploy.resources.limits.memory",
    ),
    (
        "TaskTemplate.Resources.Limits.Pids",
        "deploy.resources.limits.pids",
    ),
    (
        "TaskTemplate.Resources.Reservations.NanoCPUs",
        "deploy.resources.reservations.cpus",
    ),
    (
        "TaskTemplate.Resources.Reservations.MemoryBytes",
        "deploy.resources.reservations.memory",
    ),
    (
        "TaskTemplate.Resources.Reservations.GenericResources",
        "deploy.resources.reservations.generic_resources",
    ),
    (
        "TaskTemplate.RestartPolicy.Condition",
        "deploy.restart_policy.condition",
    ),
    (
        "TaskTemplate.RestartPolicy.Delay",
        "deploy.restart_policy.delay",
    ),
    (
        "TaskTemplate.RestartPolicy.MaxAttempts",
        "deploy.restart_policy.max_attempts",
    ),
    (
        "TaskTemplate.RestartPolicy.Window",
        "deploy.restart_policy.window",
    ),
    (
        "TaskTemplate.Placement.Constraints",
        "deploy.placement.constraints[]",
    ),
    (
        "TaskTemplate.Placement.Preferences",
        "deploy.placement.preferences[]",
    ),
    (
        "TaskTemplate.Placement.MaxReplicas",
        "deploy.placement.max_replicas_per_node",
    ),
    ("TaskTemplate.LogDriver.Options", "logging.options"),
    ("TaskTemplate.LogDriver", "logging.driver"),
    ("TaskTemplate.Networks", "networks"),
    ("Networks", "networks"),
    (
        "UpdateConfig.Parallelism",
        "deploy.update_config.parallelism",
    ),
    ("UpdateConfig.Delay", "deploy.update_config.delay"),
    (
        "UpdateConfig.FailureAction",
        "deploy.update_config.failure_action",
    ),
    ("UpdateConfig.Monitor", "deploy.update_config.monitor"),
    (
        "UpdateConfig.MaxFailureRatio",
        "deploy.update_config.max_failure_ratio",
    ),
    ("UpdateConfig.Order", "deploy.update_config.order"),
    (
        "RollbackConfig.Parallelism",
        "deploy.rollback_config.parallelism",
    ),
    ("RollbackConfig.Delay", "deploy.rollback_config.delay"),
    (
        "RollbackConfig.FailureAction",
        "deploy.rollback_config.failure_action",
    ),
    ("RollbackConfig.Monitor", "deploy.rollback_config.monitor"),
    (
        "RollbackConfig.MaxFailureRatio",
        "deploy.rollback_config.max_failure_ratio",
    ),
    ("RollbackConfig.Order", "deploy.rollback_config.order"),
    ("EndpointSpec.Ports", "ports"),
    ("EndpointSpec.Mode", "deploy.endpoint_mode"),
];

/// Returns `<key path>: <reason>` for a message about `field`, or `None` if the field has no key.
fn message_with_key((field, reason): (&str, &str), service: &str) -> Option<String> {
    let (key, rest) = lookup_field(&COMPOSE_KEYS, field)?;
    let (index, subpath) = match rest.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((index, subpath)) => (Some(index), subpath),
        None => (None, rest),
    };

    let mut key_path = format!("services.{service}");
    if !key.is_empty() {
        key_path.push('.');
        key_path.push_str(key.trim_end_matches("[]"));
    }
    if key.ends_with("[]")
        && let Some(index) = index
    {
        key_path.push_str(&format!("[{index}]"));
    }

    // The error of a template quotes a part of the value, which may be a password.
    if key == "environment" && reason.contains('"') {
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
    use crate::testing::console;
    use peer_api_types::{ErrorBody, ErrorCode, Warning, WarningCode};
    use peer_compose::{LoadOptions, Variables, load};
    use serde_json::{Value, json};

    fn translate_message(message: &str, service: &str) -> Option<String> {
        message_with_key(message.split_once(": ")?, service)
    }

    #[test]
    fn table_keys_are_valid_and_not_shadowed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c.yml");
        for (n, (path, key)) in COMPOSE_KEYS.iter().enumerate() {
            let parts = key
                .trim_end_matches("[]")
                .split('.')
                .filter(|part| !part.is_empty());
            let inner = parts
                .rev()
                .fold(Value::Null, |inner, part| json!({ part: inner }));
            let mut service = json!({ "image": "x" });
            service
                .as_object_mut()
                .unwrap()
                .extend(inner.as_object().cloned().unwrap_or_default());
            if *key == "image" {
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
            let shadowed_by = COMPOSE_KEYS[..n].iter().find(|(prefix, _)| {
                path.strip_prefix(prefix)
                    .is_some_and(|r| r.starts_with('.'))
            });
            assert_eq!(shadowed_by, None, "{path} is shadowed by an earlier entry");
        }
    }

    #[test]
    fn every_field_that_has_a_flag_has_a_key() {
        for path in crate::services::fields_with_flags() {
            assert!(
                translate_message(&format!("{path}: no"), "web").is_some(),
                "{path}"
            );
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
