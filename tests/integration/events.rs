//! Tests of cluster events: `GET /events` and `peer events` on real agents with the built-in
//! engine, including events caused on other nodes.

use crate::support::cli::{CliCommand, peer};
use crate::support::cluster::{Cluster, deploy, deploy_with_monitor, start_cluster};
use crate::support::http::{self, ResponseStream};
use crate::support::{TIMEOUT, wait_until};
use peer_core::io::Request;
use peer_core::view::StartTime;
use peer_model::nodes::Availability;
use peer_model::record::Key;
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::timeout;

struct EventStream {
    response: ResponseStream,
    events: Vec<Value>,
}

impl EventStream {
    /// Subscribes to events. The stream contains every event that occurs after this call returns.
    async fn open(socket: &Path, query: &str) -> Self {
        Self {
            response: http::get(&format!("/v1.47/events?{query}"))
                .stream(socket)
                .await,
            events: Vec::new(),
        }
    }

    /// Reads events until one satisfies the predicate, and returns that event.
    async fn wait_for(&mut self, description: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        let read_events = async {
            loop {
                let line = self
                    .response
                    .next_line()
                    .await
                    .expect("the stream should stay open");
                if let Ok(event) = serde_json::from_str::<Value>(&line)
                    && event.is_object()
                {
                    self.events.push(event.clone());
                    if predicate(&event) {
                        return event;
                    }
                }
            }
        };
        match timeout(TIMEOUT, read_events).await {
            Ok(event) => event,
            Err(_) => panic!(
                "timed out waiting for {description}; received {:#?}",
                self.events
            ),
        }
    }

    fn count(&self, predicate: impl Fn(&Value) -> bool) -> usize {
        self.events.iter().filter(|event| predicate(event)).count()
    }
}

fn is_event(event: &Value, kind: &str, action: &str) -> bool {
    event["Type"] == kind && event["Action"] == action
}

/// The action is `create` if the task's status has arrived before its assignment.
fn is_task_started(event: &Value) -> bool {
    event["Type"] == "task" && attribute_of(event, "state.new") == "running"
}

fn attribute_of<'a>(event: &'a Value, attribute: &str) -> &'a str {
    event["Actor"]["Attributes"][attribute]
        .as_str()
        .unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_reports_node_service_task_and_rollout_events() {
    let mut demo = start_cluster(3).await;
    // Subscribe on a node that handles none of the requests below.
    let mut stream = EventStream::open(
        &demo.socket(2),
        "filters=%7B%22scope%22%3A%5B%22swarm%22%5D%7D",
    )
    .await;

    let id = deploy(&demo, 2).await;
    let created = stream
        .wait_for("the service", |event| is_event(event, "service", "create"))
        .await;
    assert_eq!(
        (
            created["Actor"]["ID"].as_str(),
            attribute_of(&created, "name")
        ),
        (Some(id.as_str()), "greeters")
    );
    assert_eq!(attribute_of(&created, "by"), "node1");
    let change = attribute_of(&created, "change").to_owned();

    let running = stream.wait_for("a running task", is_task_started).await;
    assert_eq!(
        attribute_of(&running, "com.docker.swarm.service.name"),
        "greeters"
    );
    assert_eq!(
        attribute_of(&running, "change"),
        change,
        "the event should name the change that created the task"
    );
    assert!(attribute_of(&running, "name").starts_with("greeters."));
    assert!(!attribute_of(&running, "node.name").is_empty());

    if stream.count(is_task_started) < 2 {
        stream
            .wait_for("the second running task", is_task_started)
            .await;
    }

    let spec = json!({
        "Name": "greeters",
        "TaskTemplate": {"ContainerSpec": {"Image": "demo/greeter:2"}},
        "Mode": {"Replicated": {"Replicas": 3}},
        "UpdateConfig": {"Parallelism": 2, "Order": "start-first", "Monitor": 100_000_000u64},
    });
    let update = Request::UpdateService {
        id: id.parse().unwrap(),
        version: None,
        spec_json: spec.to_string(),
        auth: None,
    };
    demo.request(1, update).await.unwrap();

    let updated = stream
        .wait_for("the update", |event| is_event(event, "service", "update"))
        .await;
    assert_eq!(
        (
            attribute_of(&updated, "replicas.old"),
            attribute_of(&updated, "replicas.new")
        ),
        ("2", "3")
    );
    assert_eq!(
        (
            attribute_of(&updated, "image.old"),
            attribute_of(&updated, "image.new")
        ),
        ("demo/greeter:1", "demo/greeter:2")
    );

    let completed = stream
        .wait_for("the completed rollout", |event| {
            is_event(event, "rollout", "completed")
        })
        .await;
    assert_eq!(
        (
            attribute_of(&completed, "change"),
            attribute_of(&completed, "failed")
        ),
        (attribute_of(&updated, "change"), "0")
    );

    let is_docker_completion_event = |event: &Value| {
        is_event(event, "service", "update")
            && attribute_of(event, "updatestate.new") == "completed"
    };
    assert_eq!(stream.count(is_docker_completion_event), 1);

    let node3 = demo.agent(2).node;
    let availability = Some(Availability::Drain);
    let drain = Request::UpdateNode {
        id: node3,
        version: None,
        availability,
        labels: None,
        name: None,
        role: None,
    };
    demo.request(0, drain).await.unwrap();
    let drained = stream
        .wait_for("the drain", |event| is_event(event, "node", "update"))
        .await;
    assert_eq!(
        (
            attribute_of(&drained, "availability.old"),
            attribute_of(&drained, "availability.new")
        ),
        ("active", "drain")
    );
    assert_eq!(drained["Actor"]["ID"], node3.to_string());

    demo.kill(1).await;
    let is_node_down = |event: &Value| {
        is_event(event, "node", "update") && attribute_of(event, "state.new") == "down"
    };
    assert_eq!(
        attribute_of(&stream.wait_for("the crash", is_node_down).await, "name"),
        "node2"
    );

    let is_task_removed = |event: &Value| is_event(event, "task", "remove");
    let earlier_removals = stream.count(is_task_removed);
    let remove = Request::RemoveService {
        id: id.parse().unwrap(),
        created: None,
    };
    demo.request(0, remove).await.unwrap();
    stream
        .wait_for("the removal of the service", |event| {
            is_event(event, "service", "remove")
        })
        .await;

    // The tasks' tombstones travel by gossip, so they may have arrived first.
    if stream.count(is_task_removed) == earlier_removals {
        stream
            .wait_for("the removal of a task", is_task_removed)
            .await;
    }

    let times: Vec<u64> = stream
        .events
        .iter()
        .map(|event| event["timeNano"].as_u64().unwrap())
        .collect();
    assert!(
        times.is_sorted_by(|a, b| a < b),
        "timestamps should be strictly increasing"
    );
    assert!(stream.events.iter().all(|event| event["scope"] == "swarm"));
    assert!(
        !stream
            .events
            .iter()
            .any(|event| event.to_string().contains("SECRET"))
    );

    // `peer events` returns the same events from the agent's history.
    let mut command = peer(demo.dir());
    command
        .socket(&demo.socket(2))
        .words("events --since 1h --until 0s --filter service=greeters");
    command.args([
        "--format",
        "{{.Type}} {{.Action}} {{.Actor.Attributes.name}}",
    ]);
    let text = command.run().await.expect_success();
    for line in [
        "service create greeters",
        "rollout completed greeters",
        "service remove greeters",
    ] {
        assert!(
            text.lines().any(|actual| actual == line),
            "{line} is missing in\n{text}"
        );
    }
    assert!(!text.contains("node update"), "{text}");
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_start_emits_lease_event_but_no_node_events() {
    let demo = start_cluster(1).await;
    let mut stream = EventStream::open(&demo.socket(0), "since=0").await;
    let acquired = stream
        .wait_for("the lease", |event| is_event(event, "lease", "acquire"))
        .await;
    assert_eq!(attribute_of(&acquired, "name"), "node1");
    assert_eq!(
        stream.count(|event| event["Type"] == "node"),
        0,
        "the initial state should produce no event"
    );
    demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_emits_only_new_events() {
    let mut demo = start_cluster(2).await;
    let mut stream = EventStream::open(&demo.socket(0), "since=1").await;
    let service_id = deploy(&demo, 1).await;
    stream.wait_for("a running task", is_task_started).await;

    demo.kill(1).await;
    // The stopped node receives this write only after its restart. By then the write is old and
    // must not produce an event.
    let remove = Request::RemoveService {
        id: service_id.parse().unwrap(),
        created: None,
    };
    demo.request(0, remove).await.unwrap();
    demo.restart(1).await.unwrap();
    demo.node(0).wait_formed(2).await;

    let mut restarted_stream = EventStream::open(&demo.socket(1), "since=1").await;
    let node2 = demo.agent(1).node;
    let availability = Some(Availability::Pause);
    let pause = Request::UpdateNode {
        id: node2,
        version: None,
        availability,
        labels: None,
        name: None,
        role: None,
    };
    demo.request(0, pause).await.unwrap();
    restarted_stream
        .wait_for("a new event", |event| is_event(event, "node", "update"))
        .await;

    let is_stale = |event: &Value| {
        event["Type"] == "service"
            || is_event(event, "task", "create")
            || is_event(event, "node", "create")
            || is_event(event, "lease", "acquire")
    };
    assert_eq!(
        restarted_stream.count(is_stale),
        0,
        "{:#?}",
        restarted_stream.events
    );

    // All nodes report the same lease start time, even if they were down when it was acquired.
    wait_until("both nodes report the same lease", async || {
        let leases = (leader_info(&demo, 0).await, leader_info(&demo, 1).await);
        if leases.0 == leases.1 {
            Ok(())
        } else {
            Err(format!("{leases:?}"))
        }
    })
    .await;
    demo.shutdown().await;
}

/// Returns the leader with its term, and the start of its lease, as reported by one node.
async fn leader_info(demo: &Cluster, index: usize) -> (Option<String>, Option<StartTime>) {
    let view = demo.query(index, |core| core.query().cluster()).await;
    (
        view.leader
            .map(|(node, term)| format!("{node} {}", term.round)),
        view.leader_since,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_events_skip_missed_leader_change_and_report_quorum_loss() {
    let mut demo = start_cluster(3).await;

    let leader = demo.leader().await;
    let other = (leader + 1) % 3;
    let mut stream = EventStream::open(&demo.socket(other), "").await;
    let old_leader_id = demo.agent(leader).node;

    demo.kill(leader).await;
    stream
        .wait_for("the next leader", |event| {
            is_event(event, "lease", "acquire")
        })
        .await;

    // A voter emits that event when it grants the lease. The time of the leader change is that of
    // the new leader's first record, so wait until that time has passed.
    let leader_has_changed = async || {
        let stamp = demo.query(other, |core| {
            core.inspect()
                .store()
                .record(&Key::VoterSet)
                .map(|r| r.stamp)
        });
        let now = UNIX_EPOCH.elapsed().unwrap().as_millis();
        stamp.await.is_some_and(|stamp| {
            stamp.author != old_leader_id && u128::from(stamp.hlc.wall().0) < now
        })
    };
    wait_until("the new leader's first record", leader_has_changed).await;

    demo.restart(leader).await.unwrap();
    wait_until("both nodes report the same leader", async || {
        let leaders = (
            leader_info(&demo, leader).await.0,
            leader_info(&demo, other).await.0,
        );
        if leaders.0 == leaders.1 {
            Ok(())
        } else {
            Err(format!("{leaders:?}"))
        }
    })
    .await;

    let restarted_since = leader_info(&demo, leader).await.1.unwrap();
    let other_since = leader_info(&demo, other).await.1.unwrap();
    assert!(
        restarted_since == other_since
            || (!restarted_since.is_exact && restarted_since.at >= other_since.at),
        "{restarted_since:?}, and {other_since:?}"
    );

    let mut restarted_stream = EventStream::open(&demo.socket(leader), "since=0").await;
    let id = demo.agent(other).node;
    let pause = Request::UpdateNode {
        id,
        version: None,
        availability: Some(Availability::Pause),
        labels: None,
        name: None,
        role: None,
    };
    demo.request(other, pause).await.unwrap();
    restarted_stream
        .wait_for("a new event", |event| {
            is_event(event, "node", "update") && attribute_of(event, "availability.new") == "pause"
        })
        .await;

    assert_eq!(
        restarted_stream.count(|event| is_event(event, "lease", "acquire")),
        0,
        "{:#?}",
        restarted_stream.events
    );

    // With two of three nodes down, the lease cannot be renewed. The remaining node reports its
    // loss.
    for index in (0..3).filter(|index| *index != other) {
        demo.kill(index).await;
    }
    stream
        .wait_for("the loss of the lease", |event| {
            is_event(event, "lease", "lose")
        })
        .await;
    assert_eq!(leader_info(&demo, other).await, (None, None));
    demo.shutdown().await;
}

/// The leader observes the failure and pauses the rollout in a single step. It must still emit the
/// cause before the effect.
#[tokio::test(flavor = "multi_thread")]
async fn task_failure_event_precedes_rollout_pause_event() {
    let demo = start_cluster(1).await;

    // The failure must fall into the monitor period even on a busy machine.
    let monitor = Duration::from_secs(30);
    let id = deploy_with_monitor(&demo, 2, monitor)
        .await
        .parse()
        .unwrap();
    let service = demo
        .query(0, move |core| core.query().service(id))
        .await
        .unwrap();

    let mut stream = EventStream::open(&demo.socket(0), "").await;
    let mut spec: Value = serde_json::from_str(&service.spec_json).unwrap();
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("demo/greeter:bad");
    let update = Request::UpdateService {
        id,
        version: None,
        spec_json: spec.to_string(),
        auth: None,
    };
    demo.request(0, update).await.unwrap();
    stream
        .wait_for("the pause", |event| is_event(event, "rollout", "paused"))
        .await;

    let rollout_started = stream
        .events
        .iter()
        .position(|event| is_event(event, "rollout", "updating"))
        .expect("the rollout should have started");
    let failed = stream
        .events
        .iter()
        .position(|event| event["Type"] == "task" && attribute_of(event, "state.new") == "failed");
    assert!(
        rollout_started < failed.expect("the failure should precede the pause"),
        "{:#?}",
        stream.events
    );
    demo.shutdown().await;
}
