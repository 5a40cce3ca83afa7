//! Docker's `ServiceSpec` as it is returned to clients.

use super::raw_object::RawObject;
use peer_model::spec::CanonicalSpec;
use serde_json::json;

/// Renders a stored spec in canonical form. `insert_defaults` adds Swarm's default values. Specs
/// are validated on write, so invalid text is simply treated as an empty object.
pub fn spec(text: &str, insert_defaults: bool) -> RawObject {
    let Ok(mut spec) = CanonicalSpec::parse(text) else {
        return RawObject::default();
    };

    if insert_defaults {
        spec.insert_defaults();
    }
    RawObject::parse(&spec.to_string()).unwrap_or_default()
}

/// Returns the spec of a task, which in Swarm has no `Runtime`. It always has a `ContainerSpec`,
/// because the docker CLI's tables fail without one.
pub fn task_template(text: Option<&str>, image: &str) -> RawObject {
    let mut template = text
        .and_then(|text| spec(text, false).object("TaskTemplate"))
        .unwrap_or_default();

    template.take("Runtime");
    template.set_default("ContainerSpec", &json!({ "Image": image }));
    template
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
        assert_eq!(
            value(RECORDED_SPEC, false)["Mode"],
            json!({ "Replicated": { "Replicas": 1 } })
        );
        assert_eq!(
            value(r#"{"Name":"x"}"#, false)["Mode"],
            json!({ "Replicated": { "Replicas": 1 } })
        );
        assert_eq!(
            value(r#"{"Mode":{"Global":{}}}"#, false)["Mode"],
            json!({ "Global": {} })
        );
        let job = |text: &str| {
            value(&format!(r#"{{"Mode":{{"ReplicatedJob":{text}}}}}"#), false)["Mode"]["ReplicatedJob"].clone()
        };
        assert_eq!(
            job("{}"),
            json!({ "MaxConcurrent": 1, "TotalCompletions": 1 })
        );
        assert_eq!(
            job(r#"{"MaxConcurrent":2}"#),
            json!({ "MaxConcurrent": 2, "TotalCompletions": 2 })
        );
        assert_eq!(
            value(r#"{"Mode":{"Replicated":{"Replicas":0}}}"#, false)["Mode"]["Replicated"]["Replicas"],
            0
        );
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
        assert_eq!(
            spec["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"],
            10_000_000_000u64
        );
        assert_eq!(value(RECORDED_SPEC, false).get("UpdateConfig"), None);
    }

    /// Regression test: `docker stack deploy` left these fields empty, and `service inspect
    /// --pretty` showed no update order.
    #[test]
    fn empty_fields_get_effective_values() {
        let text = r#"{"EndpointSpec":{"Ports":[{"TargetPort":80,"PublishedPort":80},{"TargetPort":53,"Protocol":"udp","PublishMode":"host"}]},"UpdateConfig":{"Parallelism":2,"Order":""}}"#;
        let spec = value(text, false);
        let ports = json!([{ "TargetPort": 80, "PublishedPort": 80, "Protocol": "tcp", "PublishMode": "ingress" },
            { "TargetPort": 53, "Protocol": "udp", "PublishMode": "host" }]);
        assert_eq!(
            spec["EndpointSpec"],
            json!({ "Mode": "vip", "Ports": ports })
        );
        assert_eq!(
            spec["UpdateConfig"],
            json!({ "Parallelism": 2, "Order": "stop-first", "FailureAction": "pause", "MaxFailureRatio": 0 })
        );
    }

    #[test]
    fn inserted_defaults_keep_explicit_values() {
        let text = r#"{"Mode":{"Replicated":{"Replicas":3}},"UpdateConfig":{"Parallelism":0,"Order":"start-first"}}"#;
        let spec = value(text, true);
        assert_eq!(spec["UpdateConfig"]["Parallelism"], 0);
        assert_eq!(spec["UpdateConfig"]["Order"], "start-first");
        assert_eq!(spec["UpdateConfig"]["Monitor"], 5_000_000_000u64);
    }
}
