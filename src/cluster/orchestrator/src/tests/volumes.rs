//! Tests of tasks with bound volumes and other local data.

use super::*;
use peer_model::limits::RESTART_GRACE;
use peer_model::spec::{Order, SHARED_LABEL, STATELESS_LABEL};
use peer_model::volumes::{HoldPurpose, VolumeHold};

/// Returns a running single-replica service with the volume `data`, and its node.
fn database() -> (Harness, NodeId) {
    let mut harness = Harness::with_spec(3, spec_with(1, with_volume("data", "1"), json!({})));
    harness.run_ticks(20);
    let node = harness.serving()[0].node.unwrap();
    assert_eq!(harness.placement.volumes["data"].node, node);
    (harness, node)
}

fn waiting_message(harness: &Harness) -> &str {
    &harness
        .tasks
        .values()
        .find(|task| task.node.is_none() && task.desired.is_live())
        .unwrap()
        .message
}

/// Makes the scheduler prefer every other node, by giving them more capacity.
fn make_unattractive(harness: &mut Harness, node: NodeId) {
    harness
        .nodes
        .values_mut()
        .for_each(|info| info.description.memory_bytes = 1 << 40);
    harness.node(node).description.memory_bytes = 1 << 30;
}

fn reserving() -> serde_json::Value {
    json!({"Resources": {"Reservations": {"MemoryBytes": 1 << 29}}})
}

#[test]
fn task_starts_only_after_binding_is_committed() {
    let mut harness = Harness::with_spec(3, spec_with(1, with_volume("data", "1"), json!({})));
    let desired =
        |harness: &Harness| Vec::from_iter(harness.tasks.values().map(|task| task.desired));

    // The task is prepared, but the binding's entry is not committed.
    for _ in 0..20 {
        harness.reconcile_and_apply();
        harness.step_workers();
        harness.mono = harness.mono + TICK;
    }
    assert_eq!(desired(&harness), [DesiredState::Ready]);

    // The stored binding makes the slot due, without any timer.
    harness.placement.volumes = std::mem::take(&mut harness.placement.uncommitted);
    harness.reconcile_and_apply();
    assert_eq!(desired(&harness), [DesiredState::Running]);
}

#[test]
fn update_and_recreation_keep_node_of_volume() {
    let (mut harness, node) = database();
    make_unattractive(&mut harness, node);
    let revision = harness.deploy_spec(spec_with(1, with_volume("data", "2"), reserving()));
    harness.run_until("the update", |h| h.serving_count(revision) == 1);
    assert_eq!(harness.serving()[0].node, Some(node));
    harness.tasks.clear();
    harness.change_leader();
    harness.run_until("a new task", |h| h.serving_count(revision) == 1);
    assert_eq!(harness.serving()[0].node, Some(node));
}

#[test]
fn task_on_lost_node_waits_until_volume_is_released() {
    let (mut harness, node) = database();
    harness.node(node).liveness = Liveness::Down;
    harness.run_for(RESTART_GRACE * 2);
    assert_eq!(
        harness
            .tasks
            .values()
            .map(|task| (task.node, task.desired))
            .collect::<Vec<_>>(),
        [(Some(node), DesiredState::Running)]
    );
    harness.placement.volumes.clear();
    harness.run_until("a task elsewhere", |h| h.serving().len() == 1);
    assert_eq!(
        harness.serving()[0].node,
        Some(harness.placement.volumes["data"].node)
    );
}

#[test]
fn drain_keeps_task_serving_and_names_commands() {
    let (mut harness, node) = database();
    harness.node(node).spec.availability = Availability::Drain;
    harness.run_ticks(50);
    assert_eq!(harness.serving()[0].node, Some(node));
    let message = waiting_message(&harness);
    assert!(
        message.contains("`peer volume move data NODE`")
            && message.contains("--move-volumes")
            && !message.contains("release"),
        "{message}"
    );
}

#[test]
fn pre_copy_stops_no_task_and_ends_with_its_coordinator() {
    let (mut harness, _) = database();
    let task = harness.serving()[0].id;
    let hold = VolumeHold {
        node: id(1),
        boot_id: harness.nodes[&id(1)].description.boot_id,
        purpose: HoldPurpose::PreCopy,
    };

    harness.placement.volumes.get_mut("data").unwrap().hold = Some(hold);
    harness.run_ticks(50);
    assert_eq!(harness.serving()[0].id, task);

    harness.node(id(1)).description.boot_id += 1;
    harness.run_until("the hold ends", |h| {
        h.placement.volumes["data"].hold.is_none()
    });
}

#[test]
fn task_resumes_on_drained_node_when_coordinator_of_hold_restarts() {
    let (mut harness, node) = database();
    harness.node(node).spec.availability = Availability::Drain;
    let hold = VolumeHold {
        node: id(1),
        boot_id: harness.nodes[&id(1)].description.boot_id,
        purpose: HoldPurpose::Move,
    };
    harness.placement.volumes.get_mut("data").unwrap().hold = Some(hold);
    // The harness forbids stopping a serving task without a successor, which a hold must do.
    harness
        .status
        .values_mut()
        .for_each(|status| status.phase = TaskPhase::Starting);
    harness.run_ticks(50);
    assert_eq!(
        (harness.serving().len(), waiting_message(&harness)),
        (0, "volume data is being moved")
    );
    harness.node(id(1)).description.boot_id += 1;
    harness.run_until("the task resumes", |h| h.serving().len() == 1);
    assert_eq!(harness.serving()[0].node, Some(node));
}

#[test]
fn pinned_task_resumes_after_failed_move_and_is_updated_by_repeated_move() {
    let (mut harness, node) = database();
    let original = harness.serving()[0].revision;
    let target = *harness.nodes.keys().find(|other| **other != node).unwrap();
    let pinned = json!({"Placement": {"Constraints": [format!("node.id=={target}")]}});
    let revision = harness.deploy_spec(spec_with(1, with_volume("data", "1"), pinned));
    harness.run_ticks(20);
    for (destination, expected) in [(node, original), (node, original), (target, revision)] {
        let boot_id = harness.nodes[&target].description.boot_id;
        let hold = VolumeHold {
            node: target,
            boot_id,
            purpose: HoldPurpose::Move,
        };
        harness.placement.volumes.get_mut("data").unwrap().hold = Some(hold);
        // The harness forbids stopping a serving task without a successor, which a hold must do.
        let running = harness
            .status
            .values_mut()
            .filter(|status| status.phase == TaskPhase::Running);
        running.for_each(|status| status.phase = TaskPhase::Starting);
        harness.run_ticks(50);
        assert!(harness.serving().is_empty());
        let binding = harness.placement.volumes.get_mut("data").unwrap();
        binding.node = destination;
        binding.hold = None;
        harness.run_ticks(100);
        let serving: Vec<_> = harness
            .serving()
            .iter()
            .map(|task| (task.node, task.revision))
            .collect();
        assert_eq!(serving, [(Some(destination), expected)]);
    }
}

#[test]
fn pinned_task_is_updated_by_move_after_its_update_has_paused() {
    let pinned_to = |node| {
        let placement = json!({"Placement": {"Constraints": [format!("node.id=={node}")]}});
        spec_with(1, with_volume("data", "1"), placement)
    };
    let target = id(2);
    let mut harness = Harness::with_spec(3, pinned_to(id(1)));
    harness.run_ticks(20);

    let revision = harness.deploy_spec(pinned_to(target));
    harness.run_ticks(1_000);
    assert_eq!(harness.rollout_state(), Some(RolloutState::Paused));

    let hold = VolumeHold {
        node: target,
        boot_id: harness.nodes[&target].description.boot_id,
        purpose: HoldPurpose::Move,
    };
    harness.placement.volumes.get_mut("data").unwrap().hold = Some(hold);

    // The harness forbids stopping a serving task without a successor, which a hold must do.
    for status in harness.status.values_mut() {
        if status.phase == TaskPhase::Running {
            status.phase = TaskPhase::Starting;
        }
    }
    harness.run_ticks(50);

    let binding = harness.placement.volumes.get_mut("data").unwrap();
    binding.node = target;
    binding.hold = None;
    harness.run_ticks(1_000);

    let serving: Vec<_> = harness
        .serving()
        .iter()
        .map(|task| (task.node, task.revision))
        .collect();
    assert_eq!(serving, [(Some(target), revision)]);
}

#[test]
fn slots_with_own_volumes_are_spread_and_scaled_down_from_highest() {
    let spec = |replicas| spec_with(replicas, with_volume("data-{{.Task.Slot}}", "1"), json!({}));
    let mut harness = Harness::with_spec(3, spec(3));
    harness.run_ticks(20);
    assert_eq!(
        (harness.distribution(), harness.placement.volumes.len()),
        (vec![1, 1, 1], 3)
    );
    let first = harness.placement.volumes["data-1"].node;
    harness.node(first).liveness = Liveness::Down;
    harness.deploy_spec(spec(2));
    harness.run_ticks(20);
    let slots: Vec<Slot> = harness
        .tasks
        .values()
        .filter(|task| task.desired.is_live())
        .map(|task| task.slot)
        .collect();
    assert_eq!(slots, [Slot::Replica(1), Slot::Replica(2)]);
}

#[test]
fn replicas_with_shared_volume_name_prefer_their_nodes() {
    let mut harness = Harness::with_spec(4, spec_with(2, with_volume("cache", "1"), json!({})));
    harness.run_ticks(20);
    let before = harness.distribution();
    let node = harness.serving()[0].node.unwrap();
    make_unattractive(&mut harness, node);
    let revision = harness.deploy_spec(spec_with(2, with_volume("cache", "2"), reserving()));
    harness.run_until("the update", |h| h.serving_count(revision) == 2);
    assert_eq!(
        (harness.distribution(), harness.placement.volumes.len()),
        (before, 0)
    );
}

#[test]
fn replica_with_unbound_data_waits_for_its_node_until_it_is_stateless() {
    let spec = spec_with(2, with_volume("cache", "1"), json!({}));
    let mut harness = Harness::with_spec(4, spec.clone());
    harness.run_ticks(20);
    let task = harness.serving()[0].clone();
    let node = task.node.unwrap();

    harness.node(node).spec.availability = Availability::Drain;
    harness.run_ticks(50);
    let message = waiting_message(&harness);
    assert!(message.contains("peer.stateless=true"), "{message}");

    harness.node(node).liveness = Liveness::Down;
    harness.run_for(RESTART_GRACE * 2);
    assert_eq!(harness.tasks[&task.id].desired, DesiredState::Running);
    assert_eq!(harness.serving().len(), 1);

    harness.deploy_spec(with_label(spec, STATELESS_LABEL));
    harness.run_until("a task elsewhere", |h| h.serving().len() == 2);
}

fn with_label(mut spec: ServiceSpec, label: &str) -> ServiceSpec {
    spec.labels.insert(label.to_owned(), "true".to_owned());
    spec
}

#[test]
fn replicas_that_share_a_volume_run_on_its_node_and_may_start_first() {
    let sharing = |tag| {
        let mut spec = spec_with(3, with_volume("data", tag), json!({}));
        spec.update.order = Some(Order::StartFirst);
        with_label(spec, SHARED_LABEL)
    };
    let mut harness = Harness::with_spec(3, sharing("1"));
    harness.run_until("all replicas", |h| h.serving().len() == 3);

    let revision = harness.deploy_spec(sharing("2"));
    harness.run_until("the update", |h| {
        assert!(h.serving().len() >= 3);
        h.serving_count(revision) == 3
    });

    let node = harness.placement.volumes["data"].node;
    assert!(harness.serving().iter().all(|task| task.node == Some(node)));
}

#[test]
fn replicas_that_already_run_on_their_own_copies_stay_when_they_get_a_claim() {
    let spec = spec_with(3, with_volume("data", "1"), json!({}));
    let mut harness = Harness::with_spec(3, spec.clone());
    harness.run_ticks(20);

    harness.deploy_spec(with_label(spec, SHARED_LABEL));
    harness.run_ticks(100);
    assert_eq!(
        (harness.distribution(), harness.tasks.len()),
        (vec![1, 1, 1], 3)
    );
}

#[test]
fn volume_that_a_task_reports_is_bound_and_keeps_the_task_on_its_node() {
    let mut harness = Harness::with_spec(3, spec_with(1, json!({}), json!({})));
    harness.run_ticks(20);
    let task = harness.serving()[0].clone();
    harness.status.get_mut(&task.id).unwrap().anonymous_volumes = vec!["/d".into()];
    harness.run_ticks(5);

    let binding = &harness.placement.volumes["web.anonymous.d"];
    assert_eq!(Some(binding.node), task.node);

    harness.node(task.node.unwrap()).liveness = Liveness::Down;
    harness.run_for(RESTART_GRACE * 2);
    assert_eq!(harness.tasks.len(), 1);
}

#[test]
fn job_runs_on_node_of_its_volume() {
    let text = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": with_volume("data", "1")}, "Mode": {"ReplicatedJob": {}}});
    for node in [id(1), id(2)] {
        let mut harness = Harness::with_spec(3, parse(&text.to_string()).unwrap());
        let binding = VolumeBinding {
            replication: None,
            name: "data".into(),
            node,
            hold: None,
            is_unused: true,
            since: Default::default(),
            separate: Default::default(),
        };
        harness.placement.volumes.insert("data".into(), binding);
        harness.run_ticks(20);
        assert_eq!(harness.serving()[0].node, Some(node));
    }
}

/// Regression: the leader created and cancelled successors without end.
#[test]
fn start_first_update_of_reader_of_bound_volume_completes() {
    let reader = |tag| {
        let mut container = with_volume("data", tag);
        container["Mounts"][0]["ReadOnly"] = true.into();
        let mut spec = spec_with(1, container, json!({}));
        spec.update.order = Some(peer_model::spec::Order::StartFirst);
        spec
    };
    let (mut harness, _) = database();
    for tag in ["2", "3"] {
        let revision = harness.deploy_spec(reader(tag));
        harness.run_until("the update", |h| h.serving_count(revision) == 1);
    }
    assert_eq!(harness.tasks.len(), 3);
}
