//! Updates, rollbacks and drains. Among them: the weaknesses that Swarm's updater shows in its code, each with the proof that ours
//! has it not.

use super::*;

// ---- what Swarm's updater gets wrong (reference: moby/swarmkit manager/orchestrator/update/updater.go)

/// (a) Swarm writes "update completed" over a rollback that has paused.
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
    assert_eq!(stage.serving().iter().map(|t| t.id).collect::<Vec<_>>(), before, "nothing is stopped for nowhere");
    let free = *stage.nodes.keys().find(|id| stage.serving().iter().all(|t| t.node != Some(**id))).unwrap();
    stage.nodes.get_mut(&free).unwrap().policy.labels.insert("place".to_owned(), "lyon".to_owned());
    stage.play_until("the update is completed", |s| s.state() == Some(RolloutState::Completed));
    assert!(stage.serving().iter().all(|t| t.node == Some(free) && t.revision == revision));

    // A label that goes later moves tasks, and is nobody's update.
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

/// Of the seed `goes-back-to-what-was-cleared-away`.
#[test]
fn a_rollback_to_what_is_no_longer_known_ends_in_a_paused_update() {
    let mut stage = Stage::set(4, &Deploy::default());
    let old = stage.service.current;
    stage.fate = |tag| if tag == "2" { Fate::Crashes } else { Fate::Serves };
    let new = stage.deploy(&Deploy { tag: "2", action: "rollback", ..Deploy::default() });
    stage.play_until("the rollback", |s| s.state() == Some(RolloutState::RollbackStarted));
    let spec = stage.specs.remove(&old).unwrap();
    stage.play(90);
    assert_eq!(stage.state(), Some(RolloutState::RollbackStarted), "its record may be on its way");
    stage.play_until("nothing is waited for any more", |s| s.state() == Some(RolloutState::Paused));
    let message = stage.rollout.as_ref().unwrap().message.clone();
    assert_eq!(message, "update paused: it failed, and what ran before is no longer known");
    stage.play(100);
    assert_eq!(stage.serving_of(old), 3, "what serves is left alone");
    // Late, but there: nothing turns round once more. What is deployed next mends it.
    stage.specs.insert(old, spec);
    stage.play(100);
    assert_eq!((stage.state(), stage.service.current), (Some(RolloutState::Paused), new));
    stage.deploy(&Deploy { tag: "3", ..Deploy::default() });
    stage.play_until("the update", |s| s.state() == Some(RolloutState::Completed));
}

#[test]
fn a_rollback_that_fails_pauses_and_stays_paused() {
    let mut stage = Stage::set(3, &Deploy::default());
    stage.deploy(&Deploy { tag: "2", action: "rollback", ..Deploy::default() });
    // Nothing starts any more, the old version neither.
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

/// Regression (seed `rolled-back-to-what-never-ran`): while nobody led, a release that can't run was written, and a scale on
/// top of it. The way back is to what runs, not to the first of the two writes.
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

/// Found by the lab's chaos: a container was killed in one rollout, and its task, healthy since, paused every later one that
/// asked for the same image.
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
    // Another release, half of it, and back to the one that was paused.
    stage.deploy(&Deploy { tag: "3", ..deploy });
    stage.play_until("a task of the third", |s| s.serving_of(s.service.current) >= 1);
    let back = stage.deploy(&Deploy { tag: "2", ..deploy });
    stage.play_until("the end", |s| {
        s.state() != Some(RolloutState::Updating) && s.rollout.as_ref().is_some_and(|r| r.to == back)
    });
    assert_eq!(stage.state(), Some(RolloutState::Completed));
}

/// (b) With Swarm's new leader the count of failures begins again at none.
#[test]
fn failures_are_counted_across_holders() {
    let deploy = |tag| Deploy { tag, replicas: 8, parallelism: 1, ratio: 0.3, ..Deploy::default() };
    let mut stage = Stage::set(4, &deploy("1"));
    stage.deploy(&deploy("2"));
    stage.fate = crashes_from_2_on;
    // Two of eight failures are tolerated, whoever saw them; the third is one too many.
    for failures in [1, 2] {
        stage.play_until("another failure", |s| s.rollout.as_ref().is_some_and(|r| r.failed.len() == failures));
        assert_eq!(stage.state(), Some(RolloutState::Updating));
        stage.another_holder();
    }
    stage.play_until("it is paused", |s| s.state() == Some(RolloutState::Paused));
    assert_eq!(stage.rollout.as_ref().unwrap().failed.len(), 3);
    assert_eq!(stage.serving().len(), 8 - 3, "no more slots were touched");
}

/// (c) Swarm's start-first, entered again, kills the healthy old task while the new one may still be pulling.
#[test]
fn start_first_keeps_the_old_task_until_the_new_one_serves_whoever_leads_and_whatever_is_changed() {
    let deploy = |tag, replicas| Deploy { tag, replicas, order: "start-first", parallelism: 2, ..Deploy::default() };
    let mut stage = Stage::set(3, &deploy("1", 4));
    stage.fate = |tag| if tag == "1" { Fate::Serves } else { Fate::Hangs };
    stage.deploy(&deploy("2", 4));
    stage.play(5);
    assert_eq!(stage.tasks.values().filter(|t| t.replaces.is_some()).count(), 2, "two have begun");
    stage.another_holder();
    stage.play(5);
    assert_eq!(stage.serving().len(), 4);
    // A scale in the middle of it: another revision, with the same new image.
    stage.deploy(&deploy("2", 5));
    stage.play(5);
    assert_eq!(stage.serving().len(), 4, "the fifth hangs like the others; nobody was stopped");
    stage.another_holder();
    stage.play(50);
    assert_eq!(stage.serving().len(), 4);
    stage.fate = |_| Fate::Serves;
    stage.play_until("all are new", |s| s.serving().len() == 5 && s.serving().iter().all(|t| t.revision.hlc > Hlc(1)));
}

/// (d) Swarm makes what a lost node ran of the paused, bad spec.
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
    stage.play_until("what ran there runs elsewhere", |s| {
        s.serving().len() == 8 && s.serving().iter().all(|t| t.node != Some(id(1)) && t.node != Some(id(2)))
    });
    assert_eq!(stage.serving_of(old), 8, "all of what ran before, the failed slot too");
    assert_eq!(live_bad(&stage), 0);
    assert_eq!(stage.state(), Some(RolloutState::Paused));
}

/// It tried the bad release again, on a replica that served.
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
        stage.play_until("so many serve", |s| s.serving_of(old) == replicas as usize);
        assert!(stage.ids - made <= 2, "only what is new is made");
        assert_eq!(stage.state(), Some(RolloutState::Paused));
    }
    stage.deploy(&Deploy { tag: "2", replicas: 4, ..Deploy::default() });
    stage.play(1);
    assert_eq!(stage.state(), Some(RolloutState::Updating), "the same once more is another try");
}

/// Swarm's tasks, too, keep the policy that they were made with.
#[test]
fn another_restart_policy_is_an_update() {
    let old = Deploy::default().spec();
    let mut new = old.clone();
    new.task.restart.max_attempts = 3;
    assert!(new.needs_replacement(&old));
}

/// (e) What the monitor period counts from is left in the dark by Swarm: here it is when the task first served.
#[test]
fn the_monitor_period_begins_when_a_task_serves() {
    let updating = |delay: Duration| {
        let mut stage = Stage::set(2, &Deploy { replicas: 1, ..Deploy::default() });
        let new = stage.deploy(&Deploy { tag: "2", replicas: 1, ..Deploy::default() });
        // However long it took to get there.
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
    assert_eq!(late.state(), Some(RolloutState::Completed), "what fails later is no failure of the update");
}

/// Swarm waits for ever for a task that neither starts nor fails.
#[test]
fn a_task_that_never_starts_is_a_failure_in_the_end() {
    let mut stage = Stage::set(2, &Deploy { replicas: 2, order: "start-first", ..Deploy::default() });
    stage.deploy(&Deploy { tag: "2", replicas: 2, order: "start-first", ..Deploy::default() });
    // No node fits: it waits for one.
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

/// Regression (storm, seed 20275 at 600 s, U4): with the wall clock set back every new try was the oldest by its date and
/// forgotten at once, so that the slot was tried again without a pause, and no other ever.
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
        assert_eq!(stage.serving().len(), 2, "what can't be made ready replaces nothing");
        stage.ids - before
    };
    let usual = tries(0);
    assert!((2..50).contains(&usual), "{usual}");
    assert_eq!(tries(5_000_000), usual);
}

/// Regression (calm, seed 31576 at 600 s, U4): to find out took longer than a slot cools down, so that the first two slots
/// took turns, and no other had one.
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

/// While one slot of a drained node is replaced the next one's successor is made ready, and waits for its turn.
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
        "the policy's delay is kept, however ready the next one is"
    );
    stage.play(3);
    assert_eq!(stage.serving().len(), 3);
}

/// It runs for a moment, and ends: the next slot must not be given the same by then.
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

/// What was to take over from a task that serves, and can't where it is, once held its place there for ever.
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

/// Where one more does no harm so many are on their way at once, and no more; an update of others doesn't wait for them.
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

/// Regression (calm, seed 20001 at 600 s, U1): two operators scale down and up within milliseconds, in the middle of an
/// update. The slots that had just been stopped for it are let go and made anew, and the others wait for them.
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
        assert!(serve >= 3, "{serve} of 5 serve, the budget is 2");
        stage.play(1);
    }
    assert_eq!((stage.serving().len(), stage.serving_of(first)), (5, 0));
    assert_eq!(stage.state(), Some(RolloutState::Completed));
}

/// Their last word stood in `ps` for ever: "running", under the id of a node that nobody knows any more.
#[test]
fn what_ran_on_a_removed_node_is_forgotten_and_what_failed_there_is_kept() {
    let mut stage = Stage::set(3, &Deploy { replicas: 3, ..Deploy::default() });
    let there: Vec<TaskId> = stage.tasks.values().filter(|t| t.node == Some(id(1))).map(|t| t.id).collect();
    let failed = there[0];
    stage.fail(failed);
    let node = stage.nodes.get_mut(&id(1)).unwrap();
    (node.policy.removed, node.liveness) = (true, Liveness::Down);
    // A task was told to stop and forgotten in one plan; the stage's own check is for nodes that are there.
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
