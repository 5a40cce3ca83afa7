//! HTTP tests of the dashboard on real agents: update stream, actions, authorization and metrics.
//!
//! Rendering is tested separately in a real browser.

use super::client::{DashboardStream, dashboard_link, post_action};
use crate::support::agent::{RunningAgent, config, start_with_config};
use crate::support::cli::{CliCommand, command};
use crate::support::cluster::{deploy, deploy_with_monitor, start_cluster};
use crate::support::{TIMEOUT, free_tcp_addr, http, require_env_var};
use peer_agent::{AgentConfig, DashboardChoice};
use serde_json::{Value, json};

fn running_tasks(stream: &DashboardStream, tag: &str) -> usize {
    let is_running = |t: &&Value| {
        t["phase"] == "running"
            && t["desired"] == "running"
            && t["image"] == format!("demo/greeter:{tag}")
    };
    stream
        .entries_with_prefix("task/")
        .filter(is_running)
        .count()
}

/// Returns the action that rolls a service back to the target that the stream names.
fn rollback(stream: &DashboardStream, id: &str) -> Value {
    let target = &stream.state[&format!("updates/{id}")]["rollbackTarget"];
    json!({"action": "rollback", "service": id, "revision": target["number"]})
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_shows_cluster_state_and_applies_actions() {
    let demo = start_cluster(3).await;
    let (addr, token) = dashboard_link(&demo, 1);
    let mut stream = DashboardStream::open(addr).await;
    stream
        .read_until("three nodes", |s| {
            s.entries_with_prefix("node/")
                .filter(|n| n["status"] == "ready")
                .count()
                == 3
        })
        .await;
    assert_eq!(
        stream
            .entries_with_prefix("node/")
            .filter(|n| n["leader"] == true)
            .count(),
        1
    );

    let id = deploy(&demo, 2).await;
    stream
        .read_until("two replicas", |s| running_tasks(s, "1") == 2)
        .await;
    assert!(
        !stream.text.contains("SECRET"),
        "the stream must not expose environment variables"
    );

    // Actions on another node's dashboard are visible on this one.
    let (other, other_token) = dashboard_link(&demo, 2);
    let post_action = |action: Value| post_action(other, &other_token, action);
    assert_eq!(
        post_action(json!({"action": "scale", "service": id, "replicas": 4}))
            .await
            .status,
        200
    );
    stream
        .read_until("four replicas", |s| running_tasks(s, "1") == 4)
        .await;

    assert_eq!(
        post_action(json!({"action": "update-image", "service": id, "image": "demo/greeter:2"}))
            .await
            .status,
        200
    );
    stream
        .read_until("the new version", |s| running_tasks(s, "2") == 4)
        .await;

    assert_eq!(post_action(rollback(&stream, &id)).await.status, 200);
    stream
        .read_until("the old version again", |s| running_tasks(s, "1") == 4)
        .await;

    let node = stream
        .entries_with_prefix("node/")
        .find(|n| n["name"] == "node3")
        .unwrap()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        post_action(json!({"action": "availability", "node": node, "availability": "drain"}))
            .await
            .status,
        200
    );
    stream
        .read_until("node3 is empty", |s| {
            running_tasks(s, "1") == 4
                && s.entries_with_prefix("task/")
                    .filter(|t| t["desired"] == "running")
                    .all(|t| t["node"] != node.as_str())
        })
        .await;

    // The stream also carries cluster events.
    let is_event = |e: &Value, kind: &str, action: &str| {
        e["Type"] == kind && e["Action"].as_str().unwrap().ends_with(action)
    };
    stream
        .read_until("the cluster events", |s| {
            let has_event = |kind: &str, action: &str| {
                s.events
                    .iter()
                    .any(|e| is_event(e, kind, action) && e["scope"] == "swarm")
            };
            // The rollback may have started before the update completed.
            has_event("service", "create")
                && has_event("rollout", "completed")
                && has_event("task", "update")
        })
        .await;

    // One dashboard shows each node's own report of its peers and their round-trip times.
    let ids: Vec<String> = stream
        .entries_with_prefix("node/")
        .map(|n| n["id"].as_str().unwrap().to_owned())
        .collect();
    let local_id = stream.state["cluster"]["self"].clone();
    for id in &ids {
        let network = http::get(&format!("/network/{id}"))
            .send(addr)
            .await
            .expect_json(200);
        assert_eq!(network["error"], Value::Null, "{network}");

        let rows = network["peers"].as_array().unwrap();
        let peer_ids: std::collections::BTreeSet<&str> = rows
            .iter()
            .map(|row| row["node"].as_str().unwrap())
            .collect();
        let others = ids
            .iter()
            .filter(|other| *other != id)
            .map(String::as_str)
            .collect();
        assert_eq!(
            peer_ids, others,
            "a node should list all nodes except itself"
        );

        for row in rows.iter().chain(
            network["localView"]
                .as_object()
                .map(|_| &network["localView"]),
        ) {
            assert!(
                row["lastSeen"].as_u64().is_some_and(|ms| ms < 60_000),
                "{row}"
            );
            assert!(
                row["rtt"]
                    .as_f64()
                    .is_some_and(|ms| ms > 0.0 && ms < 5_000.0),
                "{row}"
            );
            assert_eq!(
                (&row["suspicionTimeout"], &row["unresponsive"]),
                (&Value::Null, &json!(false)),
                "{row}"
            );
        }

        // The last contact between the dashboard's node and the requested node.
        assert_eq!(
            network["localView"]["node"],
            if *id == local_id {
                Value::Null
            } else {
                json!(id)
            }
        );
    }

    let response = http::get("/network/1111111111111111111111111")
        .send(addr)
        .await;
    assert_eq!(response.status, 404, "{response:?}");

    // CPU and memory usage, where the platform reports it. All nodes share this machine.
    if cfg!(target_os = "linux") {
        let has_stats = |stats: &&Value| {
            ["cpu", "memory"]
                .iter()
                .all(|resource| stats[resource].is_array())
        };
        stream
            .read_until("the node stats", |s| {
                s.entries_with_prefix("usage/").filter(has_stats).count() == 3
            })
            .await;
        for stats in stream.entries_with_prefix("usage/") {
            let number = |pointer: &str| stats.pointer(pointer).unwrap().as_u64().unwrap();
            assert!(
                number("/cpu/0") <= number("/cpu/1") && number("/cpu/1") >= 1_000,
                "{stats}"
            );
            assert!(
                number("/memory/0") > 0 && number("/memory/0") < number("/memory/1"),
                "{stats}"
            );
        }
    }

    // The lease cannot be older than the cluster.
    let since = stream.state["cluster"]["leaderSince"].as_u64().unwrap();
    let created = stream.state["cluster"]["created"].as_u64().unwrap();
    assert!(
        since / 1_000 >= created / 1_000 && since < created + 600_000,
        "{since} {created}"
    );

    // The accumulated changes equal the snapshot that a new client receives.
    let fresh = DashboardStream::open(addr).await;
    stream
        .read_until("the stream matches a new snapshot", |s| {
            s.state == fresh.state
        })
        .await;

    // The revision history requires the token.
    let revisions = http::get(&format!("/history/{id}"))
        .token(&token)
        .send(addr)
        .await
        .expect_json(200);
    assert_eq!(
        revisions
            .as_array()
            .unwrap()
            .iter()
            .filter(|r| r["current"] == true)
            .count(),
        1
    );
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn action_without_token_or_with_bad_input_is_rejected() {
    let demo = start_cluster(1).await;
    let (addr, token) = dashboard_link(&demo, 0);
    let id = deploy(&demo, 1).await;
    let scale = json!({"action": "scale", "service": id, "replicas": 2});

    for wrong_token in [None, Some("guess"), Some("")] {
        let send = |request: http::Request| match wrong_token {
            Some(token) => request.token(token).send(addr),
            None => request.send(addr),
        };
        let response = send(http::post("/actions", &scale)).await;
        assert!(
            response.status == 401 && response.body.contains("peer dashboard"),
            "{response:?}"
        );
        assert_eq!(send(http::get(&format!("/history/{id}"))).await.status, 401);
    }

    let post_action = |action: Value| post_action(addr, &token, action);
    let unknown_id = "1111111111111111111111111";
    for (body, expected) in [
        (json!({"action": "explode"}), "explode"),
        (json!({"action": "scale", "service": id}), "replicas"),
        (
            json!({"action": "scale", "service": id, "replicas": -1}),
            "expected u32",
        ),
        (
            json!({"action": "scale", "service": unknown_id, "replicas": 1}),
            "not found",
        ),
        (
            json!({"action": "update-image", "service": id, "image": "Not An Image"}),
            "Image",
        ),
        (json!({"action": "resume", "service": id}), "is not paused"),
        (
            json!({"action": "availability", "node": unknown_id, "availability": "asleep"}),
            "asleep",
        ),
        (json!("scale"), "expected"),
    ] {
        let http::Response {
            status,
            body: response,
        } = post_action(body.clone()).await;
        assert!(
            (400..500).contains(&status) && response.contains(expected),
            "{body}: {status} {response}"
        );
    }

    let replicas = demo
        .query(0, |core| core.query().services()[0].desired)
        .await;
    assert_eq!(replicas, 1, "rejected actions must change nothing");
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn down_node_is_shown_with_last_seen_time() {
    let mut demo = start_cluster(3).await;
    let (addr, _) = dashboard_link(&demo, 0);
    let mut stream = DashboardStream::open(addr).await;
    stream
        .read_until("three nodes", |s| {
            s.entries_with_prefix("node/")
                .filter(|n| n["status"] == "ready")
                .count()
                == 3
        })
        .await;
    assert!(
        stream
            .entries_with_prefix("node/")
            .all(|n| n["lastSeen"].is_null()),
        "a ready node should have no last-seen time"
    );

    let killed_id = demo.agent(2).node.to_string();
    let now = || u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap();
    let before = now();
    demo.kill(2).await;
    let killed_node = |s: &DashboardStream| s.state[&format!("node/{killed_id}")].clone();
    stream
        .read_until("the node is down", |s| killed_node(s)["status"] == "down")
        .await;
    let last_seen = killed_node(&stream)["lastSeen"].as_u64().expect("a time");
    assert!(
        last_seen + 10_000 > before && last_seen <= now(),
        "{last_seen}, killed at {before}"
    );

    stream
        .read_until("the stats of the down node are removed", |s| {
            !s.state.contains_key(&format!("usage/{killed_id}"))
        })
        .await;

    // The peers of a down node are unavailable, and the response gives the reason. The last contact
    // with the local node is still reported.
    let network = http::get(&format!("/network/{killed_id}"))
        .send(addr)
        .await
        .expect_json(200);
    assert_eq!(network["peers"], Value::Null, "{network}");
    assert!(
        network["error"]
            .as_str()
            .is_some_and(|reason| !reason.is_empty()),
        "{network}"
    );
    assert_eq!(network["localView"]["node"], killed_id.as_str());

    demo.restart(2).await.unwrap();
    stream
        .read_until("the node is ready again", |s| {
            killed_node(s)["status"] == "ready" && killed_node(s)["lastSeen"].is_null()
        })
        .await;
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resume_action_retries_paused_update() {
    let demo = start_cluster(1).await;
    let (addr, token) = dashboard_link(&demo, 0);
    // On a busy machine, the bad task's exit can be reported late.
    let id = deploy_with_monitor(&demo, 2, TIMEOUT).await;
    let mut stream = DashboardStream::open(addr).await;
    stream
        .read_until("two replicas", |s| running_tasks(s, "1") == 2)
        .await;

    let post_action = |action: Value| post_action(addr, &token, action);
    assert_eq!(
        post_action(json!({"action": "update-image", "service": id, "image": "demo/greeter:bad"}))
            .await
            .status,
        200
    );
    let rollout = |s: &DashboardStream| s.state[&format!("service/{id}")]["rollout"].clone();
    stream
        .read_until("a pause", |s| {
            rollout(s)["state"] == "paused" && running_tasks(s, "1") == 2
        })
        .await;
    let is_bad_task = |t: &&Value| t["image"] == "demo/greeter:bad" && t["desired"] == "running";
    stream
        .read_until("the failed tasks are replaced", |s| {
            s.entries_with_prefix("task/").filter(is_bad_task).count() == 0
        })
        .await;

    // The metric includes the failure that paused the rollout.
    let text = http::get("/metrics").send(addr).await.body;
    let failures = text
        .lines()
        .find_map(|line| line.strip_prefix("peer_rollout_task_failures_total "))
        .unwrap();
    assert!(failures.parse::<u64>().unwrap() >= 1, "{failures}");

    let first_started = rollout(&stream)["started"].clone();
    assert_eq!(
        post_action(json!({"action": "resume", "service": id}))
            .await
            .status,
        200
    );
    // The image is still broken, so the rollout pauses again.
    stream
        .read_until("the second attempt pauses", |s| {
            rollout(s)["state"] == "paused" && rollout(s)["started"] != first_started
        })
        .await;

    // The rollback skips both failed attempts.
    assert_eq!(post_action(rollback(&stream, &id)).await.status, 200);
    stream
        .read_until("the original image runs again", |s| {
            rollout(s)["state"] == "rollback_completed"
                && running_tasks(s, "1") == 2
                && s.state[&format!("service/{id}")]["image"] == "demo/greeter:1"
        })
        .await;
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn down_node_is_condition_and_its_tasks_are_not_counted() {
    let mut demo = start_cluster(3).await;
    deploy(&demo, 3).await;
    let (addr, _) = dashboard_link(&demo, 0);
    let wait_for_metrics = async |lines: &[&str]| {
        crate::support::wait_until("the metrics have the lines", async || {
            let text = to_prometheus_format(&http::get("/metrics").send(addr).await.body);
            if lines.iter().all(|line| text.contains(line)) {
                Ok(())
            } else {
                Err(text)
            }
        })
        .await;
    };
    wait_for_metrics(&["peer_voter_set_size 3", r#"running{service="greeters"} 3"#]).await;

    demo.kill(2).await;
    let mut stream = DashboardStream::open(addr).await;
    stream
        .read_until("the node's condition", |s| {
            let cluster = s.state.get("cluster");
            cluster.is_some_and(|cluster| cluster["conditions"][0]["Kind"] == "node-down")
        })
        .await;

    // The lost task is replaced, and its last report no longer counts.
    wait_for_metrics(&[
        r#"peer_condition{kind="node-down",severity="error",subject_kind="node",subject="node3"} 1"#,
        r#"running{service="greeters"} 3"#,
    ])
    .await;
    let text = to_prometheus_format(&http::get("/metrics").send(addr).await.body);
    let running: u32 = text
        .lines()
        .filter(|line| line.starts_with(r#"peer_tasks{phase="running""#))
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap())
        .sum();
    assert_eq!(running, 3, "{text}");
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_are_valid_prometheus_text_with_correct_values() {
    let demo = start_cluster(2).await;
    let id = deploy(&demo, 3).await;
    let (addr, _) = dashboard_link(&demo, 0);
    let mut stream = DashboardStream::open(addr).await;
    stream
        .read_until("three replicas", |s| running_tasks(s, "1") == 3)
        .await;
    let http::Response { status, body: text } = http::get("/metrics").send(addr).await;
    assert_eq!(status, 200);

    let body = text
        .strip_suffix("# EOF\n")
        .expect("OpenMetrics text ends with an EOF marker");
    let mut kinds = std::collections::BTreeMap::new();
    for line in body.lines() {
        if let Some(comment) = line.strip_prefix("# TYPE ") {
            let (name, kind) = comment.split_once(' ').unwrap();
            assert!(
                kinds.insert(name, kind).is_none(),
                "{name} is declared twice"
            );
            continue;
        }

        if line.starts_with("# HELP ") {
            continue;
        }

        let (series, value) = line.rsplit_once(' ').unwrap();
        let series = series.split('{').next().unwrap();
        let base_name = ["_bucket", "_sum", "_count"]
            .iter()
            .find_map(|suffix| series.strip_suffix(suffix));
        let name = base_name
            .filter(|name| kinds.get(name) == Some(&"histogram"))
            .unwrap_or(series);
        // OpenMetrics declares a counter without the suffix of its samples.
        let name = name.strip_suffix("_total").unwrap_or(name);
        assert!(name.starts_with("peer_"), "{line}");

        let kind = kinds
            .get(name)
            .unwrap_or_else(|| panic!("{line} has no type"));
        assert_eq!(*kind == "counter", series.ends_with("_total"), "{line}");
        assert!(value.parse::<f64>().is_ok(), "{line}");
    }

    for line in [
        "peer_members{state=\"alive\"} 2",
        "peer_service_replicas_running{service=\"greeters\"} 3",
        "peer_service_replicas_desired{service=\"greeters\"} 3",
        "peer_quorum 1",
        // The requests are the join token, the second node's admission and the service.
        "peer_request_seconds_count{result=\"applied\"} 3",
        "peer_engine_call_errors_total{call=\"create\"} 0",
        "# TYPE peer_mesh_connections counter",
        "# TYPE peer_mesh_failures counter",
        "# TYPE peer_mesh_connections_open gauge",
        "# TYPE peer_route_requests counter",
        "# TYPE peer_route_request_seconds histogram",
        "# TYPE peer_certificate_expiry_timestamp_seconds gauge",
    ] {
        assert!(
            text.lines().any(|l| l == line),
            "{line} is missing in\n{text}"
        );
    }

    let value = |name: &str| {
        let line = text
            .lines()
            .find_map(|l| l.strip_prefix(&format!("{name} ")));
        line.unwrap_or_else(|| panic!("no {name} in\n{text}"))
            .parse::<f64>()
            .unwrap()
    };
    assert!(value("peer_leader_age_seconds") > 0.0);
    assert!(
        value("peer_leader_changes_total") >= 1.0 && value("peer_local_health_multiplier") >= 1.0
    );
    assert!(value("peer_links") >= 1.0);
    assert!(value("peer_suspicions_total") >= value("peer_suspicions_refuted_total"));
    assert!(value("peer_engine_call_seconds_sum{call=\"create\"}") > 0.0);

    for family in ["membership", "records"] {
        for direction in ["sent", "received"] {
            let labels = format!("{{direction=\"{direction}\",family=\"{family}\"}}");
            assert!(value(&format!("peer_messages_total{labels}")) > 0.0);
            assert!(value(&format!("peer_message_bytes_total{labels}")) > 10.0);
        }
    }
    value("peer_replication_lag_records{node=\"node2\"}");

    let memory = text
        .lines()
        .find_map(|l| l.strip_prefix("peer_process_resident_memory_bytes "))
        .unwrap();
    assert!(memory.parse::<u64>().unwrap() > 1 << 20);
    assert!(
        !text.contains(&id),
        "series should be labelled by name, not by id"
    );
    demo.shutdown().await;
}

/// Returns the metric names in `text`, without the `peer_` prefix and histogram suffixes.
fn metric_names_in(text: &str) -> std::collections::BTreeSet<String> {
    let names = text.split("peer_").skip(1).map(|rest| {
        let name: String = rest
            .chars()
            .take_while(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || *c == '_')
            .collect();
        let base_name = ["_bucket", "_sum", "_count"]
            .iter()
            .find_map(|suffix| name.strip_suffix(suffix));
        base_name.map_or_else(|| name.clone(), str::to_owned)
    });
    names.collect()
}

/// Converts OpenMetrics text to the older Prometheus format, which is all that `promtool` reads.
/// That format declares a counter with its `_total` suffix.
fn to_prometheus_format(text: &str) -> String {
    let counters = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"));
    counters.fold(text.to_owned(), |text, name| {
        text.replace(&format!("# HELP {name} "), &format!("# HELP {name}_total "))
            .replace(&format!("# TYPE {name} "), &format!("# TYPE {name}_total "))
    })
}

/// The Grafana dashboard and alert rules in `deploy/` may only query metrics that exist.
#[tokio::test(flavor = "multi_thread")]
async fn grafana_dashboard_and_alerts_query_only_exported_metrics() {
    let demo = start_cluster(1).await;
    let (addr, _) = dashboard_link(&demo, 0);
    let text = to_prometheus_format(&http::get("/metrics").send(addr).await.body);
    let exported: std::collections::BTreeSet<&str> = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE peer_")?.split(' ').next())
        .collect();

    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy");
    for (file, min_count) in [("grafana/peer.json", 25), ("prometheus/peer.rules.yml", 12)] {
        let text = std::fs::read_to_string(root.join(file)).unwrap();
        let queried = metric_names_in(&text);
        assert!(queried.len() >= min_count, "{file}: {queried:?}");
        let missing: Vec<_> = queried
            .iter()
            .filter(|name| !exported.contains(name.as_str()))
            .collect();
        assert!(
            missing.is_empty(),
            "{file} queries unknown metrics {missing:?}"
        );
    }

    let dashboard = std::fs::read_to_string(root.join("grafana/peer.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    assert!(dashboard["panels"].as_array().unwrap().len() > 20);

    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn promtool_accepts_metrics_and_alert_rules() {
    let promtool = require_env_var("PROMTOOL");
    let demo = start_cluster(1).await;
    let (addr, _) = dashboard_link(&demo, 0);
    let text = to_prometheus_format(&http::get("/metrics").send(addr).await.body);

    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy");
    command(&promtool, &root)
        .words("check rules prometheus/peer.rules.yml")
        .run()
        .await
        .expect_success();

    let metrics = demo.dir().join("metrics.txt");
    std::fs::write(&metrics, &text).unwrap();
    let metrics = std::fs::File::open(metrics).unwrap();
    command(&promtool, &root)
        .words("check metrics")
        .stdin(metrics)
        .run()
        .await
        .expect_success();
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn default_dashboard_keeps_its_saved_port_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let config = AgentConfig {
        dashboard: DashboardChoice::Default,
        ..config(dir.path(), 1)
    };
    let file = config.data_dir.join("dashboard-addr");
    let serves_on = |node: &RunningAgent, addr: &str| {
        let url = node.agent.dashboard_url.as_ref().unwrap();
        url.starts_with(&format!("http://{addr}/"))
    };

    let node = start_with_config(config).await;
    assert!(serves_on(&node, &std::fs::read_to_string(&file).unwrap()));

    // Another test could take the first port during the restart.
    let reserved = free_tcp_addr(1).to_string();
    std::fs::write(&file, &reserved).unwrap();
    let node = node.restart().await;
    assert!(serves_on(&node, &reserved));
    node.agent.kill().await;
}
