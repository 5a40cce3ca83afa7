//! Tests of start-first updates on full nodes.
//!
//! A successor needs capacity next to the task that it replaces. Only a failing task is stopped
//! first to free capacity.

use super::*;

/// Each node has four CPUs and each task reserves two, so four tasks fill the cluster.
const NODES: u128 = 2;
const ROOM: usize = 4;

fn filling(tag: &'static str, replicas: u32) -> ServiceSpec {
    let deploy = Deploy { tag, replicas, order: "start-first", action: "continue", ..Deploy::default() };
    let mut spec = deploy.spec();
    spec.task.resources.reserve_nano_cpus = 2_000_000_000;
    spec
}

/// Returns a cluster that is full of failing tasks, with one more task pending.
fn full_of_failing() -> Stage {
    let mut stage = Stage::of(NODES, filling("bad", 5));
    stage.fate = |tag| if tag == "bad" { Fate::Crashes } else { Fate::Serves };
    stage.play(20);
    assert_eq!(failing(&stage).len(), ROOM);
    assert_eq!(stage.tasks.len(), ROOM + 1);
    stage
}

fn failing(stage: &Stage) -> Vec<TaskId> {
    let fails =
        |t: &&Task| t.desired.is_live() && stage.status.get(&t.id).is_some_and(|s| s.phase == TaskPhase::Failed);
    stage.tasks.values().filter(fails).map(|t| t.id).collect()
}

fn successor_of(stage: &Stage, old: TaskId) -> Option<&Task> {
    stage.tasks.values().find(|t| t.replaces == Some(old) && t.desired.is_live())
}

/// Simulates the worker restarting a failed task successfully.
fn comes_up(stage: &mut Stage, task: TaskId) {
    let status = stage.status.get_mut(&task).unwrap();
    (status.phase, status.attempt) = (TaskPhase::Running, status.attempt + 1);
}

/// Regression (simulator seed 34334, P6): failing and pending tasks used all capacity, so the
/// update that fixed them was never placed.
#[test]
fn what_only_fails_gives_its_own_room_to_the_update_that_mends_it() {
    let mut stage = full_of_failing();
    let mended = stage.deploy_spec(filling("2", 5));
    stage.play_until("all tasks that fit are serving", |s| s.serving_of(mended) == ROOM);
    let waiting: Vec<&Task> = stage.tasks.values().filter(|t| t.desired.is_live() && t.node.is_none()).collect();
    assert_eq!(waiting.len(), 1);
    assert!(waiting[0].message.contains("insufficient CPUs"), "{}", waiting[0].message);
}

/// The successor became pending while the old task was still serving.
#[test]
fn a_successor_that_waits_for_a_place_gets_that_of_what_has_failed_since() {
    let mut stage = Stage::set(NODES, &Deploy { replicas: 0, ..Deploy::default() });
    stage.deploy_spec(filling("1", 4));
    stage.play_until("all serve", |s| s.serving().len() == ROOM);
    let mended = stage.deploy_spec(filling("2", 4));
    stage.play(20);
    assert_eq!(
        (stage.serving().len(), stage.serving_of(mended)),
        (ROOM, 0),
        "a serving task is not stopped to free capacity"
    );
    let waits = stage.tasks.values().find(|t| t.replaces.is_some()).unwrap().clone();
    assert_eq!(waits.node, None);
    stage.fail(waits.replaces.unwrap());
    stage.play(20);
    assert_eq!(stage.serving_of(mended), 1, "only the failed task is replaced");
    assert_eq!(stage.serving().len(), ROOM);
}

/// A pending successor of a serving task uses the entire budget. A failing slot must still be
/// replaced.
#[test]
fn no_slot_that_fails_is_held_up_by_one_that_waits_for_room_beside_what_serves() {
    let mut stage = Stage::set(NODES, &Deploy { replicas: 0, ..Deploy::default() });
    stage.deploy_spec(filling("1", 4));
    stage.play_until("all serve", |s| s.serving().len() == ROOM);
    let mended = stage.deploy_spec(filling("2", 4));
    stage.play(20);
    let waits = stage.tasks.values().find(|t| t.replaces.is_some()).unwrap().clone();
    let other = stage.serving().iter().map(|t| t.id).find(|id| Some(*id) != waits.replaces).unwrap();
    stage.fail(other);
    stage.play(20);
    assert_eq!((stage.serving().len(), stage.serving_of(mended)), (ROOM, 1));
    assert!(stage.tasks[&waits.id].desired.is_live(), "the successor is still pending");
}

#[test]
fn what_serves_by_the_time_its_successor_is_ready_is_not_stopped_first() {
    let mut stage = full_of_failing();
    stage.fate = |tag| if tag == "bad" { Fate::Crashes } else { Fate::Hangs };
    let mended = stage.deploy_spec(filling("2", 5));
    stage.play(5);
    let old = failing(&stage).into_iter().find(|id| successor_of(&stage, *id).is_some()).unwrap();
    let first = successor_of(&stage, old).unwrap().clone();
    assert_eq!((first.desired, first.node), (Desired::Ready, stage.tasks[&old].node));
    comes_up(&mut stage, old);
    stage.fate = |tag| if tag == "bad" { Fate::Crashes } else { Fate::Serves };
    stage.play(5);
    assert_eq!(stage.status[&first.id].phase, TaskPhase::Ready);
    assert!(stage.tasks[&first.id].desired.is_live(), "the old task may fail again soon");
    assert!(stage.tasks[&old].desired.is_live(), "the old task is serving");

    // After the monitor period, the fallback is cancelled. This slot waits for capacity again, and
    // the other slots proceed.
    stage.play(u32::try_from(MONITOR.as_millis() / TICK.as_millis()).unwrap());
    assert!(!stage.tasks[&first.id].desired.is_live());
    stage.play_until("the other slots are updated", |s| s.serving_of(mended) == ROOM - 1);
    assert!(stage.tasks[&old].desired.is_live());
    stage.play(200);
    assert!(stage.tasks[&old].desired.is_live());

    // When the old task fails again, it is replaced.
    stage.fail(old);
    stage.play_until("all tasks that fit are serving", |s| s.serving_of(mended) == ROOM);
}

/// The old task recovers briefly while its successor is prepared. That same successor takes over at
/// the next failure.
#[test]
fn what_comes_up_only_to_fail_again_is_replaced_by_the_successor_that_was_made_ready() {
    let mut stage = full_of_failing();
    let mended = stage.deploy_spec(filling("2", 5));
    stage.settle();
    let old = failing(&stage).into_iter().find(|id| successor_of(&stage, *id).is_some()).unwrap();
    let successor = successor_of(&stage, old).unwrap().id;
    comes_up(&mut stage, old);
    stage.play(5);
    stage.fail(old);
    stage.play_until("the successor has taken over", |s| {
        s.status.get(&successor).is_some_and(|s| s.phase == TaskPhase::Running)
    });
    assert_eq!(stage.tasks[&successor].revision, mended);
}

/// Regression: a completed migration task kept its memory reservation until its service was
/// removed.
#[test]
fn what_has_ended_for_good_takes_no_room() {
    let mut stage = Stage::of(1, filling("once", 2));
    stage.fate = |_| Fate::Ends;
    stage.play_until("both have ended", |s| s.status.values().filter(|s| s.is_given_up()).count() == 2);
    stage.fate = |_| Fate::Serves;
    stage.deploy_spec(filling("once", 4));
    stage.play_until("two more serve", |s| s.serving().len() == 2);
}
