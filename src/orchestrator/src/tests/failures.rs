//! Tests of task failures and node loss: rescheduling, and the effect on rollouts.

use super::*;
use peer_model::task::{CUT_OFF, ENDED_AWAY};

#[test]
fn what_many_lost_nodes_ran_waits_for_a_moment_but_not_for_each_new_holder() {
    let lost = [id(1), id(2)];
    let moved =
        |stage: &Stage| stage.tasks.values().filter(|t| t.desired.is_live()).all(|t| !lost.contains(&t.node.unwrap()));
    let after_the_loss_of = |count: usize| {
        let mut stage = Stage::set(5, &Deploy { replicas: 5, ..Deploy::default() });
        lost[..count].iter().for_each(|node| stage.nodes.get_mut(node).unwrap().liveness = Liveness::Down);
        let since = stage.mono;
        stage.settle();
        (stage, since)
    };
    let (one, _) = after_the_loss_of(1);
    assert!(
        one.tasks.values().all(|t| !t.desired.is_live() || t.node != Some(lost[0])),
        "the tasks of a single lost node are rescheduled immediately"
    );

    let (mut two, since) = after_the_loss_of(2);
    assert!(!moved(&two));
    two.play_until("the tasks are rescheduled", moved);
    let waited = two.mono.since(since);
    assert!(waited >= Duration::from_millis(500) && waited <= Duration::from_secs(1), "{waited:?}");

    let (mut two, since) = after_the_loss_of(2);
    two.mono = two.mono + Duration::from_secs(1);
    two.memory = Memory::since(two.mono, lost.map(|node| (node, since)).into());
    two.settle();
    assert!(moved(&two));
}

/// Regression: killing a task that had run for hours rolled back the whole update.
#[test]
fn who_fails_long_after_the_monitor_period_fails_no_rollout() {
    let after = |ran: Duration| {
        let mut spec = Deploy { tag: "2", replicas: 2, ..Deploy::default() }.spec();
        spec.update.delay = Duration::from_secs(600);
        let mut stage = Stage::set(2, &Deploy { replicas: 2, ..Deploy::default() });
        let new = stage.deploy_spec(spec);
        stage.play_until("the first is replaced", |s| s.serving_of(new) == 1);
        let until = stage.mono + ran;
        while stage.mono < until {
            stage.play(1);
        }
        let first = stage.serving().iter().find(|t| t.revision == new).unwrap().id;
        stage.fail(first);
        stage.play(3);
        stage.state()
    };
    assert_eq!(after(MONITOR * 2), Some(RolloutState::Updating));
    assert_eq!(after(MONITOR / 4), Some(RolloutState::Paused));
}

/// Moving the task would reset its attempt count.
#[test]
fn what_may_be_tried_so_often_and_no_more_is_tried_where_it_is() {
    let moves = |most: u64, pinned: bool| {
        let mut spec = Deploy { replicas: 1, ..Deploy::default() }.spec();
        spec.task.restart.max_attempts = most;
        if pinned {
            spec.task.placement.constraints = vec!["node.hostname==n1".parse().unwrap()];
        }
        let mut stage = Stage::of(3, spec);
        stage.play_until("the task is serving", |s| s.serving().len() == 1);
        let task = stage.serving()[0].id;
        let status = stage.status.get_mut(&task).unwrap();
        (0..2).for_each(|_| begins_again(status));
        stage.fail(task);
        stage.settle();
        stage.tasks.values().any(|t| t.replaces == Some(task))
    };
    assert!(moves(0, false));
    assert!(!moves(3, false) && !moves(0, true));
}

/// Regression: a process that hung in the kernel or was protected by AppArmor blocked its update
/// forever.
#[test]
fn what_cant_be_stopped_holds_up_its_slot_for_a_while_and_not_for_ever() {
    let mut stage = Stage::set(3, &Deploy { replicas: 2, ..Deploy::default() });
    let stuck = stage.serving()[0].id;
    stage.unstoppable.insert(stuck);
    let new = stage.deploy(&Deploy { tag: "2", replicas: 2, ..Deploy::default() });
    stage.play_until("the stuck task is shut down", |s| !s.tasks[&stuck].desired.is_live());
    let since = stage.mono;
    stage.play_until("the update is completed", |s| s.state() == Some(RolloutState::Completed));
    let waited = stage.mono.since(since);
    assert!(waited >= Duration::from_secs(70) && waited <= Duration::from_secs(90), "{waited:?}");
    assert_eq!(stage.serving_of(new), 2);
    assert!(stage.tasks.contains_key(&stuck), "the record is kept until the worker has stopped the task");

    // An unstoppable task in a scaled-down slot does not block the next update either.
    stage.play_until("the rollout is over", |s| s.serving_of(new) == 2);
    let last = stage.serving().iter().max_by_key(|t| t.slot).unwrap().id;
    stage.unstoppable.insert(last);
    stage.deploy(&Deploy { tag: "3", replicas: 2, ..Deploy::default() });
    stage.play_until("the second stuck task is shut down", |s| !s.tasks[&last].desired.is_live());
    let newest = stage.deploy(&Deploy { tag: "4", replicas: 1, ..Deploy::default() });
    stage.play_until("the remaining slot is updated", |s| s.serving_of(newest) == 1);
}

/// Regression: a healthy update was rolled back because a node was down and one replica could not
/// be placed.
#[test]
fn what_had_no_place_before_a_release_fails_none() {
    let one_a_node = |tag| {
        let mut spec = Deploy { tag, replicas: 3, action: "rollback", ..Deploy::default() }.spec();
        spec.task.placement.max_replicas = 1;
        spec
    };
    let mut stage = Stage::of(2, one_a_node("1"));
    stage.play(20);
    assert_eq!(stage.serving().len(), 2);
    let new = stage.deploy_spec(one_a_node("2"));
    stage.play_until("the rollout ends", |s| s.state() != Some(RolloutState::Updating) && s.rollout.is_some());
    assert_eq!((stage.state(), stage.serving_of(new)), (Some(RolloutState::Completed), 2));
    let message = stage.rollout.as_ref().unwrap().message.clone();
    assert_eq!(message, "update completed; 1 task not running");
}

/// Regression: the rollout waited forever for a task that exhausted its restarts after the monitor
/// period.
#[test]
fn what_has_proven_itself_and_ended_for_good_isnt_waited_for() {
    let mut spec = Deploy { tag: "2", replicas: 2, ..Deploy::default() }.spec();
    spec.update.delay = Duration::from_secs(20);
    let mut stage = Stage::set(2, &Deploy { replicas: 2, ..Deploy::default() });
    let new = stage.deploy_spec(spec);
    stage.play_until("the first is replaced", |s| s.serving_of(new) == 1);
    stage.play(40);
    let first = stage.serving().iter().find(|t| t.revision == new).unwrap().id;
    stage.fail(first);
    stage.status.get_mut(&first).unwrap().standing = Standing::GivenUp;
    stage.play_until("the rollout ends", |s| s.state() != Some(RolloutState::Updating));
    assert_eq!(stage.state(), Some(RolloutState::Completed));
}

/// Regression: after a leader change, a crash from an hour earlier counted as a rollout failure.
#[test]
fn what_an_earlier_holder_let_pass_fails_no_release_with_the_next() {
    let state_after = |crashes_again: bool| {
        let mut spec = Deploy { tag: "2", replicas: 2, ..Deploy::default() }.spec();
        spec.update.delay = Duration::from_secs(600);
        let mut stage = Stage::set(2, &Deploy { replicas: 2, ..Deploy::default() });
        let new = stage.deploy_spec(spec);
        stage.play_until("the first is replaced", |s| s.serving_of(new) == 1);
        let first = stage.serving().iter().find(|t| t.revision == new).unwrap().id;
        stage.status.get_mut(&first).unwrap().attempt = 1;
        stage.another_holder();
        stage.play(3);
        if crashes_again {
            stage.status.get_mut(&first).unwrap().attempt = 2;
            stage.play(3);
        }
        stage.state()
    };
    assert_eq!(state_after(false), Some(RolloutState::Updating));
    assert_eq!(state_after(true), Some(RolloutState::Paused));
}

/// Regression: after a single restart weeks earlier, a node received no tasks while any other node
/// had capacity.
#[test]
fn a_node_is_forgiven_what_failed_there_long_ago() {
    let placed_after = |ago: Duration| {
        let mut stage = Stage::set(3, &Deploy { replicas: 6, ..Deploy::default() });
        let flaky: Vec<TaskId> = stage.serving().iter().filter(|t| t.node == Some(id(1))).map(|t| t.id).collect();
        flaky.iter().for_each(|task| begins_again(stage.status.get_mut(task).unwrap()));
        stage.mono = stage.mono + ago;
        stage.nodes.get_mut(&id(3)).unwrap().liveness = Liveness::Down;
        stage.play_until("all serve", |s| s.serving().len() == 6);
        stage.serving().iter().filter(|t| t.node == Some(id(1))).count()
    };
    assert_eq!((placed_after(Duration::from_secs(60)), placed_after(Duration::from_secs(3_600))), (2, 3));
}

/// Regression: containers stopped by a power cut counted as failures on their nodes. A rollback
/// then placed all six replicas on the only node that had kept power.
#[test]
fn what_ended_with_its_machine_is_not_held_against_the_node() {
    for (error, fair) in [(ENDED_AWAY, true), (CUT_OFF, true), ("task: non-zero exit (1)", false)] {
        let mut stage = Stage::set(3, &Deploy { replicas: 6, ..Deploy::default() });
        for status in stage.status.values_mut().filter(|s| s.node != id(1)) {
            status.error = error.to_owned();
            begins_again(status);
        }
        stage.deploy(&Deploy { tag: "2", replicas: 6, ..Deploy::default() });
        stage.play(60);
        let first = stage.service.previous.unwrap();
        stage.service.previous = Some(std::mem::replace(&mut stage.service.current, first));
        stage.service.rolled_back = true;
        stage.play(60);
        let on = |node| stage.serving().iter().filter(|t| t.node == Some(id(node))).count();
        let spread = [1, 2, 3].map(on);
        assert_eq!(spread == [2, 2, 2], fair, "{spread:?} after {error}");
    }
}
