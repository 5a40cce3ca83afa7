//! Tests of rolling updates, rollbacks and drains.
//!
//! Several tests cover known weaknesses of Swarm's updater.

use super::*;

// For Swarm's behavior, see manager/orchestrator/update/updater.go in moby/swarmkit.

#[test]
fn an_update_of_where_tasks_may_run_is_a_rollout_and_waits_for_a_node_that_fits() {
    let only_in_lyon = || {
        let mut spec = Deploy { replicas: 2, ..Deploy::default() }.spec();
        spec.task.placement.constraints = vec!["node.labels.place==lyon".parse().unwrap()];
        spec
    };
    let mut stage = Stage::set(3, &Deploy { replicas: 2, ..Deploy::default() });
    let before: Vec<TaskId> = stage.serving().iter().map(|t| t.id).collect();
    let revision = stage.deploy_spec(only_in_lyon());
    stage.play(10);
    assert_eq!(stage.state(), Some(RolloutState::Updating));
    assert_eq!(stage.rollout.as_ref().unwrap().total, 2);
    assert_eq!(
        stage.serving().iter().map(|t| t.id).collect::<Vec<_>>(),
        before,
        "no task is stopped while no node is suitable"
    );
    let free = *stage.nodes.keys().find(|id| stage.serving().iter().all(|t| t.node != Some(**id))).unwrap();
    stage.nodes.get_mut(&free).unwrap().policy.labels.insert("place".to_owned(), "lyon".to_owned());
    stage.play_until("the update is completed", |s| s.state() == Some(RolloutState::Completed));
    assert!(stage.serving().iter().all(|t| t.node == Some(free) && t.revision == revision));

    // Changing a node label later moves the tasks but does not start a rollout.
    let rollout = stage.rollout.clone();
    let policy = |stage: &mut Stage, id: NodeId, place: &str| {
        stage.nodes.get_mut(&id).unwrap().policy.labels.insert("place".to_owned(), place.to_owned());
    };
    policy(&mut stage, free, "bern");
    let other = *stage.nodes.keys().find(|id| **id != free).unwrap();
    policy(&mut stage, other, "lyon");
    stage.play_until("all have moved", |s| s.serving().iter().all(|t| t.node == Some(other)));
    assert_eq!(stage.rollout, rollout);
}

/// Regression found by the simulator: the rollback target's record had been deleted.
#[test]
fn a_rollback_to_what_is_no_longer_known_ends_in_a_paused_update() {
    let mut stage = Stage::set(4, &Deploy::default());
    let old = stage.service.current;
    stage.fate = |tag| if tag == "2" { Fate::Crashes } else { Fate::Serves };
    let new = stage.deploy(&Deploy { tag: "2", action: "rollback", ..Deploy::default() });
    stage.play_until("the rollback", |s| s.state() == Some(RolloutState::RollbackStarted));
    let spec = stage.specs.remove(&old).unwrap();
    stage.play(90);
    assert_eq!(stage.state(), Some(RolloutState::RollbackStarted), "the record may only be delayed");
    stage.play_until("the update pauses", |s| s.state() == Some(RolloutState::Paused));
    let message = stage.rollout.as_ref().unwrap().message.clone();
    assert_eq!(message, "update paused: it failed, and the previous revision is no longer available");
    stage.play(100);
    assert_eq!(stage.serving_of(old), 3, "serving tasks are left alone");
    // The rollback does not resume if the record arrives late. The next deployment recovers the
    // service.
    stage.specs.insert(old, spec);
    stage.play(100);
    assert_eq!((stage.state(), stage.service.current), (Some(RolloutState::Paused), new));
    stage.deploy(&Deploy { tag: "3", ..Deploy::default() });
    stage.play_until("the update", |s| s.state() == Some(RolloutState::Completed));
}

/// Swarm overwrites the status of a paused rollback with "update completed".
#[test]
fn a_rollback_that_fails_pauses_and_stays_paused() {
    let mut stage = Stage::set(3, &Deploy::default());
    stage.deploy(&Deploy { tag: "2", action: "rollback", ..Deploy::default() });
    // All new tasks now crash, including those of the old revision.
    stage.fate = |_| Fate::Crashes;
    stage.play_until("the rollback pauses", |s| s.state() == Some(RolloutState::RollbackPaused));
    let message = stage.rollout.clone().unwrap().message;
    assert!(message.starts_with("rollback paused due to failure or early termination of task "), "{message}");
    for _ in 0..3 {
        stage.play(100);
        stage.another_holder();
    }
    assert_eq!(stage.state(), Some(RolloutState::RollbackPaused));
}

/// Regression found by the simulator: a broken update and then a scale were written while there was
/// no leader. The rollback target must be the running revision, not the first of the two writes.
#[test]
fn two_writes_before_anybody_leads_are_rolled_back_to_what_runs() {
    let deploy = Deploy { replicas: 2, action: "rollback", order: "start-first", ..Deploy::default() };
    let mut stage = Stage::set(3, &deploy);
    stage.fate = crashes_from_2_on;
    let good = stage.service.current;
    stage.deploy(&Deploy { tag: "2", ..deploy });
    stage.deploy(&Deploy { tag: "2", replicas: 4, ..deploy });
    stage.play_until("the rollback", |s| s.state() == Some(RolloutState::RollbackCompleted));
    assert_eq!((stage.serving_of(good), stage.serving().len()), (2, 2));
}

/// Regression: a container was killed during one rollout. Its task recovered, but paused every
/// later rollout of the same image.
#[test]
fn what_failed_in_an_earlier_rollout_does_not_pause_a_later_one() {
    let deploy = Deploy { replicas: 3, ..Deploy::default() };
    let mut stage = Stage::set(3, &deploy);
    stage.deploy(&Deploy { tag: "2", ..deploy });
    stage.play_until("a task of the new image", |s| s.serving_of(s.service.current) >= 1);
    let new = stage.service.current;
    let killed = stage.serving().iter().find(|t| t.revision == new).map(|t| t.id).unwrap();
    stage.fail(killed);
    stage.play_until("the pause", |s| s.state() == Some(RolloutState::Paused));
    // Partly roll out a third image, then return to the image whose rollout was paused.
    stage.deploy(&Deploy { tag: "3", ..deploy });
    stage.play_until("a task of the third image", |s| s.serving_of(s.service.current) >= 1);
    let back = stage.deploy(&Deploy { tag: "2", ..deploy });
    stage.play_until("the rollout ends", |s| {
        s.state() != Some(RolloutState::Updating) && s.rollout.as_ref().is_some_and(|r| r.to == back)
    });
    assert_eq!(stage.state(), Some(RolloutState::Completed));
}

/// In Swarm, a new leader resets the failure count.
#[test]
fn failures_are_counted_across_holders() {
    let deploy = |tag| Deploy { tag, replicas: 8, parallelism: 1, ratio: 0.3, ..Deploy::default() };
    let mut stage = Stage::set(4, &deploy("1"));
    stage.deploy(&deploy("2"));
    stage.fate = crashes_from_2_on;
    // Two failures out of eight are tolerated, regardless of which leader observed them. The third
    // pauses the rollout.
    for failures in [1, 2] {
        stage.play_until("another failure", |s| s.rollout.as_ref().is_some_and(|r| r.failed.len() == failures));
        assert_eq!(stage.state(), Some(RolloutState::Updating));
        stage.another_holder();
    }
    stage.play_until("it is paused", |s| s.state() == Some(RolloutState::Paused));
    assert_eq!(stage.rollout.as_ref().unwrap().failed.len(), 3);
    assert_eq!(stage.serving().len(), 8 - 3, "no more slots were touched");
}

/// When Swarm resumes a start-first update, it stops the healthy old task while the new one may
/// still be pulling.
#[test]
fn start_first_keeps_the_old_task_until_the_new_one_serves_whoever_leads_and_whatever_is_changed() {
    let deploy = |tag, replicas| Deploy { tag, replicas, order: "start-first", parallelism: 2, ..Deploy::default() };
    let mut stage = Stage::set(3, &deploy("1", 4));
    stage.fate = |tag| if tag == "1" { Fate::Serves } else { Fate::Hangs };
    stage.deploy(&deploy("2", 4));
    stage.play(5);
    assert_eq!(stage.tasks.values().filter(|t| t.replaces.is_some()).count(), 2, "two replacements have started");
    stage.another_holder();
    stage.play(5);
    assert_eq!(stage.serving().len(), 4);
    // Scale during the update. This creates another revision with the same new image.
    stage.deploy(&deploy("2", 5));
    stage.play(5);
    assert_eq!(stage.serving().len(), 4, "the fifth task hangs too, and no old task was stopped");
    stage.another_holder();
    stage.play(50);
    assert_eq!(stage.serving().len(), 4);
    stage.fate = |_| Fate::Serves;
    stage.play_until("all are new", |s| s.serving().len() == 5 && s.serving().iter().all(|t| t.revision.hlc > Hlc(1)));
}

/// Swarm replaces the tasks of a lost node using the bad spec of the paused update.
#[test]
fn a_paused_release_does_not_spread_when_nodes_fail_or_are_drained() {
    let mut stage = Stage::set(4, &Deploy { replicas: 8, ..Deploy::default() });
    let old = stage.service.current;
    let bad = stage.deploy(&Deploy { tag: "2", replicas: 8, ..Deploy::default() });
    stage.fate = crashes_from_2_on;
    stage.play_until("it is paused", |s| s.state() == Some(RolloutState::Paused));
    let live_bad = |s: &Stage| s.tasks.values().filter(|t| t.desired.is_live() && t.revision == bad).count();
    stage.nodes.get_mut(&id(1)).unwrap().liveness = Liveness::Down;
    stage.nodes.get_mut(&id(2)).unwrap().policy.availability = Availability::Drain;
    stage.play_until("the tasks of both nodes are rescheduled", |s| {
        s.serving().len() == 8 && s.serving().iter().all(|t| t.node != Some(id(1)) && t.node != Some(id(2)))
    });
    assert_eq!(stage.serving_of(old), 8, "every slot runs the old revision, including the failed one");
    assert_eq!(live_bad(&stage), 0);
    assert_eq!(stage.state(), Some(RolloutState::Paused));
}

/// Regression: scaling retried the bad revision on a serving replica.
#[test]
fn who_scales_a_paused_release_asks_for_no_other_try() {
    let mut stage = Stage::set(4, &Deploy { replicas: 5, ..Deploy::default() });
    let old = stage.service.current;
    stage.deploy(&Deploy { tag: "2", replicas: 5, ..Deploy::default() });
    stage.fate = crashes_from_2_on;
    stage.play_until("it is paused", |s| s.state() == Some(RolloutState::Paused));
    stage.play_until("all serve", |s| s.serving_of(old) == 5);
    for replicas in [7, 4] {
        stage.deploy(&Deploy { tag: "2", replicas, ..Deploy::default() });
        let made = stage.ids;
        stage.play_until("the requested replicas are serving", |s| s.serving_of(old) == replicas as usize);
        assert!(stage.ids - made <= 2, "only the added replicas are created");
        assert_eq!(stage.state(), Some(RolloutState::Paused));
    }
    stage.deploy(&Deploy { tag: "2", replicas: 4, ..Deploy::default() });
    stage.play(1);
    assert_eq!(stage.state(), Some(RolloutState::Updating), "deploying the same spec again retries the update");
}

/// As in Swarm, a task keeps the restart policy that it was created with.
#[test]
fn another_restart_policy_is_an_update() {
    let old = Deploy::default().spec();
    let mut new = old.clone();
    new.task.restart.max_attempts = 3;
    assert!(new.needs_replacement(&old));
}

/// Swarm does not specify when the monitor period starts. Here it starts when the task first
/// serves.
#[test]
fn the_monitor_period_begins_when_a_task_serves() {
    let updating = |delay: Duration| {
        let mut stage = Stage::set(2, &Deploy { replicas: 1, ..Deploy::default() });
        let new = stage.deploy(&Deploy { tag: "2", replicas: 1, ..Deploy::default() });
        // The time spent preparing does not count.
        stage.fate = |tag| if tag == "1" { Fate::Serves } else { Fate::Hangs };
        stage.play(u32::try_from(2 * MONITOR.as_millis() / TICK.as_millis()).unwrap());
        assert_eq!(stage.state(), Some(RolloutState::Updating));
        stage.fate = |_| Fate::Serves;
        stage.play_until("the new one serves", |s| s.serving_of(new) == 1);
        let until = stage.mono + delay;
        while stage.mono < until {
            stage.play(1);
        }
        let task = stage.serving()[0].id;
        (stage, task)
    };
    let (mut early, task) = updating(MONITOR / 2);
    assert_eq!(early.state(), Some(RolloutState::Updating), "not done before the period is over");
    early.fail(task);
    early.play(1);
    assert_eq!(early.state(), Some(RolloutState::Paused));
    let (mut late, task) = updating(MONITOR + TICK * 2);
    assert_eq!(late.state(), Some(RolloutState::Completed));
    late.fail(task);
    late.play(1);
    assert_eq!(late.state(), Some(RolloutState::Completed), "a later failure does not affect the update");
}

/// Swarm waits forever for a task that neither starts nor fails.
#[test]
fn a_task_that_never_starts_is_a_failure_in_the_end() {
    let mut stage = Stage::set(2, &Deploy { replicas: 2, order: "start-first", ..Deploy::default() });
    stage.deploy(&Deploy { tag: "2", replicas: 2, order: "start-first", ..Deploy::default() });
    // No node is suitable, so the successor stays pending.
    for node in stage.nodes.values_mut() {
        node.policy.availability = Availability::Pause;
    }
    stage.play(5);
    assert_eq!(stage.state(), Some(RolloutState::Updating));
    stage.mono = stage.mono + START_TIMEOUT;
    stage.play(1);
    assert_eq!(stage.state(), Some(RolloutState::Paused));
    assert_eq!(stage.serving().len(), 2);
}

/// Regression (simulator seed 20275, U4): after the wall clock was set back, each new attempt
/// looked oldest and was deleted immediately. One slot was then retried without backoff, and the
/// others starved.
#[test]
fn what_cannot_be_made_ready_is_not_tried_more_often_for_a_clock_that_was_set_back() {
    let tries = |set_back| {
        let deploy = |tag| Deploy { tag, replicas: 2, action: "continue", ..Deploy::default() };
        let mut stage = Stage::set(2, &deploy("1"));
        stage.fate = |tag| if tag == "1" { Fate::Serves } else { Fate::Missing };
        stage.deploy(&deploy("2"));
        stage.play(2_000);
        stage.set_back = set_back;
        stage.deploy(&deploy("3"));
        let before = stage.ids;
        stage.play_until("each slot was tried", |s| s.state() == Some(RolloutState::Completed));
        stage.play(1_000);
        assert_eq!(stage.serving().len(), 2, "a successor that cannot be prepared stops no task");
        stage.ids - before
    };
    let usual = tries(0);
    assert!((2..50).contains(&usual), "{usual}");
    assert_eq!(tries(5_000_000), usual);
}

/// Regression (simulator seed 31576, U4): a pull took longer to fail than a slot's backoff. The
/// first two slots alternated, and the others starved.
#[test]
fn each_slot_has_its_turn_before_another_is_tried_again() {
    let deploy = |tag| Deploy { tag, replicas: 4, action: "continue", ..Deploy::default() };
    let mut stage = Stage::set(2, &deploy("1"));
    stage.fate = |tag| if tag == "1" { Fate::Serves } else { Fate::Missing };
    stage.deploy(&deploy("2"));
    let before = stage.ids;
    stage.play_until("each slot was tried", |s| s.state() == Some(RolloutState::Completed));
    assert!(stage.ids - before <= 5, "{} tries for 4 slots", stage.ids - before);
}

/// While one slot of a drained node is replaced, the next slot's successor is prepared and waits.
#[test]
fn a_drain_prepares_the_next_successor_meanwhile() {
    let mut spec = Deploy::default().spec();
    spec.update.delay = Duration::from_secs(3);
    let mut stage = Stage::of(2, spec);
    stage.play(20);
    stage.nodes.get_mut(&id(1)).unwrap().policy.availability = Availability::Drain;
    let ready = |s: &Stage| {
        let is_ready = |t: &&Task| s.status.get(&t.id).is_some_and(|s| s.phase == TaskPhase::Ready);
        s.tasks.values().filter(|t| t.desired == Desired::Ready).filter(is_ready).count()
    };
    stage.play_until("one is stopped", |s| s.serving().len() == 3);
    stage.play_until("the next is ready", |s| ready(s) == 1);
    assert_eq!(stage.serving().len(), 3);
    stage.play_until("the first runs elsewhere", |s| s.serving().len() == 4);
    stage.play(29);
    assert_eq!(
        (stage.serving().len(), ready(&stage)),
        (4, 1),
        "the update delay applies even though the next successor is ready"
    );
    stage.play(3);
    assert_eq!(stage.serving().len(), 3);
}

/// The new task fails right after it starts. The next slot must not have been updated by then.
#[test]
fn a_release_that_ends_as_soon_as_it_runs_takes_one_slot_alone() {
    let mut stage = Stage::set(3, &Deploy::default());
    stage.fate = |tag| if tag == "1" { Fate::Serves } else { Fate::Fails };
    stage.deploy(&Deploy { tag: "2", ..Deploy::default() });
    stage.play_until("it is paused", |s| s.state() == Some(RolloutState::Paused));
    assert_eq!(stage.serving().len(), 3);
}

#[test]
fn an_update_keeps_the_delay_between_two_slots() {
    let delayed = |tag| {
        let mut spec = Deploy { tag, ..Deploy::default() }.spec();
        spec.update.delay = Duration::from_secs(3);
        spec
    };
    let mut stage = Stage::set(3, &Deploy::default());
    let new = stage.deploy_spec(delayed("2"));
    for replaced in 1..4 {
        stage.play_until("one more serves", |s| s.serving_of(new) == replaced);
        stage.play(29);
        assert_eq!((stage.serving().len(), stage.serving_of(new)), (4, replaced));
    }
}

/// Swarm stops all tasks of a drained node at once (moby#34139).
#[test]
fn a_drain_keeps_to_the_update_policy() {
    for (order, least) in [("stop-first", 5), ("start-first", 6), ("", 6)] {
        let mut stage = Stage::set(2, &Deploy { replicas: 6, order, ..Deploy::default() });
        stage.nodes.get_mut(&id(1)).unwrap().policy.availability = Availability::Drain;
        let mut fewest = usize::MAX;
        stage.play_until("the node is empty", |s| {
            s.serving().len() == 6 && s.serving().iter().all(|t| t.node == Some(id(2)))
        });
        let mut again = Stage::set(2, &Deploy { replicas: 6, order, ..Deploy::default() });
        again.nodes.get_mut(&id(1)).unwrap().policy.availability = Availability::Drain;
        for _ in 0..100 {
            again.play(1);
            fewest = fewest.min(again.tasks.values().filter(|t| again.serves(t)).count());
        }
        assert!(again.serving().iter().all(|t| t.node == Some(id(2))));
        assert_eq!(fewest, least, "{order}");
    }
}

/// Regression: a successor that kept failing on its node blocked the replacement of a serving task
/// forever.
#[test]
fn a_drain_ends_though_nothing_starts_on_one_of_the_other_nodes() {
    for order in ["stop-first", "start-first", ""] {
        let mut stage = Stage::set(3, &Deploy { replicas: 6, order, ..Deploy::default() });
        stage.nodes.get_mut(&id(1)).unwrap().policy.availability = Availability::Drain;
        stage.sick.insert(id(2));
        stage.play_until("the node is empty", |s| {
            s.serving().len() == 6 && s.serving().iter().all(|t| t.node != Some(id(1)))
        });
    }
}

/// A service that tolerates extra replicas moves at most `MAX_SURGE` tasks at a time.
#[test]
fn a_drain_starts_a_few_at_once_where_no_policy_says_how_many() {
    let mut stage = Stage::set(2, &Deploy { replicas: 20, order: "", ..Deploy::default() });
    stage.nodes.get_mut(&id(1)).unwrap().policy.availability = Availability::Drain;
    let mut most = 0;
    stage.play_until("the node is empty", |s| {
        let unproven = |t: &&Task| t.replaces.is_some() && t.desired.is_live() && !s.serves(t);
        most = most.max(s.tasks.values().filter(unproven).count());
        s.serving().len() == 20 && s.serving().iter().all(|t| t.node == Some(id(2)))
    });
    assert_eq!(most, 4);
}

/// Regression (simulator seed 20001, U1): a service is scaled down and up within milliseconds
/// during an update. The slots that were just stopped are removed and recreated, and the other
/// slots must wait for them.
#[test]
fn slots_that_are_made_anew_in_the_middle_of_an_update_take_their_place_in_the_budget() {
    let deploy = |tag, replicas| Deploy { tag, replicas, parallelism: 2, ..Deploy::default() };
    let mut stage = Stage::set(3, &deploy("1", 5));
    let first = stage.service.current;
    stage.deploy(&deploy("2", 5));
    stage.play_until("two are stopped for the update", |s| s.serving().len() == 3);
    stage.deploy(&deploy("2", 3));
    stage.settle();
    stage.deploy(&deploy("2", 5));
    stage.settle();
    for _ in 0..100 {
        let serve = stage.tasks.values().filter(|t| stage.serves(t)).count();
        assert!(serve >= 3, "{serve} of 5 are serving, but the budget is 2");
        stage.play(1);
    }
    assert_eq!((stage.serving().len(), stage.serving_of(first)), (5, 0));
    assert_eq!(stage.state(), Some(RolloutState::Completed));
}

/// Regression: `ps` showed these tasks as running forever, on a node that no longer existed.
#[test]
fn what_ran_on_a_removed_node_is_forgotten_and_what_failed_there_is_kept() {
    let mut stage = Stage::set(3, &Deploy { replicas: 3, ..Deploy::default() });
    let there: Vec<TaskId> = stage.tasks.values().filter(|t| t.node == Some(id(1))).map(|t| t.id).collect();
    let failed = there[0];
    stage.fail(failed);
    let node = stage.nodes.get_mut(&id(1)).unwrap();
    (node.policy.removed, node.liveness) = (true, Liveness::Down);
    // Apply the plans directly. The harness's invariant check rejects deleting an unfinished task,
    // which is correct only for existing nodes.
    for _ in 0..50 {
        for change in stage.plan().changes {
            match change {
                Change::PutTask(task) => drop(stage.tasks.insert(task.id, task)),
                Change::RemoveTask(task) => drop(stage.tasks.remove(&task)),
                Change::PutRollout(rollout) => stage.rollout = Some(rollout),
                Change::RemoveRollout(_) => stage.rollout = None,
            }
        }
        stage.work();
        stage.mono = stage.mono + TICK;
    }
    assert_eq!(stage.serving().len(), 3);
    let left: Vec<TaskId> = stage.tasks.values().filter(|t| t.node == Some(id(1))).map(|t| t.id).collect();
    assert_eq!(left, [failed]);
}
