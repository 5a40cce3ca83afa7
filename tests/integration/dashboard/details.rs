//! Tests of the dashboard's data for canary releases, stacks, usage charts and logs.

use super::client::{DashboardStream, dashboard_link, post_action};
use crate::support::cluster::{deploy, start_cluster};
use crate::support::http::{self, ResponseStream};
use crate::support::{TIMEOUT, wait_until};
use peer_core::io::Request;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use tokio::time::timeout;

const UNKNOWN_ID: &str = "1111111111111111111111111";

#[tokio::test(flavor = "multi_thread")]
async fn canary_of_stack_service_is_shown_promoted_and_aborted() {
    let demo = start_cluster(1).await;
    let (addr, token) = dashboard_link(&demo, 0);
    let stack = "com.docker.stack.namespace";
    let network = json!({"Name": "shop_front", "Driver": "overlay", "Labels": {stack: "shop"}});
    let network = http::post("/networks/create", &network)
        .send(&demo.socket(0))
        .await
        .expect_json(201)["Id"]
        .clone();

    let mount =
        json!({"Type": "volume", "Source": "shop_pages", "Target": "/pages", "ReadOnly": true});
    let spec = json!({
        "Name": "shop_web",
        "Mode": {"Replicated": {"Replicas": 2}},
        "Labels": {stack: "shop", "peer.canary": "10:manual,50:manual"},
        "TaskTemplate": {
            "ContainerSpec": {"Image": "demo/greeter:1", "Mounts": [mount]},
            "Networks": [{"Target": "shop_front"}],
        },
    });
    let create = Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };
    let id = demo.request(0, create).await.unwrap().id;

    let key = format!("service/{id}");
    let path = format!("/canary/{id}");
    let mut stream = DashboardStream::open(addr).await;
    stream
        .read_until("the service runs", |s| {
            s.state
                .get(&key)
                .is_some_and(|service| service["running"] == 2)
        })
        .await;

    let service = &stream.state[&key];
    assert_eq!(
        [&service["stack"], &service["networks"], &service["volumes"]],
        [&json!("shop"), &json!([network]), &json!(["shop_pages"])]
    );
    assert!(
        service["virtualIps"][network.as_str().unwrap()].is_string(),
        "{service}"
    );
    assert_eq!(
        stream.state[&format!("network/{}", network.as_str().unwrap())]["stack"],
        "shop"
    );
    assert_eq!(http::get(&path).send(addr).await.status, 404);

    let update = json!({"action": "update-image", "service": id, "image": "demo/greeter:2"});
    post_action(addr, &token, update).await.expect_json(200);
    let waits_at = |s: &DashboardStream, percent: u8| {
        s.state[&key]["canary"]["Percent"] == percent
            && s.state[&key]["canary"]["State"] == "waiting"
    };
    stream
        .read_until("the first step", |s| waits_at(s, 10))
        .await;
    let is_canary = |task: &Value| task["canary"] == true && task["image"] == "demo/greeter:2";
    stream
        .read_until("a canary task", |s| {
            s.entries_with_prefix("task/").any(is_canary)
        })
        .await;

    for action in ["promote", "abort"] {
        assert_eq!(
            http::post("/actions", &json!({"action": action, "service": id}))
                .send(addr)
                .await
                .status,
            401
        );
    }

    post_action(
        addr,
        &token,
        json!({"action": "promote", "service": id, "step": 0}),
    )
    .await
    .expect_json(200);
    stream
        .read_until("the second step", |s| waits_at(s, 50))
        .await;

    post_action(addr, &token, json!({"action": "abort", "service": id}))
        .await
        .expect_json(200);
    stream
        .read_until("the abort", |s| {
            s.state[&key]["canary"]["State"] == "aborted"
        })
        .await;

    let release = http::get(&path).send(addr).await.expect_json(200);
    assert_eq!(
        release["StableRevision"],
        json!({"Number": 1, "Image": "demo/greeter:1"})
    );
    assert_eq!(
        release["CanaryRevision"],
        json!({"Number": 2, "Image": "demo/greeter:2"})
    );
    assert_eq!(http::get(&path).token("wrong").send(addr).await.status, 401);
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_history_sums_nodes_and_names_missing_ones() {
    let mut demo = start_cluster(2).await;
    let (addr, _) = dashboard_link(&demo, 0);
    let id = deploy(&demo, 2).await;
    let path = format!("/usage/services/{id}");
    let chart = async |path: &str| http::get(path).send(addr).await.expect_json(200);
    let newest = |chart: &Value, name: &str| {
        chart[name]
            .as_array()
            .unwrap()
            .last()
            .and_then(Value::as_u64)
    };

    // The built-in engine reports 12 MiB for an idle container.
    wait_until("the memory of both tasks", async || {
        let chart = chart(&path).await;
        if newest(&chart, "memory") == Some(24 << 20) && chart["simulated"] == true {
            Ok(())
        } else {
            Err(chart.to_string())
        }
    })
    .await;

    let other = demo.query(1, |core| core.query().cluster().node).await;
    let machine = chart(&format!("/usage/nodes/{other}")).await;
    assert!(
        newest(&machine, "memory").unwrap() <= machine["memoryTotal"].as_u64().unwrap(),
        "{machine}"
    );
    assert_eq!(
        (&machine["simulated"], &machine["missing"]),
        (&json!(false), &json!([]))
    );

    demo.kill(1).await;
    let partial = chart(&path).await;
    assert_eq!(partial["missing"][0]["name"], "node2", "{partial}");
    assert!(newest(&partial, "memory").is_some(), "{partial}");

    for kind in ["nodes", "services"] {
        let request = || http::get(&format!("/usage/{kind}/{UNKNOWN_ID}"));
        assert_eq!(request().send(addr).await.status, 404);
        assert_eq!(request().token("wrong").send(addr).await.status, 401);
    }
    demo.shutdown().await;
}

/// Reads log events until `count` further tasks have logged their start.
async fn read_starts(logs: &mut ResponseStream, count: usize) {
    let mut tasks = BTreeSet::new();
    while tasks.len() < count {
        let line = logs.next_line().await.expect("the stream should stay open");
        let rows: Vec<Value> =
            serde_json::from_str(line.strip_prefix("data: ").unwrap_or("[]")).unwrap();
        let starts = rows.iter().filter(|row| {
            row["text"]
                .as_str()
                .is_some_and(|text| text.contains("listening"))
        });
        tasks.extend(starts.map(|row| row["task"].to_string()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn followed_logs_include_new_tasks_and_are_limited() {
    let demo = start_cluster(2).await;
    let (addr, token) = dashboard_link(&demo, 0);
    let id = deploy(&demo, 2).await;
    let mut stream = DashboardStream::open(addr).await;
    let running = |s: &DashboardStream| {
        s.entries_with_prefix("task/")
            .filter(|t| t["phase"] == "running")
            .count()
    };
    stream.read_until("two replicas", |s| running(s) == 2).await;

    let path = format!("/logs/services/{id}");
    assert_eq!(http::get(&path).send(addr).await.status, 401);
    assert_eq!(
        http::get(&format!("/logs/services/{UNKNOWN_ID}"))
            .token(&token)
            .send(addr)
            .await
            .status,
        404
    );

    let follow = async || http::get(&path).token(&token).stream(addr).await;
    let mut logs = follow().await;
    timeout(TIMEOUT, read_starts(&mut logs, 2))
        .await
        .expect("the lines of both nodes");

    post_action(
        addr,
        &token,
        json!({"action": "scale", "service": id, "replicas": 3}),
    )
    .await
    .expect_json(200);
    timeout(TIMEOUT, read_starts(&mut logs, 1))
        .await
        .expect("the line of the new task");

    let mut others = Vec::new();
    for _ in 1..32 {
        others.push(follow().await);
    }
    assert_eq!(
        (others.last().unwrap().status, follow().await.status),
        (200, 503)
    );

    drop(others);
    wait_until("a client can follow again", async || {
        match follow().await.status {
            200 => Ok(()),
            status => Err(status.to_string()),
        }
    })
    .await;
    demo.shutdown().await;
}
