//! Docker's `ServiceSpec` as it is returned to clients.
//!
//! The submitted spec is preserved, and the fields that Docker always sets are added.
//! `insertDefaults` also adds Swarm's default values, which `peer-model` defines.

use super::raw_object::RawObject;
use peer_api_types::{Protocol, PublishMode, ResolutionMode};
use peer_model::spec::{DEFAULT_REPLICAS, DEFAULT_STOP_GRACE, default_restart_policy, default_update_config};
use serde_json::json;

/// Renders a stored spec. `insert_defaults` adds Swarm's default values. Specs are validated on
/// write, so invalid text is simply treated as an empty object.
pub fn spec(text: &str, insert_defaults: bool) -> RawObject {
    let mut spec = RawObject::parse(text).unwrap_or_default();
    normalise(&mut spec);
    if insert_defaults {
        defaults(&mut spec);
    }
    spec
}

/// Returns the `TaskTemplate` of a spec. It always has a `ContainerSpec`, because the docker CLI's
/// tables fail without one.
pub fn task_template(text: Option<&str>, image: &str) -> RawObject {
    let mut template = text.and_then(RawObject::parse).and_then(|spec| spec.object("TaskTemplate")).unwrap_or_default();
    template.set_default("ContainerSpec", &json!({ "Image": image }));
    template
}

/// Adds the fields that Docker always returns. For example, the docker CLI omits the replica count
/// when it is 1, but fails with "no replica count" if the response omits it. For a job, it panics.
fn normalise(spec: &mut RawObject) {
    let (empty, update) = (serde_json::Map::new(), default_update_config());
    spec.set_default("Labels", &empty);
    spec.set_default("TaskTemplate", &empty);
    spec.set_default("Mode", &json!({ "Replicated": { "Replicas": DEFAULT_REPLICAS } }));
    // `docker stack deploy` omits these fields. Swarm always returns them, and clients compare and
    // print them.
    spec.edit_object("EndpointSpec", |endpoint| {
        endpoint.set_if_empty("Mode", &ResolutionMode::Vip);
        endpoint.edit_each("Ports", |port| {
            port.set_if_empty("Protocol", &Protocol::Tcp);
            port.set_if_empty("PublishMode", &PublishMode::Ingress);
        });
    });
    for config in ["UpdateConfig", "RollbackConfig"] {
        spec.edit_object(config, |config| {
            config.set_if_empty("FailureAction", &update.failure_action);
            config.set_if_empty("Order", &update.order);
        });
    }
    spec.edit_object("Mode", |mode| {
        mode.edit_object("Replicated", |replicated| replicated.set_default("Replicas", &DEFAULT_REPLICAS));
        mode.edit_object("ReplicatedJob", |job| {
            job.set_default("MaxConcurrent", &DEFAULT_REPLICAS);
            if job.get("TotalCompletions").is_none()
                && let Some(max_concurrent) = job.get("MaxConcurrent").map(str::to_owned)
            {
                job.set_raw("TotalCompletions", &max_concurrent);
            }
        });
    });
}

/// Adds the default values for `insertDefaults`.
fn defaults(spec: &mut RawObject) {
    let (update, restart) = (default_update_config(), default_restart_policy());
    spec.edit_object("TaskTemplate", |task| {
        task.edit_object("ContainerSpec", |container| {
            container.set_default("StopGracePeriod", &DEFAULT_STOP_GRACE.as_nanos());
            container.set_default("DNSConfig", &serde_json::Map::new());
        });
        task.set_default("RestartPolicy", &restart);
        task.edit_object("RestartPolicy", |policy| {
            policy.set_default("Condition", &restart.condition);
            policy.set_default("Delay", &restart.delay);
        });
        task.set_default("Placement", &serde_json::Map::new());
    });
    for config in ["UpdateConfig", "RollbackConfig"] {
        spec.set_default(config, &update);
        spec.edit_object(config, |config| {
            config.set_default("Monitor", &update.monitor);
            config.set_default("MaxFailureRatio", &update.max_failure_ratio);
        });
    }
    spec.set_default("EndpointSpec", &serde_json::Map::new());
    spec.edit_object("EndpointSpec", |endpoint| endpoint.set_default("Mode", &ResolutionMode::Vip));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn value(text: &str, insert_defaults: bool) -> Value {
        serde_json::to_value(spec(text, insert_defaults)).unwrap()
    }

    /// Recorded from the docker CLI for `service create --name glob IMAGE`.
    const RECORDED_SPEC: &str = r#"{"Name":"glob","Labels":{},"TaskTemplate":{"ContainerSpec":{"Image":"greeter:1","Init":false,"DNSConfig":{}},"Resources":{"Limits":{},"Reservations":{}},"ForceUpdate":0},"Mode":{"Replicated":{}},"EndpointSpec":{"Mode":"vip"}}"#;

    #[test]
    fn replica_count_is_always_present() {
        assert_eq!(value(RECORDED_SPEC, false)["Mode"], json!({ "Replicated": { "Replicas": 1 } }));
        assert_eq!(value(r#"{"Name":"x"}"#, false)["Mode"], json!({ "Replicated": { "Replicas": 1 } }));
        assert_eq!(value(r#"{"Mode":{"Global":{}}}"#, false)["Mode"], json!({ "Global": {} }));
        let job = |text: &str| {
            value(&format!(r#"{{"Mode":{{"ReplicatedJob":{text}}}}}"#), false)["Mode"]["ReplicatedJob"].clone()
        };
        assert_eq!(job("{}"), json!({ "MaxConcurrent": 1, "TotalCompletions": 1 }));
        assert_eq!(job(r#"{"MaxConcurrent":2}"#), json!({ "MaxConcurrent": 2, "TotalCompletions": 2 }));
        assert_eq!(value(r#"{"Mode":{"Replicated":{"Replicas":0}}}"#, false)["Mode"]["Replicated"]["Replicas"], 0);
    }

    #[test]
    fn inserted_defaults_match_swarm() {
        let spec = value(RECORDED_SPEC, true);
        let update = json!({ "Parallelism": 1, "FailureAction": "pause", "Monitor": 5_000_000_000u64,
            "MaxFailureRatio": 0, "Order": "stop-first" });
        assert_eq!(spec["UpdateConfig"], update);
        assert_eq!(spec["RollbackConfig"], update);
        assert_eq!(
            spec["TaskTemplate"]["RestartPolicy"],
            json!({ "Condition": "any", "Delay": 5_000_000_000u64, "MaxAttempts": 0 })
        );
        assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"], 10_000_000_000u64);
        assert_eq!(value(RECORDED_SPEC, false).get("UpdateConfig"), None);
    }

    #[test]
    fn inserting_defaults_preserves_meaning() {
        use peer_model::spec::{Order, parse};
        for text in [
            RECORDED_SPEC,
            r#"{"Name":"a","TaskTemplate":{"ContainerSpec":{"Image":"x"}}}"#,
            r#"{"Name":"a","TaskTemplate":{"ContainerSpec":{"Image":"x"}},"Mode":{"Global":{}},"UpdateConfig":{"Order":""}}"#,
            r#"{"Name":"a","TaskTemplate":{"ContainerSpec":{"Image":"x"},"RestartPolicy":{"MaxAttempts":3}},"EndpointSpec":null}"#,
        ] {
            let mut expected = parse(text).unwrap();
            assert_eq!(parse(&value(text, false).to_string()).unwrap(), expected);
            expected.update.order.get_or_insert(Order::StopFirst);
            expected.rollback.order.get_or_insert(Order::StopFirst);
            expected.task.container.stop_grace = Some(expected.task.container.stop_grace());
            let full = value(text, true);
            assert_eq!(parse(&full.to_string()).unwrap(), expected);
            assert_eq!(value(&full.to_string(), true), full, "inserting defaults is idempotent");
        }
    }

    /// Regression test: `docker stack deploy` left these fields empty, and `service inspect
    /// --pretty` showed no update order.
    #[test]
    fn empty_fields_get_effective_values() {
        let text = r#"{"EndpointSpec":{"Ports":[{"TargetPort":80,"PublishedPort":80},{"TargetPort":53,"Protocol":"udp","PublishMode":"host"}]},"UpdateConfig":{"Parallelism":2,"Order":""}}"#;
        let spec = value(text, false);
        let ports = json!([{ "TargetPort": 80, "PublishedPort": 80, "Protocol": "tcp", "PublishMode": "ingress" },
            { "TargetPort": 53, "Protocol": "udp", "PublishMode": "host" }]);
        assert_eq!(spec["EndpointSpec"], json!({ "Mode": "vip", "Ports": ports }));
        assert_eq!(spec["UpdateConfig"], json!({ "Parallelism": 2, "Order": "stop-first", "FailureAction": "pause" }));
    }

    #[test]
    fn explicit_and_unknown_fields_are_preserved() {
        let text = r#"{"Mode":{"Replicated":{"Replicas":3}},"UpdateConfig":{"Parallelism":0,"Order":"start-first"},"Unheard":[1]}"#;
        let spec = value(text, true);
        assert_eq!(spec["UpdateConfig"]["Parallelism"], 0);
        assert_eq!(spec["UpdateConfig"]["Order"], "start-first");
        assert_eq!(spec["UpdateConfig"]["Monitor"], 5_000_000_000u64);
        assert_eq!(spec["Unheard"], json!([1]));
    }
}
