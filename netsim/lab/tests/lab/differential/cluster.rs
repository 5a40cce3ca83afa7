//! Requests for `/swarm`, `/nodes`, `/info`, `/version`, `/_ping` and `/distribution`.

use super::harness::{Pair, Reply};
use netsim_lab::image;
use serde_json::{Value, json};

/// Compares the responses of a node that is in no cluster.
pub fn standby(pair: &mut Pair) {
    // The first response must already have the engine's API version.
    for path in [
        "/swarm",
        "/swarm/unlockkey",
        "/nodes",
        "/nodes/a",
        "/services",
        "/tasks",
        "/secrets",
        "/configs/a",
    ] {
        pair.get(path);
    }

    pair.get("/_ping");
    pair.only("/ApiVersion").get("/version");
    pair.only("/Swarm").get("/info");

    pair.post("/swarm/leave?force=1", json!({}));
    pair.post("/swarm/unlock", json!({}));
    pair.post("/swarm/update?version=1", json!({}));
    pair.post("/secrets/create", json!({ "Name": "a", "Data": "YQ==" }));
    pair.post(
        "/networks/create",
        json!({ "Name": "a", "Driver": "overlay" }),
    );

    let listen = "0.0.0.0:2377";
    pair.message("").send("POST", "/swarm/init", "{");
    pair.message("").post(
        "/swarm/init",
        json!({ "ListenAddr": listen, "AdvertiseAddr": "0.0.0.0" }),
    );
    pair.message("").post(
        "/swarm/init",
        json!({ "ListenAddr": listen, "Spec": { "Labels": 1 } }),
    );
    pair.message("").post(
        "/swarm/join",
        json!({ "ListenAddr": listen, "JoinToken": "x" }),
    );
    pair.tolerate("invalid-input", "status").post(
        "/swarm/join",
        json!({ "listenaddr": listen, "remoteaddrs": ["127.0.0.1:1"], "jointoken": "x" }),
    );
}

/// Compares general information, unknown paths, and requests that a cluster's member refuses.
pub fn system(pair: &mut Pair) {
    pair.get("/swarm/unlockkey");
    pair.get("/_ping");
    pair.tolerate("version", "/Components/*")
        .tolerate("version", "/MinAPIVersion")
        .get("/version");
    pair.tolerate("data-path", "/Swarm/Cluster/DataPathPort")
        .only("/Swarm")
        .get("/info");
    pair.tolerate("data-path", "/DataPathPort").get("/swarm");

    pair.get("/v1.99/nodes");
    pair.get("/nodes/a/b/c/d");
    pair.get("/swarm/nothing");
    pair.get(&format!("/distribution/{}/json", image("1")));
    pair.get(&format!("/distribution/{}/json", image("missing")));

    pair.post("/swarm/init", json!({}));
    pair.post("/swarm/join", json!({}));
    pair.post("/swarm/unlock", json!({ "UnlockKey": "x" }));
    pair.message(
        "You are attempting to leave the swarm on a node that is participating as a manager.",
    )
    .post("/swarm/leave", json!({}));
}

/// Compares updates, filters and removals of the only node.
pub fn nodes(pair: &mut Pair) {
    const NODE: &str = "/nodes/${/nodes#/0/ID}";
    let update = format!("{NODE}/update?version=${{/nodes#/0/Version/Index}}");
    pair.tolerate("node-plugins", "/Description/Engine/Plugins")
        .get(NODE);
    pair.only("/ID")
        .get("/nodes/${/nodes#/0/Description/Hostname}");

    for spec in [
        json!({
            "name": "x",
            "LABELS": { "Zone": "a", "zone": "" },
            "role": "Manager",
            "availability": "PAUSE",
        }),
        json!({
            "Name": "y",
            "Labels": null,
            "Role": "manager",
            "Availability": "drain",
            "Unknown": 1,
        }),
        json!({ "Labels": { "zone": "a" }, "Role": "manager", "Availability": "active" }),
    ] {
        pair.post(&update, spec);
        pair.only("/Spec").get(NODE);
    }

    for filters in [
        r#"{"role":["manager"]}"#,
        r#"{"role":["worker"]}"#,
        r#"{"role":["Worker","MANAGER"]}"#,
        r#"{"name":["node"]}"#,
        r#"{"name":["ode"]}"#,
        r#"{"id":["${/nodes#/0/ID}"]}"#,
        r#"{"id":["-"]}"#,
        r#"{"label":["zone"]}"#,
        r#"{"node.label":["zone"]}"#,
        r#"{"node.label":["zone=a","gpu"]}"#,
        r#"{"node.label":["zone=b"]}"#,
    ] {
        let path = format!("/nodes?filters={filters}");
        if pair.swarm.read(&path)[0].is_object() {
            pair.only("/0/ID");
        }
        pair.get(&path);
    }

    pair.message("nvalid filter 'colour'")
        .get(r#"/nodes?filters={"colour":["red"]}"#);
    pair.tolerate("invalid-input", "status")
        .get(r#"/nodes?filters={"role":["boss"]}"#);
    pair.tolerate("invalid-input", "status")
        .get(r#"/nodes?filters={"membership":["x"]}"#);
    pair.tolerate("filters", "/0")
        .get(r#"/nodes?filters={"membership":{"accepted":true}}"#);

    let spec = json!({ "Role": "manager", "Availability": "active" });
    pair.post(&format!("{NODE}/update?version=1"), spec.clone());
    pair.message("invalid node version")
        .post(&format!("{NODE}/update"), spec.clone());
    pair.post("/nodes/missing/update?version=1", spec.clone());
    pair.post(&update, json!({ "Availability": "active" }));
    pair.post(
        &update,
        json!({ "Role": "manager", "Availability": "asleep" }),
    );
    pair.message("").post(
        &update,
        json!({ "Role": "worker", "Availability": "active" }),
    );
    pair.message("").post(
        &update,
        json!({ "Role": "manager", "Availability": "active", "Labels": [] }),
    );
    pair.post(&update, spec);

    pair.get("/nodes/missing");
    pair.delete("/nodes/missing");
    pair.delete(NODE);
    pair.delete(&format!("{NODE}?force=1"));
}

fn custom_spec() -> Value {
    json!({
        "labels": { "Team": "a" },
        "ORCHESTRATION": { "taskHistoryRetentionLimit": 2 },
        "raft": {
            "snapshotinterval": 5000,
            "KeepOldSnapshots": 2,
            "LogEntriesForSlowFollowers": 1200,
        },
        "Dispatcher": { "HeartbeatPeriod": 7_000_000_000u64 },
        "caconfig": { "nodecertexpiry": 7_200_000_000_000u64 },
    })
}

/// Compares updates of the cluster's spec and rotations of its tokens.
pub fn settings(pair: &mut Pair) {
    let update = "/swarm/update?version=${/swarm#/Version/Index}";
    let limit = |limit: i64| json!({ "Orchestration": { "TaskHistoryRetentionLimit": limit } });
    for spec in [
        json!("${/swarm#/Spec}"),
        custom_spec(),
        limit(-1),
        limit(1000),
        limit(0),
        json!({}),
    ] {
        pair.post(update, spec);
        pair.only("/Spec").get("/swarm");
    }

    let before = tokens(pair);
    pair.post(
        &format!("{update}&rotateWorkerToken=true&rotateManagerToken=true"),
        custom_spec(),
    );
    assert!(
        before
            .iter()
            .zip(tokens(pair))
            .all(|(old, new)| old["Worker"] != new["Worker"])
    );
    pair.only("/Spec").get("/swarm");
    pair.only("/Swarm/Cluster/Spec").get("/info");

    let before = tokens(pair);
    pair.post(&format!("{update}&rotateWorkerToken=true"), custom_spec());
    let after = tokens(pair);
    let [swarm, peer] = [0, 1].map(|side| {
        let body = json!({ "SameManagerToken": before[side]["Manager"] == after[side]["Manager"] });
        Reply {
            status: 200,
            api_version: None,
            body,
        }
    });
    pair.compare("rotation of the worker token", &swarm, &peer);

    let before = tokens(pair);
    pair.post("/swarm/update?version=1&rotateWorkerToken=true", json!({}));
    pair.message("invalid swarm version")
        .post("/swarm/update", json!({}));
    pair.post(update, json!({ "Name": "other" }));
    pair.message("")
        .post(update, json!({ "Raft": { "SnapshotInterval": "often" } }));
    pair.post(
        &format!("{update}&rotateManagerUnlockKey=true"),
        custom_spec(),
    );
    assert_eq!(tokens(pair), before);
    pair.only("/Spec").get("/swarm");

    for autolock in [true, false] {
        let mut spec = custom_spec();
        spec["EncryptionConfig"] = json!({ "AutoLockManagers": autolock });
        pair.post(update, spec);
        pair.only("/Spec/EncryptionConfig").get("/swarm");
    }
    pair.post(update, json!({ "CAConfig": { "ForceRotate": 1 } }));
}

/// Returns the join tokens of Swarm, then those of peer.
fn tokens(pair: &Pair) -> [Value; 2] {
    [&pair.swarm, &pair.peer].map(|server| server.read("/swarm")["JoinTokens"].clone())
}

/// Compares a new cluster with custom settings. Leaves both nodes outside a cluster.
pub fn leave_and_init(pair: &mut Pair) {
    pair.post("/swarm/leave?force=true", json!({}));
    pair.get("/swarm");

    let pools = json!(["10.20.0.0/16", "10.30.0.0/16"]);
    pair.init(json!({
        "spec": custom_spec(),
        "datapathport": 4242,
        "DataPathAddr": "eth0",
        "defaultAddrPool": pools,
        "SUBNETSIZE": 26,
        "availability": "pause",
    }));

    pair.get("/swarm");
    pair.only("/0/Spec").get("/nodes");
    pair.post("/swarm/leave?force=true", json!({}));
}
