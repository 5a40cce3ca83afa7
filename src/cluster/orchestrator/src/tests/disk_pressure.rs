//! Tests of nodes that are short of disk space.

use super::*;
use peer_model::spec::Mode;
use peer_model::volumes::{HoldPurpose, VolumeHold};

fn spec(replicas: u32, tag: &str) -> ServiceSpec {
    spec_with(replicas, json!({"Image": format!("app:{tag}")}), json!({}))
}

/// Starts a service on three nodes. Returns it with the node of its first task, which is then short
/// of disk space.
fn under_pressure(spec: ServiceSpec) -> (Harness, NodeId) {
    let mut harness = Harness::with_spec(3, spec);
    harness.run_ticks(20);
    let node = harness.serving()[0].node.unwrap();
    harness.node(node).has_disk_pressure = true;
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

#[test]
fn running_task_stays_and_new_tasks_go_elsewhere() {
    let (mut harness, node) = under_pressure(spec(3, "1"));
    let on_node = |h: &Harness| {
        h.serving()
            .iter()
            .filter(|task| task.node == Some(node))
            .count()
    };
    harness.deploy_spec(spec(7, "1"));
    harness.run_until("the service is scaled", |h| h.serving().len() == 7);
    assert_eq!(on_node(&harness), 1);
    let revision = harness.deploy_spec(spec(7, "2"));
    harness.run_until("the update", |h| h.serving_count(revision) == 7);
    assert_eq!(on_node(&harness), 0);
}

#[test]
fn update_keeps_old_task_until_its_successor_can_be_placed() {
    let (mut harness, _) = under_pressure(spec(1, "1"));
    harness
        .nodes
        .values_mut()
        .for_each(|node| node.has_disk_pressure = true);
    let old = harness.serving()[0].revision;
    let new = harness.deploy_spec(spec(1, "2"));
    harness.run_ticks(50);
    assert_eq!(harness.serving_count(old), 1);
    assert_eq!(
        waiting_message(&harness),
        "no suitable node (insufficient disk space on 3 nodes)"
    );
    harness.node(id(2)).has_disk_pressure = false;
    harness.run_until("the update", |h| h.serving_count(new) == 1);
}

#[test]
fn global_update_skips_the_node_until_the_pressure_ends() {
    let global = |tag| ServiceSpec {
        mode: Mode::Global,
        ..spec(1, tag)
    };
    let (mut harness, node) = under_pressure(global("1"));
    let revision = harness.deploy_spec(global("2"));
    harness.run_until("the update ends", |h| {
        h.rollout_state() == Some(RolloutState::Completed)
    });
    assert_eq!(
        (harness.serving().len(), harness.serving_count(revision)),
        (3, 2)
    );
    harness.node(node).has_disk_pressure = false;
    harness.run_until("the last node is updated", |h| {
        h.serving_count(revision) == 3
    });
}

#[test]
fn update_of_task_with_local_data_waits_for_its_node() {
    let with_bind_mount = |tag: &str| json!({"Image": format!("app:{tag}"), "Mounts": [{"Type": "bind", "Source": "/srv", "Target": "/data"}]});
    for (old, new) in [
        (with_volume("data", "1"), with_volume("data", "2")),
        (with_bind_mount("1"), with_bind_mount("2")),
    ] {
        let (mut harness, node) = under_pressure(spec_with(1, old, json!({})));
        let revision = harness.deploy_spec(spec_with(1, new, json!({})));
        harness.run_ticks(50);
        assert_eq!(
            (harness.serving().len(), harness.serving_count(revision)),
            (1, 0)
        );
        assert!(
            waiting_message(&harness).contains("insufficient disk space"),
            "{}",
            waiting_message(&harness)
        );
        harness.node(node).has_disk_pressure = false;
        harness.run_until("the update", |h| h.serving_count(revision) == 1);
        assert_eq!(harness.serving()[0].node, Some(node));
    }
}

#[test]
fn task_resumes_after_a_copy_of_its_volume() {
    let (mut harness, node) = under_pressure(spec_with(1, with_volume("data", "1"), json!({})));
    let hold = VolumeHold {
        node,
        boot_id: harness.nodes[&node].description.boot_id,
        purpose: HoldPurpose::Move,
    };
    harness.placement.volumes.get_mut("data").unwrap().hold = Some(hold);
    // The harness forbids stopping a serving task without a successor, which a hold must do.
    harness
        .status
        .values_mut()
        .for_each(|status| status.phase = TaskPhase::Starting);
    harness.run_ticks(50);
    assert!(harness.serving().is_empty());
    harness.node(node).description.boot_id += 1;
    harness.run_until("the task resumes", |h| h.serving().len() == 1);
}

#[test]
fn impaired_node_is_the_last_choice() {
    use peer_model::problem::{ConditionKind, NodeProblem};

    for (impaired, expected) in [(1..=1, [0, 3, 3]), (1..=3, [2, 2, 2])] {
        let mut harness = Harness::with_spec(3, spec(6, "1"));
        for node in impaired {
            let problem = NodeProblem::error(ConditionKind::ForwardingFailed, "", "");
            harness.node(id(node)).description.problems.push(problem);
        }

        harness.run_ticks(20);
        assert_eq!(harness.distribution(), expected);
    }
}
