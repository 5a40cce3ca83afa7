//! Tests of replicated and global jobs.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeSet;

fn job(tag: &str, mode: serde_json::Value) -> ServiceSpec {
    let text = json!({
        "Name": "job",
        "TaskTemplate": {"ContainerSpec": {"Image": format!("job:{tag}")}},
        "Mode": mode,
    });
    parse(&text.to_string()).unwrap()
}

fn replicated(tag: &str, concurrent: u32, total: u32) -> ServiceSpec {
    job(
        tag,
        json!({"ReplicatedJob": {"MaxConcurrent": concurrent, "TotalCompletions": total}}),
    )
}

fn global(tag: &str) -> ServiceSpec {
    job(tag, json!({"GlobalJob": {}}))
}

impl Harness {
    fn job(nodes: u128, spec: ServiceSpec) -> Self {
        let mut harness = Self::with_spec(nodes, spec);
        harness.behavior = |_| Behavior::Completes;
        harness
    }

    /// Returns the tasks of the current run that have completed successfully.
    fn completed_tasks(&self) -> Vec<&Task> {
        let is_completed = |t: &&Task| {
            let phase = self.status.get(&t.id).map(|s| s.phase);
            t.revision == self.service.current && phase == Some(TaskPhase::Complete)
        };
        self.tasks.values().filter(is_completed).collect()
    }

    fn completed_slots(&self) -> BTreeSet<Slot> {
        self.completed_tasks().into_iter().map(|t| t.slot).collect()
    }

    fn active_count(&self) -> usize {
        let has_ended = |t: &Task| self.status.get(&t.id).is_some_and(TaskStatus::has_ended);
        self.tasks
            .values()
            .filter(|t| t.desired.is_live() && !has_ended(t))
            .count()
    }
}

#[test]
fn job_runs_each_slot_once_within_concurrency_limit() {
    let mut harness = Harness::job(3, replicated("1", 2, 5));
    for _ in 0..60 {
        harness.run_ticks(1);
        assert!(harness.active_count() <= 2, "{:#?}", harness.tasks);
    }
    let slots: Vec<Slot> = harness
        .completed_tasks()
        .into_iter()
        .map(|t| t.slot)
        .collect();
    assert_eq!(slots, (0..5).map(Slot::Replica).collect::<Vec<_>>());
    assert_eq!((harness.tasks.len(), &harness.rollout), (5, &None));
    // In Swarm, a new leader runs completed tasks again (moby#53632).
    for _ in 0..3 {
        harness.change_leader();
        harness.run_ticks(50);
    }
    assert_eq!(harness.tasks.len(), 5);
}

#[test]
fn job_update_starts_new_run_and_keeps_limited_history() {
    let mut harness = Harness::job(3, replicated("1", 5, 5));
    harness.run_until("the first run", |s| s.completed_slots().len() == 5);
    let first: Vec<TaskId> = harness.tasks.keys().copied().collect();
    harness.deploy_spec(replicated("2", 5, 5));
    harness.run_until("the second run", |s| s.completed_slots().len() == 5);
    harness.run_ticks(5);
    assert!(
        first
            .iter()
            .all(|id| harness.tasks[id].desired == DesiredState::Shutdown),
        "{:#?}",
        harness.tasks
    );
    assert_eq!(harness.tasks.len(), 10);
    // An update also restarts a run that is in progress.
    harness.deploy_spec(replicated("3", 1, 5));
    harness.run_until("part of the third run", |s| s.completed_slots().len() == 2);
    harness.deploy_spec(replicated("4", 3, 3));
    harness.run_until("the fourth run", |s| s.completed_slots().len() == 3);
    harness.run_ticks(5);
    assert_eq!(
        (harness.completed_tasks().len(), harness.active_count()),
        (3, 0)
    );
    for run in 5..15 {
        harness.deploy_spec(replicated(&run.to_string(), 1, 1));
        harness.run_until("the next run", |s| s.completed_slots().len() == 1);
    }
    harness.run_ticks(5);
    let in_first_slot = harness
        .tasks
        .values()
        .filter(|t| t.slot == Slot::Replica(0))
        .count();
    assert_eq!(in_first_slot, 1 + peer_model::limits::DEFAULT_TASK_HISTORY);
}

#[test]
fn only_unfinished_slots_move_from_lost_or_drained_node() {
    let mut harness = Harness::job(3, replicated("1", 6, 6));
    harness.run_until("a task has completed", |s| !s.completed_tasks().is_empty());
    // From now on, tasks keep running.
    harness.behavior = |_| Behavior::Serves;
    harness.deploy_spec(replicated("2", 6, 6));
    harness.run_until("all tasks run", |s| s.serving().len() == 6);
    let finished = harness
        .serving()
        .iter()
        .find(|t| t.node == Some(id(1)))
        .map(|t| t.id)
        .unwrap();
    let status = harness.status.get_mut(&finished).unwrap();
    (status.phase, status.will_not_restart) = (TaskPhase::Complete, true);
    harness.nodes.get_mut(&id(1)).unwrap().liveness = Liveness::Down;
    harness.nodes.get_mut(&id(2)).unwrap().spec.availability = Availability::Drain;
    harness.run_until("the unfinished slots run on the third node", |s| {
        s.serving().len() == 5 && s.serving().iter().all(|t| t.node == Some(id(3)))
    });
    assert_eq!(
        harness
            .completed_tasks()
            .iter()
            .map(|t| t.id)
            .collect::<Vec<_>>(),
        [finished]
    );
    // The node returns. Its running tasks are stopped, and its completed task still counts.
    harness.nodes.get_mut(&id(1)).unwrap().liveness = Liveness::Alive;
    harness.behavior = |_| Behavior::Completes;
    harness.run_until("the job completes", |s| {
        s.completed_slots().len() == 6 && s.active_count() == 0
    });
    harness.run_ticks(20);
    assert_eq!(harness.active_count(), 0);
}

#[test]
fn rerun_stops_when_lost_node_reports_completion() {
    let mut harness = Harness::job(2, replicated("1", 1, 1));
    harness.behavior = |_| Behavior::Serves;
    harness.run_until("the task runs", |s| s.serving().len() == 1);
    let (first, node) = harness
        .serving()
        .iter()
        .map(|t| (t.id, t.node.unwrap()))
        .next()
        .unwrap();
    harness.nodes.get_mut(&node).unwrap().liveness = Liveness::Down;
    harness.run_until("the task runs on another node", |s| {
        s.serving().iter().any(|t| t.id != first)
    });
    // The task completed on the lost node before that node received the shutdown.
    harness.nodes.get_mut(&node).unwrap().liveness = Liveness::Alive;
    let status = harness.status.get_mut(&first).unwrap();
    (status.phase, status.will_not_restart) = (TaskPhase::Complete, true);
    harness.run_ticks(20);
    assert_eq!(
        (harness.active_count(), harness.completed_slots().len()),
        (0, 1),
        "{:#?}",
        harness.tasks
    );
    harness.change_leader();
    harness.run_ticks(50);
    assert_eq!(harness.active_count(), 0);
}

#[test]
fn slot_with_exhausted_restarts_stays_failed_while_others_run() {
    let mut harness = Harness::job(3, replicated("1", 1, 3));
    harness.behavior = |_| Behavior::FailsPermanently;
    harness.run_until("one task has failed", |s| {
        s.status.values().any(|s| s.phase == TaskPhase::Failed)
    });
    harness.behavior = |_| Behavior::Completes;
    harness.run_ticks(60);
    assert_eq!(
        (
            harness.completed_slots().len(),
            harness.tasks.len(),
            harness.active_count()
        ),
        (2, 3, 0)
    );
}

#[test]
fn global_job_runs_once_per_node_including_late_nodes() {
    let mut harness = Harness::job(3, global("1"));
    harness.nodes.get_mut(&id(2)).unwrap().spec.availability = Availability::Drain;
    harness.run_ticks(30);
    let completed_nodes = |s: &Harness| {
        s.completed_tasks()
            .iter()
            .filter_map(|t| t.node)
            .collect::<Vec<_>>()
    };
    assert_eq!(completed_nodes(&harness), [id(1), id(3)]);
    harness.nodes.get_mut(&id(2)).unwrap().spec.availability = Availability::Active;
    harness.run_ticks(30);
    assert_eq!(completed_nodes(&harness).len(), 3);
    harness.nodes.get_mut(&id(3)).unwrap().liveness = Liveness::Down;
    harness.run_ticks(10);
    harness.nodes.get_mut(&id(3)).unwrap().liveness = Liveness::Alive;
    harness.change_leader();
    harness.run_ticks(30);
    assert_eq!(harness.tasks.len(), 3);
}

#[test]
fn duplicate_task_from_another_leader_is_stopped() {
    let mut harness = Harness::job(3, replicated("1", 2, 2));
    harness.behavior = |_| Behavior::Serves;
    harness.run_until("both tasks run", |s| s.serving().len() == 2);
    let original = harness.serving()[0].clone();
    let duplicate = Task {
        id: TaskId::from_u128(1_000),
        node: Some(id(3)),
        ..original.clone()
    };
    harness.tasks.insert(duplicate.id, duplicate);
    harness.run_ticks(10);
    assert_eq!(harness.serving().len(), 2);
    assert!(
        harness.tasks[&original.id].desired.is_live(),
        "the task that started first keeps running"
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// Under node failures, drains and leader changes, every slot completes. Reachable tasks never
    /// exceed the concurrency limit, and no task runs after completion.
    #[test]
    fn job_completes_under_random_faults(
        concurrent in 1..5_u32, total in 1..9_u32,
        events in prop::collection::vec((1..4_u128, 0..4_u8, 1..8_u32), 0..12),
    ) {
        let mut harness = Harness::job(3, replicated("1", concurrent, total));
        for (node, event, ticks) in events {
            let info = harness.nodes.get_mut(&id(node)).unwrap();
            match event {
                0 => info.liveness = if info.liveness == Liveness::Down { Liveness::Alive } else { Liveness::Down },
                1 => info.spec.availability = Availability::Drain,
                2 => info.spec.availability = Availability::Active,
                _ => harness.change_leader(),
            }
            harness.run_ticks(ticks);
            let reachable = |t: &&Task| t.desired.is_live() && t.node.is_none_or(|n| harness.nodes[&n].liveness == Liveness::Alive);
            let is_unfinished = |t: &&Task| !harness.status.get(&t.id).is_some_and(TaskStatus::has_ended);
            prop_assert!(harness.tasks.values().filter(reachable).filter(is_unfinished).count() <= concurrent as usize);
        }
        for node in harness.nodes.values_mut() {
            (node.liveness, node.spec.availability) = (Liveness::Alive, Availability::Active);
        }
        harness.run_ticks(400);
        prop_assert_eq!(harness.completed_slots().len(), total as usize);
        prop_assert_eq!(harness.active_count(), 0);
    }
}

/// Regression: slots that started after the first batch were placed without their history.
#[test]
fn all_slots_and_runs_of_a_job_use_the_node_with_its_data() {
    let spec = |tag: &str| {
        let container = json!({"Image": format!("job:{tag}"), "Mounts": [{"Type": "bind", "Source": "/d", "Target": "/d"}]});
        let mode = json!({"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 4}});
        parse(
            &json!({"Name": "job", "TaskTemplate": {"ContainerSpec": container}, "Mode": mode})
                .to_string(),
        )
        .unwrap()
    };
    let mut harness = Harness::job(3, spec("1"));
    harness.run_until("the first run", |h| h.completed_slots().len() == 4);
    harness.deploy_spec(spec("2"));
    harness.run_until("the second run", |h| h.completed_slots().len() == 4);

    let node = harness.placement.volumes["host-directory.d"].node;
    assert!(harness.tasks.values().all(|task| task.node == Some(node)));
}
