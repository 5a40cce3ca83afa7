//! Limits on the size of a service spec.
//!
//! Every agent parses and applies a spec on the event loop that also runs gossip and the lease. The
//! limits bound that work. The lists and templates are checked before the spec is parsed, and the
//! products with the number of replicas afterwards.

use super::json_cursor::JsonCursor;
use super::{Mode, Route, ServiceSpec, SpecError, template};
use crate::limits::{
    MAX_ALIASES, MAX_LIST, MAX_LONG_LIST, MAX_PLACEMENT_RULES, MAX_PORTS, MAX_PROXIED_RANGE,
    MAX_SERVICE_BYTES, MAX_SERVICE_NETWORKS, MAX_SERVICE_PORTS, MAX_SERVICE_ROUTES,
    MAX_TEMPLATE_STEPS,
};
use serde_json::Value;
use std::collections::BTreeSet;

/// The maximum number of entries at each path. `*` stands for every item of a list.
const LIST_LIMITS: &[(&str, usize)] = &[
    ("Labels", MAX_LONG_LIST),
    ("EndpointSpec.Ports", MAX_PORTS),
    ("TaskTemplate.ContainerSpec.Labels", MAX_LONG_LIST),
    ("TaskTemplate.ContainerSpec.Env", MAX_LONG_LIST),
    ("TaskTemplate.ContainerSpec.Command", MAX_LONG_LIST),
    ("TaskTemplate.ContainerSpec.Args", MAX_LONG_LIST),
    ("TaskTemplate.ContainerSpec.Hosts", MAX_LONG_LIST),
    ("TaskTemplate.ContainerSpec.Mounts", MAX_LIST),
    ("TaskTemplate.ContainerSpec.Groups", MAX_LIST),
    ("TaskTemplate.ContainerSpec.Sysctls", MAX_LIST),
    ("TaskTemplate.ContainerSpec.Ulimits", MAX_LIST),
    ("TaskTemplate.ContainerSpec.CapabilityAdd", MAX_LIST),
    ("TaskTemplate.ContainerSpec.CapabilityDrop", MAX_LIST),
    ("TaskTemplate.ContainerSpec.Healthcheck.Test", MAX_LIST),
    ("TaskTemplate.ContainerSpec.DNSConfig.Nameservers", MAX_LIST),
    ("TaskTemplate.ContainerSpec.DNSConfig.Search", MAX_LIST),
    ("TaskTemplate.ContainerSpec.DNSConfig.Options", MAX_LIST),
    ("TaskTemplate.LogDriver.Options", MAX_LIST),
    ("TaskTemplate.Placement.Constraints", MAX_PLACEMENT_RULES),
    ("TaskTemplate.Placement.Preferences", MAX_PLACEMENT_RULES),
    ("TaskTemplate.Placement.Platforms", MAX_PLACEMENT_RULES),
    (
        "TaskTemplate.Resources.Reservations.GenericResources",
        MAX_LIST,
    ),
    ("Networks", MAX_SERVICE_NETWORKS),
    ("Networks.*.Aliases", MAX_ALIASES),
    ("Networks.*.DriverOpts", MAX_LIST),
    ("TaskTemplate.Networks.*.DriverOpts", MAX_LIST),
    ("TaskTemplate.Networks", MAX_SERVICE_NETWORKS),
    ("TaskTemplate.Networks.*.Aliases", MAX_ALIASES),
];

/// The paths of the strings, lists and maps in which templates are expanded.
const TEMPLATE_PATHS: &[&str] = &[
    "TaskTemplate.ContainerSpec.Hostname",
    "TaskTemplate.ContainerSpec.Env",
    "TaskTemplate.ContainerSpec.Mounts.*.Source",
    "TaskTemplate.ContainerSpec.Mounts.*.Target",
    "TaskTemplate.ContainerSpec.Mounts.*.VolumeOptions.Labels",
    "TaskTemplate.ContainerSpec.Mounts.*.VolumeOptions.DriverConfig.Options",
];

/// One step of a template counts as this many bytes of the spec, which is what it can produce.
const BYTES_PER_TEMPLATE_STEP: usize = 64;

/// Returns the fields at `path`.
fn select<'j>(root: &JsonCursor<'j>, path: &str) -> Vec<JsonCursor<'j>> {
    let mut fields = vec![JsonCursor::root(root.raw())];

    for key in path.split('.') {
        fields = match key {
            "*" => fields.iter().flat_map(JsonCursor::items).collect(),
            _ => fields.iter().map(|field| field.field(key)).collect(),
        };
    }

    fields
}

/// Checks the number of entries in each list and map.
pub(super) fn check_lists(root: &JsonCursor<'_>) -> Result<(), SpecError> {
    for (path, limit) in LIST_LIMITS {
        for field in select(root, path) {
            let count = match field.raw() {
                Value::Array(list) => list.len(),
                Value::Object(map) => map.len(),
                _ => 0,
            };
            if count > *limit {
                return Err(field.error(format!("{count} entries, more than the {limit} allowed")));
            }
        }
    }
    Ok(())
}

/// Checks and returns the number of steps that the templates of one task take.
pub(super) fn check_templates(root: &JsonCursor<'_>) -> Result<usize, SpecError> {
    let mut counter = template::StepCounter::new(&root.field("Labels").text_map());

    for field in TEMPLATE_PATHS.iter().flat_map(|path| select(root, path)) {
        let values: Vec<&Value> = match field.raw() {
            Value::Array(list) => list.iter().collect(),
            Value::Object(map) => map.values().collect(),
            other => vec![other],
        };

        for text in values.into_iter().filter_map(Value::as_str) {
            counter.add(text);
            if counter.steps() > MAX_TEMPLATE_STEPS {
                return Err(field.error(format!(
                    "the service's templates take more than the {MAX_TEMPLATE_STEPS} steps \
                     allowed: use fewer templates or loops"
                )));
            }
        }
    }

    Ok(counter.steps())
}

/// Checks the number of separately routed ports, and the work that grows with the replicas.
pub(super) fn check_totals(
    spec: &ServiceSpec,
    json_bytes: usize,
    template_steps: usize,
) -> Result<(), SpecError> {
    let ports = spec.port_groups(&spec.ports).len();
    if ports > MAX_SERVICE_PORTS {
        let reason = format!(
            "{ports} separate ports, more than the {MAX_SERVICE_PORTS} allowed: \
             a range of more than {MAX_PROXIED_RANGE} ingress ports counts as one \
             if its published and target ports are equal, as in 10000-20000:10000-20000"
        );
        return Err(SpecError::new("EndpointSpec.Ports", reason));
    }

    check_replicas(
        spec,
        ports,
        json_bytes + template_steps * BYTES_PER_TEMPLATE_STEP,
    )
}

/// Checks the products of the replicas with the separately routed `ports`, and with the `bytes`
/// that each task's spec counts as.
fn check_replicas(spec: &ServiceSpec, ports: usize, bytes: usize) -> Result<(), SpecError> {
    let (field, replicas) = match spec.mode {
        Mode::Replicated(replicas) => ("Mode.Replicated.Replicas", replicas as usize),
        Mode::ReplicatedJob { concurrent, .. } => {
            ("Mode.ReplicatedJob.MaxConcurrent", concurrent as usize)
        }
        Mode::Global | Mode::GlobalJob => return Ok(()),
    };

    // Routes with the same target and options share their backends, and cost as much as one port.
    let proxies = spec.routes.iter().filter_map(Route::proxy);
    let destinations: BTreeSet<_> = proxies.map(|proxy| (proxy.target, proxy.options)).collect();
    let ports = ports + destinations.len();

    // Both the routes and the size of the spec limit the replicas. The lower limit applies.
    let limit_by_routes = MAX_SERVICE_ROUTES / ports.max(1);
    let limit_by_bytes = MAX_SERVICE_BYTES / bytes.max(1);
    let limit = limit_by_routes.min(limit_by_bytes);
    if replicas <= limit {
        return Ok(());
    }

    let subject = if limit == limit_by_routes {
        format!("a service with {ports} ports")
    } else {
        format!("a spec of {bytes} bytes")
    };
    let reason = format!("{replicas} is too large for {subject}: expected at most {limit}");
    Err(SpecError::new(field, reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::parse;
    use serde_json::json;

    /// Returns a valid spec with `value` at `path`.
    fn spec_with(path: &str, value: Value) -> Value {
        let mut spec =
            json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}});
        let field = path.split('.').fold(&mut spec, |field, key| match key {
            "*" => {
                *field = json!([{"Target": "front"}]);
                &mut field[0]
            }
            key => &mut field[key],
        });
        *field = value;
        spec
    }

    fn error(spec: &Value) -> Option<String> {
        parse(&spec.to_string())
            .err()
            .map(|error| error.to_string())
    }

    fn ports(numbers: impl Iterator<Item = usize>, shift: usize) -> Value {
        let port = |n| json!({"Protocol": "udp", "TargetPort": n + shift, "PublishedPort": n, "PublishMode": "ingress"});
        numbers.map(port).collect()
    }

    /// Returns `count` valid entries for the list or map at `path`.
    fn entries(path: &str, count: usize) -> Value {
        let list = |entry: fn(usize) -> Value| (0..count).map(entry).collect();
        match path.rsplit('.').next().unwrap() {
            "Options" if path.contains("DNSConfig") => list(|_| json!("rotate")),
            "Labels" | "Sysctls" | "Options" | "DriverOpts" => {
                (0..count).map(|n| (format!("k{n}"), "v")).collect()
            }
            "Ports" => ports(10_000..10_000 + count, 0),
            "Hosts" => list(|_| json!("10.0.0.1 db")),
            "Nameservers" => list(|_| json!("10.0.0.1")),
            "Mounts" => list(|n| json!({"Type": "tmpfs", "Target": format!("/m{n}")})),
            "Ulimits" => list(|_| json!({"Name": "nofile"})),
            "Constraints" => list(|_| json!("node.labels.a==b")),
            "Preferences" => list(|_| json!({"Spread": {"SpreadDescriptor": "node.labels.a"}})),
            "GenericResources" => {
                list(|_| json!({"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}}))
            }
            "Platforms" => list(|_| json!({"OS": "linux"})),
            "Networks" => list(|n| json!({"Target": format!("n{n}")})),
            _ => list(|_| json!("CMD")),
        }
    }

    #[test]
    fn each_list_is_accepted_at_its_limit_and_refused_above() {
        for (path, limit) in LIST_LIMITS {
            assert_eq!(error(&spec_with(path, entries(path, *limit))), None);
            let expected = format!(
                "{}: {} entries, more than the {limit} allowed",
                path.replace(".*", "[0]"),
                limit + 1
            );
            assert_eq!(
                error(&spec_with(path, entries(path, limit + 1))),
                Some(expected)
            );
        }
    }

    #[test]
    fn ports_that_form_no_range_are_limited() {
        assert_eq!(
            error(&spec_with("EndpointSpec.Ports", ports(1..=1_024, 1))),
            None
        );
        for list in [ports(1..=1_025, 1), ports((1..=2_050).step_by(2), 0)] {
            let error = error(&spec_with("EndpointSpec.Ports", list)).unwrap();
            assert!(
                error.contains("1025 separate ports, more than the 1024 allowed"),
                "{error}"
            );
        }
    }

    #[test]
    fn many_ports_or_a_large_spec_lower_the_replica_limit() {
        let scaled = |mut spec: Value, replicas: u32| {
            spec["Mode"] = json!({"Replicated": {"Replicas": replicas}});
            error(&spec)
        };
        let many_ports = spec_with("EndpointSpec.Ports", ports(1..=100, 1));
        assert_eq!(scaled(many_ports.clone(), 200), None);
        let expected = "Mode.Replicated.Replicas: 201 is too large for a service with 100 ports: expected at most 200";
        assert_eq!(scaled(many_ports, 201).as_deref(), Some(expected));
        let large = spec_with(
            "TaskTemplate.ContainerSpec.Args",
            json!(["x".repeat(1_000_000)]),
        );
        assert_eq!(scaled(large.clone(), 134), None);
        assert!(
            scaled(large, 135)
                .unwrap()
                .ends_with("bytes: expected at most 134")
        );
    }

    #[test]
    fn templates_share_one_step_limit() {
        // Each of these templates takes about 30,000 steps with 120 labels, and few without labels.
        let loops = "A={{range .Service.Labels}}{{range $.Service.Labels}}x{{end}}{{end}}";
        let with_labels = |count: usize, path: &str, value: Value| {
            let mut spec = spec_with(path, value);
            spec["Labels"] = entries("Labels", count);
            error(&spec)
        };
        let env = "TaskTemplate.ContainerSpec.Env";
        assert_eq!(with_labels(120, env, json!([loops])), None);
        assert_eq!(with_labels(0, env, json!([loops, loops])), None);
        assert_eq!(
            with_labels(20, env, json!(vec!["A={{.Task.Slot}}"; 500])),
            None
        );
        assert!(
            with_labels(120, env, json!([loops, loops]))
                .unwrap()
                .contains("the 50000 steps allowed")
        );
        for path in TEMPLATE_PATHS {
            let value = match path.rsplit('.').next().unwrap() {
                "Env" => json!([loops]),
                "Labels" | "Options" => json!({"key": loops}),
                _ => json!(loops),
            };
            assert!(
                with_labels(200, path, value)
                    .unwrap()
                    .contains("the 50000 steps allowed"),
                "{path}"
            );
        }
    }
}
