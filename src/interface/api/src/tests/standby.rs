//! Tests of the responses about a volume that has a standby. They act as the agents of both copies.

use super::Server;
use super::cluster::Cluster;
use super::views::node_id;
use axum::http::StatusCode;
use peer_core::Core;
use peer_core::io::{Event, Request};
use peer_core::view::VolumeView;
use peer_model::volumes::standby::{
    CopyId, SnapshotReport, StandbyChange, StandbyReport, StandbySupport,
};
use serde_json::json;
use std::time::Duration;

const PRIMARY: CopyId = CopyId(1);

/// The numbers of the nodes that have the copies. The API runs on neither.
struct Placement {
    primary: u8,
    standby: u8,
}

fn volume(core: &Core) -> Option<VolumeView> {
    core.query().volumes().pop()
}

/// Starts the service `orders`, whose volume `data` has a standby that is two seconds old.
fn start_with_standby(cluster: &mut Cluster) -> Placement {
    for n in [2, 3] {
        cluster.handle(node_id(n), Event::StandbySupport(StandbySupport::Available));
    }
    cluster.run(Duration::from_secs(3));

    let mount = json!({ "Type": "volume", "Source": "data", "Target": "/data" });
    cluster.create_service(json!({
        "Name": "orders",
        "Labels": { "peer.standby": "manual" },
        "TaskTemplate": { "ContainerSpec": { "Image": "postgres", "Mounts": [mount] } },
    }));
    cluster.run_until(|core| volume(core).is_some());

    let view = volume(cluster.core()).unwrap();
    let conversion = Request::UpdateStandby {
        volumes: vec![("data".to_owned(), view.index)],
        change: StandbyChange::Enable(PRIMARY),
    };
    cluster.change_through(view.binding.node, conversion);
    cluster.run_until(|core| volume(core).and_then(|view| view.standby?.node).is_some());

    let primary = if view.binding.node == node_id(2) {
        2
    } else {
        3
    };
    let standby = 5 - primary;
    report_standby(cluster, standby);
    Placement { primary, standby }
}

/// Reports the standby on node `n`. The cluster relies on a report for only a few seconds.
fn report_standby(cluster: &mut Cluster, n: u8) {
    let report = StandbyReport {
        copy: CopyId(2),
        source: PRIMARY,
        snapshot: Some(SnapshotReport {
            volumes: ["data".to_owned()].into(),
            age: Duration::from_secs(2),
        }),
        fault: None,
    };
    cluster.handle(node_id(n), Event::Standbys(vec![report]));
}

#[tokio::test]
async fn volume_has_its_standby_and_lag() {
    let server = Server::start(None).await;
    let placement = start_with_standby(&mut server.cluster());

    let volume = server.get("/peer/volumes/data").await.json();

    let lag = Duration::from_nanos(volume["Standby"]["Lag"].as_u64().unwrap());
    assert_eq!(lag.as_secs(), 2);
    let expected = json!({
        "Mode": "manual",
        "State": "current",
        "NodeID": node_id(placement.standby).to_string(),
        "Hostname": format!("node{}", placement.standby),
        "Lag": volume["Standby"]["Lag"],
        "Epoch": 1,
        "Error": "",
    });
    assert_eq!(volume["Standby"], expected);
    server.stop().await;
}

#[tokio::test]
async fn release_and_node_removal_name_the_failover() {
    const RELEASE: &str = "/peer/volumes/data/release";
    const FORCED_FAILOVER: &str = "`peer volume failover --force data`";
    let server = Server::start(None).await;
    let Placement { primary, standby } = start_with_standby(&mut server.cluster());

    let message = server.call("POST", RELEASE, "").await.message();
    assert!(message.contains("`peer volume failover data`"), "{message}");

    server.cluster().power_off(primary);
    server
        .cluster()
        .run_until(|core| !volume(core).unwrap().is_available);
    report_standby(&mut server.cluster(), standby);
    let refusal = server.call("POST", RELEASE, "").await;
    assert_eq!(refusal.status, StatusCode::CONFLICT);
    assert!(refusal.message().contains(FORCED_FAILOVER));

    let node = format!("/nodes/node{primary}?force=1");
    let warnings = server.call("DELETE", &node, "").await.json().to_string();
    assert!(warnings.contains(FORCED_FAILOVER), "{warnings}");

    let forced = server.call("POST", &format!("{RELEASE}?force=1"), "").await;
    assert_eq!(forced.status, StatusCode::OK);
    server.stop().await;
}

#[tokio::test]
async fn deletion_plan_lists_the_standby() {
    let server = Server::start(None).await;
    start_with_standby(&mut server.cluster());
    server.call("DELETE", "/services/orders", "").await;

    let plan = server.get("/peer/deletion-plan?volumes=data").await.json();

    assert_eq!(plan["Volumes"][0]["Hostnames"], json!(["node2", "node3"]));
    server.stop().await;
}
