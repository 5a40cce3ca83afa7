//! HTTP tests of the dashboard on real agents: update stream, actions, authorization and metrics.
//!
//! Rendering is tested separately in a real browser.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod page_support;

use page_support::{Stream, deploy, http, link_of};
use peer_demo::Demo;
use serde_json::{Value, json};

/// Reads the stream until its state satisfies the predicate.
async fn until(stream: &mut Stream, what: &str, is_so: impl Fn(&Stream) -> bool) {
    while !is_so(stream) {
        assert!(stream.next().await, "the stream ended before: {what}");
    }
}

fn running(stream: &Stream, tag: &str) -> usize {
    let runs = |t: &&Value| {
        t["phase"] == "running" && t["desired"] == "running" && t["image"] == format!("demo/greeter:{tag}")
    };
    stream.all("task/").filter(runs).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_shows_and_changes_the_cluster_as_it_is() {
    let demo = Demo::start(3).await.unwrap();
    demo.wait_formed(3).await.unwrap();
    let (addr, token) = link_of(&demo, 1);
    let mut stream = Stream::open(addr, None).await;
    until(&mut stream, "three nodes", |s| s.all("node/").filter(|n| n["status"] == "ready").count() == 3).await;
    assert_eq!(stream.all("node/").filter(|n| n["leader"] == true).count(), 1);

    let id = deploy(&demo, 2).await;
    until(&mut stream, "two replicas", |s| running(s, "1") == 2).await;
    assert!(!stream.text.contains("SECRET"), "the stream must not expose environment variables");

    // Actions on another node's dashboard are visible on this one.
    let (other, other_token) = link_of(&demo, 2);
    let act = |body: Value| http(other, "POST", "/actions", Some(&other_token), Some(body));
    assert_eq!(act(json!({"action": "scale", "service": id, "replicas": 4})).await.0, 200);
    until(&mut stream, "four replicas", |s| running(s, "1") == 4).await;
    assert_eq!(act(json!({"action": "update-image", "service": id, "image": "demo/greeter:2"})).await.0, 200);
    until(&mut stream, "the new version", |s| running(s, "2") == 4).await;
    assert_eq!(act(json!({"action": "rollback", "service": id})).await.0, 200);
    until(&mut stream, "the old version again", |s| running(s, "1") == 4).await;
    let node = stream.all("node/").find(|n| n["name"] == "node3").unwrap()["id"].as_str().unwrap().to_owned();
    assert_eq!(act(json!({"action": "availability", "node": node, "availability": "drain"})).await.0, 200);
    until(&mut stream, "node3 is empty", |s| {
        running(s, "1") == 4 && s.all("task/").filter(|t| t["desired"] == "running").all(|t| t["node"] != node.as_str())
    })
    .await;

    // The stream also carries cluster events.
    let is = |e: &Value, kind: &str, action: &str| e["Type"] == kind && e["Action"].as_str().unwrap().ends_with(action);
    until(&mut stream, "the cluster events", |s| {
        let told = |kind: &str, action: &str| s.happened.iter().any(|e| is(e, kind, action) && e["scope"] == "swarm");
        // The rollback may have started before the update completed.
        told("service", "create") && told("rollout", "completed") && told("task", "update")
    })
    .await;

    // One dashboard shows each node's own report of its peers and their round-trip times.
    let ids: Vec<String> = stream.all("node/").map(|n| n["id"].as_str().unwrap().to_owned()).collect();
    let this = stream.seen["cluster"]["self"].clone();
    for id in &ids {
        let (status, near) = http(addr, "GET", &format!("/network/{id}"), None, None).await;
        let near: Value = serde_json::from_str(&near).unwrap();
        assert_eq!((status, &near["error"]), (200, &Value::Null), "{near}");
        let rows = near["peers"].as_array().unwrap();
        let heard: std::collections::BTreeSet<&str> = rows.iter().map(|row| row["node"].as_str().unwrap()).collect();
        let others = ids.iter().filter(|other| *other != id).map(String::as_str).collect();
        assert_eq!(heard, others, "a node should list all nodes except itself");
        for row in rows.iter().chain(near["localView"].as_object().map(|_| &near["localView"])) {
            assert!(row["lastSeen"].as_u64().is_some_and(|ms| ms < 60_000), "{row}");
            assert!(row["rtt"].as_f64().is_some_and(|ms| ms > 0.0 && ms < 5_000.0), "{row}");
            assert_eq!((&row["suspicionTimeout"], &row["unresponsive"]), (&Value::Null, &json!(false)), "{row}");
        }
        // The last contact between the dashboard's node and the requested node.
        assert_eq!(near["localView"]["node"], if *id == this { Value::Null } else { json!(id) });
    }
    let nobody = http(addr, "GET", "/network/1111111111111111111111111", None, None).await;
    assert_eq!(nobody.0, 404, "{}", nobody.1);

    // CPU and memory usage, where the platform reports it. All nodes share this machine.
    if cfg!(target_os = "linux") {
        let told = |u: &&Value| ["cpu", "memory"].iter().all(|what| u[what].is_array());
        until(&mut stream, "the node stats", |s| s.all("usage/").filter(told).count() == 3).await;
        for u in stream.all("usage/") {
            let number = |pointer: &str| u.pointer(pointer).unwrap().as_u64().unwrap();
            assert!(number("/cpu/0") <= number("/cpu/1") && number("/cpu/1") >= 1_000, "{u}");
            assert!(number("/memory/0") > 0 && number("/memory/0") < number("/memory/1"), "{u}");
        }
    }
    // The lease cannot be older than the cluster.
    let (since, created) =
        (stream.seen["cluster"]["leaderSince"].as_u64().unwrap(), stream.seen["cluster"]["created"].as_u64().unwrap());
    assert!(since / 1_000 >= created / 1_000 && since < created + 600_000, "{since} {created}");

    // Logs require the token because they may contain secrets.
    let path = format!("/logs/{id}");
    assert_eq!(http(addr, "GET", &path, None, None).await.0, 401);
    let (status, said) = http(addr, "GET", &path, Some(&token), None).await;
    let said: Value = serde_json::from_str(&said).unwrap();
    assert_eq!((status, &said["complete"]), (200, &json!(true)));
    assert!(!said["lines"].as_array().unwrap().is_empty(), "{said}");
    let nobody = http(addr, "GET", "/logs/1111111111111111111111111", Some(&token), None).await;
    assert_eq!(nobody.0, 404, "{}", nobody.1);

    // The accumulated changes equal the snapshot that a new client receives.
    let fresh = Stream::open(addr, None).await;
    until(&mut stream, "the stream matches a new snapshot", |s| s.seen == fresh.seen).await;

    // The revision history requires the token.
    let (status, revisions) = http(addr, "GET", &format!("/history/{id}"), Some(&token), None).await;
    let revisions: Value = serde_json::from_str(&revisions).unwrap();
    assert_eq!(status, 200);
    assert_eq!(revisions.as_array().unwrap().iter().filter(|r| r["current"] == true).count(), 1);
    demo.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_changes_anything_without_the_token_and_bad_input_is_told() {
    let demo = Demo::start(1).await.unwrap();
    demo.wait_formed(1).await.unwrap();
    let (addr, token) = link_of(&demo, 0);
    let id = deploy(&demo, 1).await;
    let scale = json!({"action": "scale", "service": id, "replicas": 2});
    for guess in [None, Some("guess"), Some("")] {
        let (status, said) = http(addr, "POST", "/actions", guess, Some(scale.clone())).await;
        assert_eq!(status, 401, "{said}");
        assert!(said.contains("peer dashboard"), "{said}");
        assert_eq!(http(addr, "GET", &format!("/history/{id}"), guess, None).await.0, 401);
    }
    let act = |body: Value| http(addr, "POST", "/actions", Some(&token), Some(body));
    let nobody = "1111111111111111111111111";
    for (body, word) in [
        (json!({"action": "explode"}), "explode"),
        (json!({"action": "scale", "service": id}), "replicas"),
        (json!({"action": "scale", "service": id, "replicas": -1}), "expected u32"),
        (json!({"action": "scale", "service": nobody, "replicas": 1}), "not found"),
        (json!({"action": "update-image", "service": id, "image": "Not An Image"}), "Image"),
        (json!({"action": "resume", "service": id}), "isn't paused"),
        (json!({"action": "availability", "node": nobody, "availability": "asleep"}), "asleep"),
        (json!("scale"), "expected"),
    ] {
        let (status, said) = act(body.clone()).await;
        assert!((400..500).contains(&status) && said.contains(word), "{body}: {status} {said}");
    }
    let replicas = demo.agent(0).unwrap().handle.query(|core| core.services()[0].desired).await.unwrap();
    assert_eq!(replicas, 1, "rejected actions must change nothing");
    demo.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_cut_off_is_shown_with_the_time_when_it_was_last_heard() {
    let mut demo = Demo::start(3).await.unwrap();
    demo.wait_formed(3).await.unwrap();
    let (addr, _) = link_of(&demo, 0);
    let mut stream = Stream::open(addr, None).await;
    until(&mut stream, "three nodes", |s| s.all("node/").filter(|n| n["status"] == "ready").count() == 3).await;
    assert!(stream.all("node/").all(|n| n["lastSeen"].is_null()), "a ready node should have no last-seen time");
    let gone = demo.agent(2).unwrap().node.to_string();
    let now = || u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap();
    let before = now();
    demo.kill(2).await;
    let of = |s: &Stream| s.seen[&format!("node/{gone}")].clone();
    until(&mut stream, "the node is down", |s| of(s)["status"] == "down").await;
    let heard = of(&stream)["lastSeen"].as_u64().expect("a time");
    assert!(heard + 10_000 > before && heard <= now(), "{heard}, killed at {before}");
    until(&mut stream, "the stats of the down node are removed", |s| !s.seen.contains_key(&format!("usage/{gone}")))
        .await;
    // The peers of a down node are unavailable, and the response gives the reason. The last contact
    // with the local node is still reported.
    let (status, near) = http(addr, "GET", &format!("/network/{gone}"), None, None).await;
    let near: Value = serde_json::from_str(&near).unwrap();
    assert_eq!((status, &near["peers"]), (200, &Value::Null), "{near}");
    assert!(near["error"].as_str().is_some_and(|why| !why.is_empty()), "{near}");
    assert_eq!(near["localView"]["node"], gone.as_str());
    demo.restart(2).await.unwrap();
    until(&mut stream, "the node is ready again", |s| of(s)["status"] == "ready" && of(s)["lastSeen"].is_null()).await;
    demo.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_update_is_resumed_from_the_page() {
    let demo = Demo::start(1).await.unwrap();
    demo.wait_formed(1).await.unwrap();
    let (addr, token) = link_of(&demo, 0);
    let id = deploy(&demo, 2).await;
    let mut stream = Stream::open(addr, None).await;
    until(&mut stream, "two replicas", |s| running(s, "1") == 2).await;
    let act = |body: Value| http(addr, "POST", "/actions", Some(&token), Some(body));
    assert_eq!(act(json!({"action": "update-image", "service": id, "image": "demo/greeter:bad"})).await.0, 200);
    let rollout = |s: &Stream| s.seen[&format!("service/{id}")]["rollout"].clone();
    until(&mut stream, "a pause", |s| rollout(s)["state"] == "paused" && running(s, "1") == 2).await;
    let bad = |t: &&Value| t["image"] == "demo/greeter:bad" && t["desired"] == "running";
    until(&mut stream, "the failed tasks are replaced", |s| s.all("task/").filter(bad).count() == 0).await;
    // The metric includes the failure that paused the rollout.
    let (_, text) = http(addr, "GET", "/metrics", None, None).await;
    let failures = text.lines().find_map(|line| line.strip_prefix("peer_rollout_task_failures_total ")).unwrap();
    assert!(failures.parse::<u64>().unwrap() >= 1, "{failures}");
    let first = rollout(&stream)["started"].clone();
    assert_eq!(act(json!({"action": "resume", "service": id})).await.0, 200);
    // The image is still broken, so the rollout pauses again.
    until(&mut stream, "the second attempt pauses", |s| {
        rollout(s)["state"] == "paused" && rollout(s)["started"] != first
    })
    .await;
    // The rollback skips both failed attempts.
    assert_eq!(act(json!({"action": "rollback", "service": id})).await.0, 200);
    until(&mut stream, "the original image runs again", |s| {
        rollout(s)["state"] == "rollback_completed"
            && running(s, "1") == 2
            && s.seen[&format!("service/{id}")]["image"] == "demo/greeter:1"
    })
    .await;
    demo.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_are_prometheus_text_and_true() {
    let demo = Demo::start(2).await.unwrap();
    demo.wait_formed(2).await.unwrap();
    let id = deploy(&demo, 3).await;
    let (addr, _) = link_of(&demo, 0);
    let mut stream = Stream::open(addr, None).await;
    until(&mut stream, "three replicas", |s| running(s, "1") == 3).await;
    let (status, text) = http(addr, "GET", "/metrics", None, None).await;
    assert_eq!(status, 200);
    let mut kinds = std::collections::BTreeMap::new();
    for line in text.lines() {
        if let Some(comment) = line.strip_prefix("# TYPE ") {
            let (name, kind) = comment.split_once(' ').unwrap();
            assert!(kinds.insert(name, kind).is_none(), "{name} is declared twice");
            continue;
        }
        if line.starts_with("# HELP ") {
            continue;
        }
        let (series, value) = line.rsplit_once(' ').unwrap();
        let series = series.split('{').next().unwrap();
        let of = ["_bucket", "_sum", "_count"].iter().find_map(|end| series.strip_suffix(end));
        let name = of.filter(|name| kinds.get(name) == Some(&"histogram")).unwrap_or(series);
        assert!(name.starts_with("peer_"), "{line}");
        let kind = kinds.get(name).unwrap_or_else(|| panic!("{line} has no type"));
        assert_eq!(*kind == "counter", name.ends_with("_total"), "{line}");
        assert!(value.parse::<f64>().is_ok(), "{line}");
    }
    for line in [
        "peer_members{state=\"alive\"} 2",
        "peer_service_replicas_running{service=\"greeters\"} 3",
        "peer_service_replicas_desired{service=\"greeters\"} 3",
        "peer_quorum 1",
        "peer_request_seconds_count{result=\"acknowledged\"} 1",
        "peer_engine_call_errors_total{call=\"create\"} 0",
        "# TYPE peer_mesh_connections_total counter",
        "# TYPE peer_mesh_failures_total counter",
        "# TYPE peer_mesh_connections_open gauge",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is missing in\n{text}");
    }
    let value = |name: &str| {
        let line = text.lines().find_map(|l| l.strip_prefix(&format!("{name} ")));
        line.unwrap_or_else(|| panic!("no {name} in\n{text}")).parse::<f64>().unwrap()
    };
    assert!(value("peer_leader_age_seconds") > 0.0);
    assert!(value("peer_leader_changes_total") >= 1.0 && value("peer_local_health_multiplier") >= 1.0);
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
    let memory = text.lines().find_map(|l| l.strip_prefix("peer_process_resident_memory_bytes ")).unwrap();
    assert!(memory.parse::<u64>().unwrap() > 1 << 20);
    assert!(!text.contains(&id), "series should be labelled by name, not by id");
    demo.end().await;
}

/// Returns the metric names in `text`, without the `peer_` prefix and histogram suffixes.
fn names_in(text: &str) -> std::collections::BTreeSet<String> {
    let names = text.split("peer_").skip(1).map(|rest| {
        let name: String =
            rest.chars().take_while(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || *c == '_').collect();
        let end = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
        end.map_or_else(|| name.clone(), str::to_owned)
    });
    names.collect()
}

/// The Grafana dashboard and alert rules in `deploy/` may only query metrics that exist.
#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_and_the_alerts_ask_for_metrics_that_exist() {
    let demo = Demo::start(1).await.unwrap();
    demo.wait_formed(1).await.unwrap();
    let (addr, _) = link_of(&demo, 0);
    let (_, text) = http(addr, "GET", "/metrics", None, None).await;
    let there: std::collections::BTreeSet<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE peer_")?.split(' ').next()).collect();
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy");
    for (file, least) in [("grafana/peer.json", 25), ("prometheus/peer.rules.yml", 12)] {
        let text = std::fs::read_to_string(root.join(file)).unwrap();
        let asked = names_in(&text);
        assert!(asked.len() >= least, "{file}: {asked:?}");
        let missing: Vec<_> = asked.iter().filter(|name| !there.contains(name.as_str())).collect();
        assert!(missing.is_empty(), "{file} queries unknown metrics {missing:?}");
    }
    let dashboard = std::fs::read_to_string(root.join("grafana/peer.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    assert!(dashboard["panels"].as_array().unwrap().len() > 20);

    // Validate with promtool if it is installed. Set `PROMTOOL` if it is not in `PATH`.
    let promtool = std::env::var("PROMTOOL").unwrap_or_else(|_| "promtool".to_owned());
    let rules = std::process::Command::new(&promtool)
        .arg("check")
        .arg("rules")
        .arg(root.join("prometheus/peer.rules.yml"))
        .output();
    match rules {
        Ok(output) => assert!(
            output.status.success(),
            "{}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        ),
        Err(_) => {
            eprintln!("SKIPPED: alert rule validation: promtool is missing (apt-get install prometheus)")
        }
    }
    let mut check = std::process::Command::new(&promtool);
    let check = check
        .args(["check", "metrics"])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn();
    if let Ok(mut check) = check {
        std::io::Write::write_all(&mut check.stdin.take().unwrap(), text.as_bytes()).unwrap();
        let output = check.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    }
    demo.end().await;
}
