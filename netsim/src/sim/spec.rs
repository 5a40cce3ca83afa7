//! Builds and edits Docker `ServiceSpec` JSON for the simulated operators.

use super::engine::SECOND_PORT;
use super::plan::VolumeKind;
use super::plan::{Change, JobParams, NetworkAttachment, NetworkParams, ServiceParams};
use peer_model::ids::PublicId;
use peer_model::spec::ServiceSpec;
use peer_model::spec::{CANARY_LABEL, STOP_AFTER_DISCONNECT_LABEL};
use serde_json::{Value, json};

/// The container label that stands for a `VOLUME` of the image. Only the simulated engine reads it.
pub const IMAGE_VOLUME_LABEL: &str = "netsim.image-volume";

const NANOS_PER_MS: u64 = 1_000_000;
/// The start of every secret and environment value. It must never reach a disk.
pub const PLAINTEXT_MARKER: &str = "plaintext-";

/// Returns the content of the secret with this name.
pub fn secret_content(name: &str) -> Vec<u8> {
    format!("{PLAINTEXT_MARKER}{name}").into_bytes()
}

/// Returns the content that the files of a stack give their secret `name` in one of their versions.
pub fn secret_version_content(name: &str, version: u32) -> Vec<u8> {
    format!("{PLAINTEXT_MARKER}{name}#{version}").into_bytes()
}

/// Returns whether a secret with this name may have `content`. The name of a stack's secret can
/// have a suffix such as `.v2`, which the cluster chooses.
pub fn is_secret_content(name: &str, content: &[u8]) -> bool {
    let base = name.split_once(".v").map_or(name, |(base, _)| base);
    let mut without_version = content.split(|byte| *byte == b'#');
    without_version.next() == Some(&secret_content(base))
}

/// Returns the JSON spec of a service with these settings.
pub fn spec_json(name: &str, params: &ServiceParams) -> String {
    let mode = match params.replicas {
        Some(replicas) => json!({"Replicated": {"Replicas": replicas}}),
        None => json!({"Global": {}}),
    };
    let condition = if params.never_restarts { "none" } else { "any" };
    let mut spec = json!({
        "Name": name,
        "TaskTemplate": {
            "ContainerSpec": {"Image": params.image, "StopGracePeriod": 5_000 * NANOS_PER_MS},
            "RestartPolicy": {
                "Condition": condition,
                "Delay": params.restart_delay_ms * NANOS_PER_MS,
                "MaxAttempts": 0,
            },
            "ForceUpdate": 0,
        },
        "Mode": mode,
    });

    if !params.omit_update_config {
        spec["UpdateConfig"] = update_config_json(params, &params.on_failure);
        spec["RollbackConfig"] = update_config_json(params, "pause");
    }

    add_endpoint(&mut spec, params);
    add_placement(&mut spec, params);
    add_labels(&mut spec, params);
    if params.has_route {
        spec["Labels"]["peer.route.main"] = json!(format!("host={name}.test,target=80"));
    }
    add_container_options(&mut spec["TaskTemplate"]["ContainerSpec"], params);

    spec.to_string()
}

/// Returns the JSON spec of a job with these settings.
pub fn job_json(name: &str, params: &JobParams) -> String {
    let mode = match params.replicas {
        Some(tasks) => {
            json!({"ReplicatedJob": {"MaxConcurrent": tasks, "TotalCompletions": tasks}})
        }
        None => json!({"GlobalJob": {}}),
    };
    let condition = if params.restarts {
        "on-failure"
    } else {
        "none"
    };

    let spec = json!({
        "Name": name,
        "Labels": params.labels,
        "TaskTemplate": {
            "ContainerSpec": {"Image": "job:1", "Args": arguments(&params.command)},
            "RestartPolicy": {"Condition": condition, "Delay": 500 * NANOS_PER_MS},
        },
        "Mode": mode,
    });
    spec.to_string()
}

/// Splits a command into its arguments.
pub fn arguments(command: &str) -> Vec<String> {
    command.split_whitespace().map(str::to_owned).collect()
}

fn update_config_json(params: &ServiceParams, failure_action: &str) -> Value {
    let order = if params.start_first {
        "start-first"
    } else {
        "stop-first"
    };

    json!({
        "Parallelism": params.parallelism,
        "Order": order,
        "FailureAction": failure_action,
        "Monitor": (params.monitor_ms * NANOS_PER_MS).max(1),
        "MaxFailureRatio": 0.0,
        "Delay": 0,
    })
}

/// Returns a published port, or `None` if its number is 0.
fn port_json(published: u16, target: u16, mode: &str) -> Option<Value> {
    if published == 0 {
        return None;
    }

    Some(json!({
        "Protocol": "tcp",
        "TargetPort": target,
        "PublishedPort": published,
        "PublishMode": mode,
    }))
}

/// Adds the ports, the endpoint mode and the networks.
fn add_endpoint(spec: &mut Value, params: &ServiceParams) {
    let ports = [
        port_json(params.second_port, SECOND_PORT, "ingress"),
        port_json(params.port, 80, "ingress"),
        port_json(params.preview_port, 80, "ingress"),
        port_json(params.host_port, 80, "host"),
    ];
    let ports: Vec<Value> = ports.into_iter().flatten().collect();
    if !ports.is_empty() {
        spec["EndpointSpec"] = json!({"Mode": "vip", "Ports": ports});
    }

    if params.dns_round_robin {
        spec["EndpointSpec"]["Mode"] = json!("dnsrr");
    }
    if !params.networks.is_empty() {
        spec["TaskTemplate"]["Networks"] = attachments_json(&params.networks);
    }
}

/// Adds the reservation and the constraint.
fn add_placement(spec: &mut Value, params: &ServiceParams) {
    if params.reserve_milli_cpus != 0 {
        spec["TaskTemplate"]["Resources"] =
            json!({"Reservations": {"NanoCPUs": params.reserve_milli_cpus * NANOS_PER_MS}});
    }
    if let Some(name) = &params.excluded_node {
        spec["TaskTemplate"]["Placement"] =
            json!({"Constraints": [format!("node.hostname!={name}")]});
    }
}

/// Adds the labels that select peer's own features.
fn add_labels(spec: &mut Value, params: &ServiceParams) {
    if params.stop_after_disconnect_s != 0 {
        spec["Labels"] =
            json!({STOP_AFTER_DISCONNECT_LABEL: format!("{}s", params.stop_after_disconnect_s)});
    }
    if params.http {
        spec["Labels"][format!("peer.port.{}", params.port)] = json!("protocol=http");
    }
    if params.preview_port != 0 {
        spec["Labels"][format!("peer.port.{}", params.preview_port)] = json!("preview=true");
    }
    if let Some(steps) = &params.canary {
        spec["Labels"][CANARY_LABEL] = json!(steps);
    }
    if params.min_requests != 0 {
        spec["Labels"][format!("{CANARY_LABEL}.min-requests")] =
            json!(params.min_requests.to_string());
    }

    for (key, value) in &params.labels {
        spec["Labels"][key] = json!(value);
    }
}

/// Returns true if the tasks of a simulated service mount a volume of any kind.
pub fn has_volume(spec: &ServiceSpec) -> bool {
    let container = &spec.task.container;
    !container.mounts.is_empty() || container.labels.contains_key(IMAGE_VOLUME_LABEL)
}

/// Adds the volume and the health check to a `ContainerSpec`.
fn add_container_options(container: &mut Value, params: &ServiceParams) {
    if let Some(volume) = &params.volume {
        let path = format!("/{volume}");
        match params.volume_kind {
            VolumeKind::Named => {
                container["Mounts"] =
                    json!([{"Type": "volume", "Source": volume, "Target": "/data"}]);
            }
            VolumeKind::Directory => {
                let source = format!("/srv{path}");
                container["Mounts"] =
                    json!([{"Type": "bind", "Source": source, "Target": "/data"}]);
            }
            VolumeKind::Anonymous => {
                container["Mounts"] = json!([{"Type": "volume", "Target": path}]);
            }
            VolumeKind::Image => container["Labels"][IMAGE_VOLUME_LABEL] = json!(path),
        }
    }
    if params.health_check {
        container["Healthcheck"] = json!({
            "Test": ["CMD", "check"],
            "Interval": 1_000 * NANOS_PER_MS,
            "Timeout": 1_000 * NANOS_PER_MS,
            "Retries": 3,
        });
    }
}

fn attachments_json(networks: &[NetworkAttachment]) -> Value {
    networks
        .iter()
        .map(|attachment| json!({"Target": attachment.network, "Aliases": attachment.aliases}))
        .collect()
}

/// Returns the JSON spec of a network with these settings.
pub fn network_json(name: &str, params: &NetworkParams) -> String {
    let config: Vec<Value> = params
        .subnet
        .iter()
        .map(|subnet| json!({"Subnet": subnet}))
        .collect();

    let spec = json!({
        "Name": name,
        "Internal": params.internal,
        "Attachable": params.attachable,
        "IPAM": {"Config": config},
    });
    spec.to_string()
}

/// Returns the spec with `change` applied. Returns `None` if the spec is not valid JSON, if the
/// change does not apply to it, or if `secret_id` does not find the change's secret.
pub fn apply_change(
    spec_json: &str,
    change: &Change,
    secret_id: impl Fn(&str) -> Option<PublicId>,
) -> Option<String> {
    let mut spec: Value = serde_json::from_str(spec_json).ok()?;

    match change {
        Change::Image(image) => spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image),
        Change::Release { image, steps } => {
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
            spec["Labels"][CANARY_LABEL] = json!(steps);
        }
        Change::ImageAndHook { image, steps } => {
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
            spec["Labels"][peer_model::spec::PRE_START_LABEL] = json!(steps);
        }
        Change::ImageAndPort { image, port } => {
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
            *spec.pointer_mut("/EndpointSpec/Ports/0/PublishedPort")? = json!(port);
        }
        Change::Replicas(replicas) => {
            let replicated = spec["Mode"].get_mut("Replicated")?;
            replicated["Replicas"] = json!(replicas);
        }
        Change::Networks(networks) => spec["TaskTemplate"]["Networks"] = attachments_json(networks),
        Change::Env(value) => {
            spec["TaskTemplate"]["ContainerSpec"]["Env"] =
                json!([format!("VALUE={PLAINTEXT_MARKER}{value}")]);
        }
        Change::Secret(name) => {
            let id = secret_id(name)?.to_string();
            let file = json!({"Name": name, "UID": "0", "GID": "0", "Mode": 0o444});
            spec["TaskTemplate"]["ContainerSpec"]["Secrets"] =
                json!([{"SecretID": id, "SecretName": name, "File": file}]);
        }
        Change::Label { key, value } => spec["Labels"][key] = json!(value),
        Change::RemoveLabel(key) => {
            spec.get_mut("Labels")?.as_object_mut()?.remove(key)?;
        }
        Change::AddVolume(name) => {
            let mounts = spec.pointer_mut("/TaskTemplate/ContainerSpec/Mounts")?;
            let mounts = mounts.as_array_mut()?;
            if mounts.iter().any(|mount| mount["Source"] == json!(name)) {
                return None;
            }
            mounts.push(json!({"Type": "volume", "Source": name, "Target": format!("/{name}")}));
        }
        Change::Force => {
            let count = spec["TaskTemplate"]["ForceUpdate"].as_u64().unwrap_or(0);
            spec["TaskTemplate"]["ForceUpdate"] = json!(count + 1);
        }
    }

    Some(spec.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_specs_are_accepted_by_the_parser() {
        let params = ServiceParams {
            image: "app:1".into(),
            replicas: Some(3),
            port: 8080,
            second_port: 8081,
            preview_port: 8082,
            http: true,
            has_route: true,
            canary: None,
            min_requests: 100,
            health_check: true,
            start_first: true,
            parallelism: 2,
            on_failure: "rollback".into(),
            monitor_ms: 500,
            restart_delay_ms: 1_000,
            never_restarts: false,
            reserve_milli_cpus: 250,
            host_port: 9_000,
            excluded_node: Some("n1".into()),
            stop_after_disconnect_s: 0,
            omit_update_config: false,
            dns_round_robin: false,
            volume: Some("data-{{.Task.Slot}}".into()),
            volume_kind: VolumeKind::Named,
            networks: vec![NetworkAttachment {
                network: "front".into(),
                aliases: vec!["app".into()],
            }],
            labels: [("team".into(), "shop".into())].into(),
        };
        let first = spec_json("web", &params);
        let spec = peer_model::spec::parse(&first).unwrap();
        assert_eq!(spec.update.parallelism, 2);
        for change in [
            Change::Image("app:2".into()),
            Change::Replicas(5),
            Change::Force,
            Change::Networks(Vec::new()),
        ] {
            let text = apply_change(&first, &change, |_| None).unwrap();
            assert_ne!(text, first);
            peer_model::spec::parse(&text).unwrap();
        }
        let at_most_once = ServiceParams {
            stop_after_disconnect_s: 20,
            start_first: false,
            ..params.clone()
        };
        let spec = peer_model::spec::parse(&spec_json("web", &at_most_once)).unwrap();
        assert_eq!(
            spec.task.container.stop_after_disconnect,
            Some(std::time::Duration::from_secs(20))
        );
        let global = ServiceParams {
            replicas: None,
            ..params
        };
        assert_eq!(
            apply_change(&spec_json("web", &global), &Change::Replicas(2), |_| None),
            None
        );
    }
}
