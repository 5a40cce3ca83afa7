//! Requests for `/services` and `/tasks`.

use super::generated_specs::set;
use super::harness::Pair;
use netsim_lab::busybox_image;
use serde_json::{Value, json};

/// Returns the spec of a service whose task runs until it is stopped, with `changes` applied.
pub fn spec(name: &str, changes: Value) -> Value {
    let container =
        json!({ "Image": busybox_image(), "Command": ["sleep", "600"], "StopGracePeriod": 0 });
    let mut spec = json!({ "Name": name, "TaskTemplate": { "ContainerSpec": container } });
    set(&mut spec, "T.RestartPolicy.Condition", json!("none"));
    for (path, value) in changes.as_object().unwrap() {
        set(&mut spec, path, value.clone());
    }
    spec
}

pub fn tasks_of(service: &str) -> String {
    format!(r#"/tasks?filters={{"service":["{service}"]}}"#)
}

/// Waits until the service has one task, which has these states.
pub fn wait_for_task(pair: &mut Pair, service: &str, desired: &str, state: &str) {
    pair.wait_for(&tasks_of(service), |tasks| {
        tasks[0]["DesiredState"] == desired
            && tasks[0]["Status"]["State"] == state
            && tasks[1].is_null()
    });
}

pub fn remove(pair: &mut Pair, services: &[&str]) {
    for service in services {
        pair.delete(&format!("/services/{service}"));
    }
    wait_until_tasks_are_removed(pair);
}

/// Swarm can keep the completed tasks of a removed job, so those are ignored.
pub fn wait_until_tasks_are_removed(pair: &mut Pair) {
    pair.wait_for("/tasks", |tasks| {
        tasks
            .as_array()
            .unwrap()
            .iter()
            .all(|task| task["JobIteration"].is_object())
    });
}

pub fn lifecycle(pair: &mut Pair) {
    let web = spec("web", json!({ "Labels": { "tier": "front" } }));
    pair.post("/services/create", web.clone());
    pair.post("/services/create", web.clone());
    wait_for_task(pair, "web", "running", "running");

    for path in [
        "/services",
        "/services?status=true",
        "/services/web",
        "/services/web?insertDefaults=true",
        "/tasks",
    ] {
        pair.get(path);
    }
    for path in [
        "/services/${/services/web#/ID}",
        "/services/missing",
        "/tasks/${/tasks#/0/ID}",
        "/tasks/missing",
    ] {
        pair.get(path);
    }
    filters(pair);

    for query in [
        "",
        "stdout=1&tail=x",
        "stdout=1&tail=-1",
        "stdout=1&tail=0&since=1.5",
    ] {
        pair.get(&format!("/services/web/logs?{query}"));
    }
    pair.message("could not parse since timestamp")
        .get("/services/web/logs?stdout=1&since=x");
    pair.get("/services/missing/logs?stdout=1");

    let update = "/services/web/update?version=${/services/web#/Version/Index}";
    pair.message("does not have a previous spec")
        .post(&format!("{update}&rollback=previous"), web.clone());
    pair.post(&format!("{update}&rollback=other"), web.clone());
    pair.post(&format!("{update}&registryAuthFrom=other"), web.clone());
    pair.post("/services/web/update?version=1", web.clone());
    pair.message("invalid service version")
        .post("/services/web/update", web.clone());
    pair.post("/services/missing/update?version=1", web);
    pair.post(update, spec("renamed", json!({})));
    pair.post(update, spec("web", json!({ "Mode.Global": {} })));
    pair.post(
        &format!("{update}&rollback=none"),
        spec("web", json!({ "labels": { "tier": "back" } })),
    );

    pair.only("/Spec").get("/services/web");
    pair.only("/PreviousSpec")
        .get("/services/web?insertDefaults=true");
    pair.post(update, json!("${/services/web#/Spec}"));
    // The ids show that the task was not replaced.
    pair.get("/tasks");

    remove(pair, &["web"]);
    pair.delete("/services/web");
}

fn filters(pair: &mut Pair) {
    let shared = [
        r#""name":["we"]"#,
        r#""name":["eb","WEB"]"#,
        r#""label":["tier"]"#,
        r#""label":["tier=front","other"]"#,
        r#""runtime":["container"]"#,
        r#""runtime":["plugin"]"#,
    ];
    let of_services = [
        r#""id":["${/services/web#/ID}"]"#,
        r#""mode":["replicated"]"#,
        r#""mode":["Replicated","global"]"#,
    ];
    let of_tasks = [
        r#""id":["${/tasks#/0/ID}"]"#,
        r#""name":["web.1"]"#,
        r#""service":["web"]"#,
        r#""service":["missing"]"#,
        r#""node":["${/nodes#/0/ID}"]"#,
        r#""node":["missing"]"#,
        r#""desired-state":["RUNNING"]"#,
        r#""desired-state":["shutdown"]"#,
        r#""desired-state":["other"]"#,
        r#""_up-to-date":["true"]"#,
    ];

    for (path, own) in [("/services", &of_services[..]), ("/tasks", &of_tasks)] {
        for filter in shared.iter().chain(own) {
            pair.get(&format!("{path}?filters={{{filter}}}"));
        }
        pair.message("nvalid filter 'colour'")
            .get(&format!(r#"{path}?filters={{"colour":["red"]}}"#));
    }
}

pub fn endpoints(pair: &mut Pair) {
    pair.post(
        "/networks/create",
        json!({ "Name": "front", "Driver": "overlay" }),
    );
    let networks = json!([{ "Target": "front", "DriverOpts": { "a": "b" } }]);
    let ports = |mode: &str, number: u16| {
        json!([
            { "TargetPort": 80, "PublishedPort": number, "PublishMode": mode, "Protocol": "udp" },
        ])
    };
    let cases = [
        ("plain", json!({ "EndpointSpec.Mode": "vip" })),
        ("outer", json!({ "Networks": networks })),
        (
            "vip",
            json!({ "T.Networks": networks, "EndpointSpec.Mode": "vip" }),
        ),
        (
            "dnsrr",
            json!({ "T.Networks": networks, "EndpointSpec.Mode": "dnsrr" }),
        ),
        (
            "host-port",
            json!({ "EndpointSpec.Ports": ports("host", 8_081) }),
        ),
        (
            "chosen-port",
            json!({ "EndpointSpec.Ports": ports("host", 0) }),
        ),
    ];

    for (name, changes) in &cases {
        pair.post("/services/create", spec(name, changes.clone()));
    }
    for (name, _) in &cases {
        wait_for_task(pair, name, "running", "running");
        pair.get(&format!("/services/{name}"));
    }

    // Each engine chooses its own number.
    pair.wait_for(&tasks_of("chosen-port"), |tasks| {
        tasks[0]["Status"]["PortStatus"]["Ports"][0]["PublishedPort"].is_u64()
    });

    let published = |name| {
        spec(
            name,
            json!({ "EndpointSpec.Ports": ports("ingress", 8_080), "Mode.Replicated.Replicas": 0 }),
        )
    };
    pair.post("/services/create", published("ingress-port"));
    pair.wait_for("/services/ingress-port", |service| {
        service["Endpoint"]["VirtualIPs"][0].is_object()
    });
    pair.get("/services/ingress-port");
    pair.message("port '8080' is already in use by service 'ingress-port'")
        .post("/services/create", published("second"));

    pair.update(
        "/services/outer",
        spec(
            "outer",
            json!({ "Networks": networks, "T.Networks": networks }),
        ),
    );
    pair.only("/Spec").get("/services/outer");

    for name in ["bridge", "host"] {
        pair.post(
            "/services/create",
            spec(name, json!({ "T.Networks": [{ "Target": name }] })),
        );
        wait_for_task(pair, name, "running", "running");
        pair.tolerate(
            "predefined-networks",
            "/Spec/TaskTemplate/Networks/0/Target",
        );
        pair.tolerate("predefined-networks", "/Endpoint/VirtualIPs")
            .get(&format!("/services/{name}"));
    }

    remove(
        pair,
        &[
            "plain",
            "outer",
            "vip",
            "dnsrr",
            "host-port",
            "chosen-port",
            "ingress-port",
            "bridge",
            "host",
        ],
    );
    pair.delete("/networks/front");
}

/// Compares tasks that end or cannot start.
pub fn task_states(pair: &mut Pair) {
    let named = json!([{ "NamedResourceSpec": { "Kind": "gpu", "Value": "a" } }]);
    let cases = [
        (
            "complete",
            json!({ "C.Command": ["true"] }),
            "shutdown",
            "complete",
        ),
        (
            "failed",
            json!({ "C.Command": ["false"] }),
            "shutdown",
            "failed",
        ),
        (
            "global",
            json!({ "C.Command": ["true"], "Mode.Global": {} }),
            "shutdown",
            "complete",
        ),
        (
            "job",
            json!({ "C.Command": ["true"], "Mode.ReplicatedJob": {} }),
            "complete",
            "complete",
        ),
        (
            "failed-job",
            json!({ "C.Command": ["false"], "Mode.ReplicatedJob": {} }),
            "shutdown",
            "failed",
        ),
        (
            "bind",
            json!({ "C.Mounts": [{ "Type": "bind", "Source": "a", "Target": "/a" }] }),
            "shutdown",
            "rejected",
        ),
        (
            "isolation",
            json!({ "C.Isolation": "hyperv" }),
            "shutdown",
            "rejected",
        ),
        (
            "constraint",
            json!({ "T.Placement.Constraints": ["node.label!=a"] }),
            "running",
            "pending",
        ),
        (
            "named",
            json!({ "T.Resources.Reservations.GenericResources": named }),
            "running",
            "pending",
        ),
    ];

    for (name, changes, ..) in &cases {
        pair.post("/services/create", spec(name, changes.clone()));
    }
    for (name, _, desired, state) in &cases {
        wait_for_task(pair, name, desired, state);
        let filter = format!(r#"filters={{"name":["{name}"]}}"#);
        pair.only("/0/Spec").get(&tasks_of(name));
        if *name != "failed" {
            pair.only("/0/ServiceStatus")
                .get(&format!("/services?status=true&{filter}"));
        }
    }

    for name in ["complete", "failed", "global"] {
        pair.get(&tasks_of(name));
    }
    pair.tolerate("job-numbers", "/0/Slot")
        .tolerate("job-numbers", "/0/JobIteration")
        .get(&tasks_of("job"));
    pair.tolerate("job-numbers", "/JobStatus/JobIteration")
        .get("/services/job");
    pair.tolerate("task-errors", "/0/Status/Err")
        .get(&tasks_of("isolation"));
    pair.wait_for(&tasks_of("constraint"), |tasks| {
        tasks[0]["Status"]["Err"].is_string()
    });
    pair.tolerate("task-errors", "/0/Status/Err")
        .tolerate("container-status", "/0/Status/ContainerStatus");
    pair.get(&tasks_of("constraint"));

    remove(pair, &cases.each_ref().map(|(name, ..)| *name));
}

/// Checks the specs that Swarm refuses and peer accepts.
pub fn additional_specs(pair: &mut Pair) {
    for (name, mut changes) in [
        ("with.dot", json!({})),
        (
            "slash",
            json!({ "T.Placement.Constraints": ["node.labels.example.com/zone==a"] }),
        ),
        ("job", json!({ "Mode.GlobalJob": {}, "UpdateConfig": {} })),
    ] {
        changes["C.Command"] = json!(["true"]);
        pair.tolerate("additional-specs", "status")
            .post("/services/create", spec(name, changes));
        assert_eq!(
            pair.peer
                .send("DELETE", &format!("/services/{name}"), "")
                .status,
            200
        );
    }

    pair.tolerate("missing-network", "status");
    pair.post(
        "/services/create",
        spec("lost", json!({ "T.Networks": [{ "Target": "missing" }] })),
    );
    remove(pair, &[]);
}
