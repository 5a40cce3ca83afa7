//! Requests for `/networks`.

use super::harness::Pair;
use super::services::{remove, spec, tasks_of, wait_for_task};
use crate::support::TIMEOUT;
use netsim_lab::{image, wait_until};
use serde_json::{Value, json};

const CREATE: &str = "/networks/create";
const VXLAN_ID: &str = "/Options/com.docker.network.driver.overlay.vxlanid_list";

fn create(pair: &mut Pair, name: &str, body: Value) {
    let path = format!("/networks/{name}");
    pair.post(CREATE, body);
    pair.wait_for(&path, |network| {
        network["IPAM"]["Config"][0]["Gateway"].is_string()
    });
    pair.tolerate("data-path", VXLAN_ID).get(&path);
}

fn list(pair: &mut Pair, filters: &str) {
    let path = format!("/networks?filters={filters}");
    if pair.swarm.read(&path)[0].is_object() {
        pair.tolerate("data-path", &format!("/*{VXLAN_ID}"));
    }
    pair.get(&path);
}

fn idle_service(name: &str, networks: Value, ports: Value) -> Value {
    let task = json!({ "ContainerSpec": { "Image": image("1") }, "Networks": networks });
    json!({
        "Name": name,
        "TaskTemplate": task,
        "Mode": { "Replicated": { "Replicas": 0 } },
        "EndpointSpec": { "Ports": ports },
    })
}

pub fn networks(pair: &mut Pair) {
    create(
        pair,
        "plain",
        json!({ "Name": "plain", "Driver": "overlay" }),
    );
    let config =
        json!([{ "subnet": "10.9.0.0/24", "iprange": "10.9.0.0/25", "GATEWAY": "10.9.0.9" }]);
    let rich = json!({
        "name": "rich",
        "driver": "overlay",
        "attachable": true,
        "INTERNAL": true,
        "labels": { "Tier": "1" },
        "options": { "encrypted": "" },
        "ipam": { "driver": "default", "config": config },
        "checkDuplicate": true,
        "Unknown": 1,
    });
    create(pair, "rich", rich);
    create(
        pair,
        "scoped",
        json!({ "Name": "scoped", "Scope": "swarm", "Driver": "overlay", "IPAM": null }),
    );

    pair.tolerate("data-path", VXLAN_ID)
        .get("/networks/${/networks/plain#/Id}?verbose=true");
    pair.tolerate("data-path", VXLAN_ID)
        .get("/networks/plain?scope=swarm");
    pair.get("/networks/plain?scope=local");
    pair.get("/networks/plain?scope=global");
    pair.get("/networks/missing");
    pair.get("/networks/missing?scope=swarm");
    pair.only("/Scope").get("/networks/host?scope=swarm");

    for filters in [
        r#"{"name":["plain","rich"]}"#,
        r#"{"id":["${/networks/plain#/Id}"]}"#,
        r#"{"label":["Tier=1"]}"#,
        r#"{"label":["Tier="]}"#,
        r#"{"driver":["overlay"],"name":["plain"]}"#,
        r#"{"driver":["Overlay"]}"#,
        r#"{"scope":["swarm"],"type":["builtin"]}"#,
        r#"{"scope":["swarm"],"type":["custom"],"name":["plain"]}"#,
        r#"{"dangling":["true"],"name":["plain"]}"#,
        r#"{"dangling":["false"],"name":["plain"]}"#,
        r#"{"dangling":["maybe"]}"#,
    ] {
        list(pair, filters);
    }
    pair.tolerate("filters", "/0")
        .get(r#"/networks?filters={"name":["lai"]}"#);
    pair.message("nvalid filter 'colour'")
        .get(r#"/networks?filters={"colour":["red"]}"#);

    pair.post(CREATE, json!({ "Name": "plain", "Driver": "overlay" }));
    pair.post(CREATE, json!({ "Name": "plain", "Driver": "bridge" }));
    pair.post(CREATE, json!({ "Name": "ingress", "Driver": "overlay" }));
    pair.post(CREATE, json!({ "Name": "host", "Driver": "overlay" }));

    for body in [
        json!({ "Name": "a b", "Driver": "overlay" }),
        json!({ "Name": "bad", "Driver": "overlay", "Attachable": "yes" }),
        json!({
            "Name": "bad",
            "Driver": "overlay",
            "IPAM": { "Config": [{ "Subnet": "10.8.0.0/24", "Gateway": "10.7.0.1" }] },
        }),
    ] {
        pair.message("").post(CREATE, body);
    }
    pair.tolerate("invalid-input", "status")
        .post(CREATE, json!({ "Name": "", "Driver": "overlay" }));

    let two_subnets =
        json!({ "Config": [{ "Subnet": "10.8.0.0/24" }, { "Subnet": "10.8.1.0/24" }] });
    pair.post(
        CREATE,
        json!({ "Name": "extra", "Driver": "overlay", "IPAM": two_subnets }),
    );
    pair.wait_for("/networks/extra", |network| {
        network["IPAM"]["Config"][0]["Gateway"].is_string()
    });
    pair.tolerate("networks", "/IPAM/Config/1/Gateway")
        .only("/IPAM")
        .get("/networks/extra");
    pair.delete("/networks/extra");

    pair.post(
        "/services/create",
        idle_service("attached", json!([{ "Target": "plain" }]), json!([])),
    );
    pair.delete("/networks/plain");

    pair.post(r#"/networks/prune?filters={"label":["Tier=2"]}"#, json!({}));
    pair.post(r#"/networks/prune?filters={"until":["1h"]}"#, json!({}));
    pair.post(r#"/networks/prune?filters={"label!":["Tier"]}"#, json!({}));
    pair.post("/networks/prune", json!({}));
    pair.delete("/services/attached");
    pair.delete("/networks/plain");
    pair.delete("/networks/rich");

    create(
        pair,
        "plain",
        json!({ "Name": "plain", "Driver": "overlay" }),
    );
    pair.delete("/networks/plain");
}

/// Compares cluster networks whose driver is local to each node.
pub fn node_local(pair: &mut Pair) {
    let ipam = json!({ "Config": [{ "Subnet": "10.12.0.0/24", "Gateway": "10.12.0.1" }] });
    let request = |name: &str, driver: &str, fields: Value| {
        let mut body = json!({ "Name": name, "Driver": driver, "Scope": "swarm" });
        body.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        body
    };
    let from = |name: &str| json!({ "Network": name });

    pair.post(
        CREATE,
        json!({ "Name": "conf", "ConfigOnly": true, "IPAM": ipam }),
    );
    for (name, driver, fields) in [
        ("copied", "bridge", json!({ "ConfigFrom": from("conf") })),
        (
            "unconfigured",
            "bridge",
            json!({ "ConfigFrom": from("missing") }),
        ),
        (
            "mac",
            "macvlan",
            json!({ "IPAM": ipam, "Options": { "parent": "eth0" }, "Labels": { "a": "b" } }),
        ),
        (
            "ip",
            "ipvlan",
            json!({ "Internal": true, "Attachable": true }),
        ),
    ] {
        pair.post(CREATE, request(name, driver, fields));
        pair.wait_for(&format!("/networks/{name}"), |network| {
            network["Driver"] == driver
        });
        pair.get(&format!("/networks/{name}"));
    }
    pair.get(r#"/networks?filters={"driver":["macvlan"]}"#);

    for (driver, fields) in [
        ("", json!({})),
        ("bridge", json!({ "Ingress": true })),
        ("bridge", json!({ "ConfigOnly": true })),
        (
            "bridge",
            json!({ "ConfigFrom": from("conf"), "Labels": { "a": "b" } }),
        ),
        (
            "bridge",
            json!({ "ConfigFrom": from("conf"), "Options": { "a": "b" } }),
        ),
    ] {
        pair.post(CREATE, request("bad", driver, fields));
    }

    for (name, desired, state) in [
        ("copied", "running", "running"),
        ("unconfigured", "shutdown", "rejected"),
    ] {
        pair.post(
            "/services/create",
            spec(name, json!({ "T.Networks": [{ "Target": name }] })),
        );
        wait_for_task(pair, name, desired, state);
        pair.only("/Endpoint").get(&format!("/services/{name}"));
        pair.only("/0/NetworksAttachments").get(&tasks_of(name));
    }

    pair.only("/IPAM").get("/networks/copied");
    pair.delete("/networks/copied");
    remove(pair, &["copied", "unconfigured"]);
    for name in ["copied", "unconfigured", "mac", "ip"] {
        pair.delete(&format!("/networks/{name}"));
    }

    // Swarm refuses the removal until its engine has removed the network that depends on this one.
    for server in [&pair.swarm, &pair.peer] {
        wait_until("conf is removed", TIMEOUT, || {
            server.send("DELETE", "/networks/conf", "").status == 204
        })
        .unwrap();
    }
}

pub fn ingress(pair: &mut Pair) {
    let config = json!([{ "Subnet": "10.11.0.0/16" }]);
    let custom = json!({
        "Name": "edge",
        "Driver": "overlay",
        "Ingress": true,
        "IPAM": { "Config": config },
    });
    let published = idle_service(
        "published",
        json!([]),
        json!([{ "TargetPort": 80, "PublishedPort": 8080 }]),
    );

    list(pair, r#"{"name":["ingress"]}"#);
    // Subnets appear in the node's routing table, so peer avoids the start of Swarm's default pool.
    assert_eq!(
        pair.peer.read("/networks/ingress")["IPAM"]["Config"][0]["Subnet"],
        "10.192.0.0/16"
    );

    pair.post(CREATE, custom.clone());
    pair.post("/services/create", published.clone());
    pair.delete("/networks/ingress");
    pair.delete("/services/published");
    pair.delete("/networks/ingress");
    pair.wait_for("/networks/ingress", |network| {
        network["message"].is_string()
    });

    pair.post("/services/create", published);
    pair.post(CREATE, custom);
    pair.wait_for("/networks/edge", |network| {
        network["IPAM"]["Config"][0]["Gateway"] == "10.11.0.1"
    });
    list(pair, r#"{"scope":["swarm"]}"#);
}
