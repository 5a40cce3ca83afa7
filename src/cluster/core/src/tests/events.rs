//! Tests of the cluster events of a node that receives gossip before the command log's entries.

use super::cluster::SEC;
use super::*;
use peer_model::trust::Role::Full;

/// The node whose events are checked.
const OBSERVER: usize = 2;

fn observed_cluster() -> Cluster {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    let now = cluster.now();
    cluster.cores[OBSERVER].enable_event_recording(now);
    cluster
}

/// Returns the observer's new events, each as its type, action and name.
fn take_events(cluster: &mut Cluster) -> Vec<String> {
    let now = cluster.now();

    let mut lines = Vec::new();
    for event in cluster.cores[OBSERVER].take_events(now) {
        let name = &event.attributes["name"];
        let mut line = format!("{} {} {name}", event.kind.as_str(), event.action);
        if let Some(image) = event.attributes.get("image.new") {
            line += &format!(" to {image}");
        }
        lines.push(line);
    }
    lines
}

/// Applies a request on all nodes, discards its events, and returns the service's id.
fn apply(cluster: &mut Cluster, request: Request) -> ServiceId {
    let receipt = cluster.request(0, request).unwrap();
    cluster.run(SEC);
    take_events(cluster);
    receipt.id.parse().unwrap()
}

fn is_entry_for_observer(_from: usize, to: usize, message: &Message) -> bool {
    to == OBSERVER && matches!(message, Message::Log(_))
}

/// Applies a request whose decisions reach the observer, but whose entry does not.
fn apply_without_entry(cluster: &mut Cluster, request: Request) {
    cluster.loss = Some(is_entry_for_observer);
    cluster.request(0, request).unwrap();
    cluster.run(SEC / 2);

    let leader = cluster.store(0);
    let observer = cluster.store(OBSERVER);
    assert!(observer.tasks().eq(leader.tasks()));
    assert!(observer.rollouts().eq(leader.rollouts()));
    assert!(observer.services().ne(leader.services()));

    assert_eq!(take_events(cluster), Vec::<String>::new());
}

/// Delivers the missing entries, and returns the events. It omits the updates of tasks, because
/// the tasks' random ids determine their position.
fn deliver_entries(cluster: &mut Cluster) -> Vec<String> {
    cluster.loss = None;
    cluster.run_until(Cluster::has_converged);

    let mut events = take_events(cluster);
    events.retain(|event| !event.starts_with("task update"));
    events
}

fn update_image(id: ServiceId) -> Request {
    Request::UpdateService {
        id,
        version: None,
        spec_json: SPEC.replace("nginx", "caddy"),
        auth: None,
    }
}

fn roll_back(id: ServiceId) -> Request {
    Request::RollbackService {
        id,
        version: None,
        to: None,
    }
}

#[test]
fn task_that_overtakes_its_service_is_reported_after_it() {
    let mut cluster = observed_cluster();

    apply_without_entry(&mut cluster, create_service("web"));
    let events = deliver_entries(&mut cluster);

    assert_eq!(events, ["service create web", "task create web.1"]);
}

#[test]
fn rollout_that_overtakes_its_update_is_reported_after_it() {
    let mut cluster = observed_cluster();
    let id = apply(&mut cluster, create_service("web"));

    apply_without_entry(&mut cluster, update_image(id));
    let events = deliver_entries(&mut cluster);

    let expected = [
        "service update web to caddy",
        "service update web",
        "rollout updating web",
        "task create web.1",
    ];
    assert_eq!(events, expected);
}

#[test]
fn rollout_that_overtakes_its_rollback_is_reported_after_it() {
    let mut cluster = observed_cluster();
    let id = apply(&mut cluster, create_service("web"));
    apply(&mut cluster, update_image(id));

    apply_without_entry(&mut cluster, roll_back(id));
    let events = deliver_entries(&mut cluster);

    let expected = [
        "service update web to nginx",
        "service update web",
        "rollout rollback_started web",
    ];
    assert_eq!(events, expected);
}

#[test]
fn rollout_that_is_replaced_before_its_entry_arrives_is_reported() {
    let mut cluster = observed_cluster();
    let id = apply(&mut cluster, create_service("web"));

    apply_without_entry(&mut cluster, update_image(id));
    apply_without_entry(&mut cluster, roll_back(id));
    let mut events = deliver_entries(&mut cluster);

    events.retain(|event| event.starts_with("rollout"));
    assert_eq!(
        events,
        ["rollout updating web", "rollout rollback_started web"]
    );
}

#[test]
fn rollout_whose_entry_never_arrives_is_reported_after_delay() {
    let mut cluster = observed_cluster();
    let id = apply(&mut cluster, create_service("web"));

    apply_without_entry(&mut cluster, update_image(id));
    cluster.run(5 * SEC);
    let events = take_events(&mut cluster);

    assert_eq!(events[..2], ["service update web", "rollout updating web"]);
}

#[test]
fn many_tasks_that_overtake_their_service_are_reported_at_once() {
    let mut cluster = observed_cluster();
    let mut spec: serde_json::Value = serde_json::from_str(SPEC).unwrap();
    spec["Mode"] = serde_json::json!({"Replicated": {"Replicas": 300}});
    let create = Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };

    cluster.loss = Some(is_entry_for_observer);
    cluster.request(0, create).unwrap();
    cluster.run(SEC / 2);

    assert!(cluster.service_names(OBSERVER).is_empty());
    assert_eq!(take_events(&mut cluster).len(), 300);
}
