//! Tests of rolling updates, rollbacks and drains.
//!
//! Several tests cover known weaknesses of Swarm's updater.

use super::*;

// For Swarm's behavior, see manager/orchestrator/update/updater.go in moby/swarmkit.

#[test]
fn constraint_update_starts_rollout_and_waits_for_suitable_node() {
    let only_in_lyon = || {
        let mut spec = Deployment {
            replicas: 2,
            ..Deployment::default()
        }
        .spec();
        spec.task.placement.constraints = vec!["node.labels.place==lyon".parse().unwrap()];
        spec
    };
    let mut harness = Harness::running(
        3,
        &Deployment {
            replicas: 2,
            ..Deployment::default()
        },
    );
    let before: Vec<TaskId> = harness.serving().iter().map(|t| t.id).collect();
    let revision = harness.deploy_spec(only_in_lyon());
    harness.run_ticks(10);
    assert_eq!(harness.rollout_state(), Some(RolloutState::Updating));
    assert_eq!(harness.rollout.as_ref().unwrap().total, 2);
    assert_eq!(
        harness.serving().iter().map(|t| t.id).collect::<Vec<_>>(),
        before,
        "no task is stopped while no node is suitable"
    );
    let free = *harness
        .nodes
        .keys()
        .find(|id| harness.serving().iter().all(|t| t.node != Some(**id)))
        .unwrap();
    harness
        .nodes
        .get_mut(&free)
        .unwrap()
        .spec
        .labels
        .insert("place".to_owned(), "lyon".to_owned());
    harness.run_until("the update is completed", |s| {
        s.rollout_state() == Some(RolloutState::Completed)
    });
    assert!(
        harness
            .serving()
            .iter()
            .all(|t| t.node == Some(free) && t.revision == revision)
    );

    // Changing a node label later moves the tasks but does not start a rollout.
    let rollout = harness.rollout.clone();
    let set_label = |harness: &mut Harness, id: NodeId, place: &str| {
        harness
            .nodes
            .get_mut(&id)
            .unwrap()
            .spec
            .labels
            .insert("place".to_owned(), place.to_owned());
    };
    set_label(&mut harness, free, "bern");
    let other = *harness.nodes.keys().find(|id| **id != free).unwrap();
    set_label(&mut harness, other, "lyon");
    harness.run_until("all tasks have moved", |s| {
        s.serving().iter().all(|t| t.node == Some(other))
    });
    assert_eq!(harness.rollout, rollout);
}

/// Regression found by the simulator: the rollback target's record had been deleted.
/// Regression: the service returned to the revision that the operator was leaving.
#[test]
fn failed_update_during_manual_rollback_restores_rollback_target() {
    for updates in [1, 2] {
        let mut harness = Harness::running(4, &Deployment::default());
        harness.behavior = |tag| {
            if tag == "3" {
                Behavior::Crashes
            } else {
                Behavior::Serves
            }
        };
        let first = harness.service.current;
        let second = harness.deploy(&Deployment {
            tag: "2",
            ..Deployment::default()
        });
        harness.run_until("the update", |s| {
            s.rollout_state() == Some(RolloutState::Completed)
        });
        (harness.service.current, harness.service.previous) = (first, Some(second));
        harness.service.rolled_back = true;
        harness.service.rejection = None;
        harness.run_until("the rollback replaces a task", |s| {
            s.serving_count(first) == 1
        });
        for _ in 0..updates {
            harness.deploy(&Deployment {
                tag: "3",
                failure_action: "rollback",
                ..Deployment::default()
            });
        }
        harness.run_until("the automatic rollback", |s| {
            s.rollout_state() == Some(RolloutState::RollbackCompleted)
        });
        assert_eq!(harness.serving_count(first), 4, "after {updates} updates");
    }
}

#[test]
fn update_that_removes_an_unmet_constraint_ends_the_pause() {
    let mut harness = Harness::running(2, &Deployment::default());
    let mut unplaceable = Deployment::default().spec();
    unplaceable.task.placement.constraints = vec!["node.labels.place==lyon".parse().unwrap()];
    harness.deploy_spec(unplaceable);
    harness.run_for(peer_model::limits::START_TIMEOUT + MONITOR);
    assert_eq!(harness.rollout_state(), Some(RolloutState::Paused));

    harness.deploy(&Deployment::default());
    harness.run_for(MONITOR * 2);

    assert_eq!(harness.rollout_state(), Some(RolloutState::Completed));
}

#[test]
fn update_pauses_when_its_rollback_is_refused() {
    let mut harness = Harness::running(4, &Deployment::default());
    harness.rollback_refusal = Some("port 80 is taken");
    harness.behavior = |tag| {
        if tag == "2" {
            Behavior::Crashes
        } else {
            Behavior::Serves
        }
    };
    let new = harness.deploy(&Deployment {
        tag: "2",
        failure_action: "rollback",
        ..Deployment::default()
    });

    harness.run_until("the update pauses", |s| {
        s.rollout_state() == Some(RolloutState::Paused)
    });

    let rollout = harness.rollout.as_ref().unwrap();
    assert!(rollout.message.contains("port 80 is taken"), "{rollout:?}");
    assert!(rollout.failed.contains(&rollout.failed_task().unwrap()));
    assert_eq!(harness.service.current, new);
}

/// Swarm overwrites the status of a paused rollback with "update completed".
#[test]
fn failed_rollback_stays_paused() {
    let mut harness = Harness::running(3, &Deployment::default());
    harness.deploy(&Deployment {
        tag: "2",
        failure_action: "rollback",
        ..Deployment::default()
    });
    // All new tasks now crash, including those of the old revision.
    harness.behavior = |_| Behavior::Crashes;
    harness.run_until("the rollback pauses", |s| {
        s.rollout_state() == Some(RolloutState::RollbackPaused)
    });
    let message = harness.rollout.clone().unwrap().message;
    assert!(
        message.starts_with("rollback paused due to failure or early termination of task "),
        "{message}"
    );
    for _ in 0..3 {
        harness.run_ticks(100);
        harness.change_leader();
    }
    assert_eq!(harness.rollout_state(), Some(RolloutState::RollbackPaused));
}

/// Regression found by the simulator: a broken update and then a scale were written while there was
/// no leader. The rollback target must be the running revision, not the first of the two writes.
#[test]
fn two_updates_without_leader_roll_back_to_running_revision() {
    let deploy = Deployment {
        replicas: 2,
        failure_action: "rollback",
        order: "start-first",
        ..Deployment::default()
    };
    let mut harness = Harness::running(3, &deploy);
    harness.behavior = crashes_unless_tag_1;
    let good = harness.service.current;
    harness.deploy(&Deployment { tag: "2", ..deploy });
    harness.deploy(&Deployment {
        tag: "2",
        replicas: 4,
        ..deploy
    });
    harness.run_until("the rollback", |s| {
        s.rollout_state() == Some(RolloutState::RollbackCompleted)
    });
    assert_eq!(
        (harness.serving_count(good), harness.serving().len()),
        (2, 2)
    );
}

/// Regression: two operators wrote concurrently on top of a failed revision, and the later write
/// made that revision its rollback target.
#[test]
fn concurrent_updates_after_failed_rollout_keep_good_rollback_target() {
    let deploy = |tag| Deployment {
        tag,
        ..Deployment::default()
    };
    let mut harness = Harness::running(3, &deploy("1"));
    let good = harness.service.current;

    // The update pauses, but one of its tasks keeps serving.
    let failed = harness.deploy(&deploy("2"));
    harness.run_until("two slots are updated", |s| s.serving_count(failed) == 2);
    let newest = harness.serving().iter().map(|task| task.id).max().unwrap();
    harness.fail_task(newest);
    harness.run_until("the pause", |s| {
        s.rollout_state() == Some(RolloutState::Paused)
    });
    assert_eq!(harness.serving_count(failed), 1);

    // The second write is not based on the first.
    harness.deploy(&deploy("3"));
    harness.reconcile_and_apply();
    let latest = harness.deploy(&deploy("4"));
    harness.service.previous = Some(failed);
    harness.reconcile_and_apply();

    let rollout = harness.rollout.as_ref().unwrap();
    assert_eq!((rollout.from, rollout.to), (Some(good), latest));
}

/// Regression: two updates were applied before one plan, and the second rolled back to the first.
#[test]
fn revision_that_never_ran_is_no_rollback_target() {
    let deploy = |tag| Deployment {
        tag,
        ..Deployment::default()
    };
    let mut harness = Harness::running(3, &deploy("1"));
    let good = harness.service.current;

    let never_ran = harness.deploy(&deploy("2"));
    let latest = harness.deploy(&deploy("3"));
    assert_eq!(harness.service.previous, Some(never_ran));
    harness.reconcile_and_apply();

    let rollout = harness.rollout.as_ref().unwrap();
    assert_eq!((rollout.from, rollout.to), (Some(good), latest));
}

/// Regression: a container was killed during one rollout. Its task recovered, but paused every
/// later rollout of the same image.
#[test]
fn failure_in_earlier_rollout_does_not_pause_later_rollout() {
    let deploy = Deployment {
        replicas: 3,
        ..Deployment::default()
    };
    let mut harness = Harness::running(3, &deploy);
    harness.deploy(&Deployment { tag: "2", ..deploy });
    harness.run_until("a task of the new image", |s| {
        s.serving_count(s.service.current) >= 1
    });
    let new = harness.service.current;
    let killed = harness
        .serving()
        .iter()
        .find(|t| t.revision == new)
        .map(|t| t.id)
        .unwrap();
    harness.fail_task(killed);
    harness.run_until("the pause", |s| {
        s.rollout_state() == Some(RolloutState::Paused)
    });
    // Partly roll out a third image, then return to the image whose rollout was paused.
    harness.deploy(&Deployment { tag: "3", ..deploy });
    harness.run_until("a task of the third image", |s| {
        s.serving_count(s.service.current) >= 1
    });
    let redeployed = harness.deploy(&Deployment { tag: "2", ..deploy });
    harness.run_until("the rollout ends", |s| {
        s.rollout_state() != Some(RolloutState::Updating)
            && s.rollout.as_ref().is_some_and(|r| r.to == redeployed)
    });
    assert_eq!(harness.rollout_state(), Some(RolloutState::Completed));
}

/// In Swarm, a new leader resets the failure count.
#[test]
fn failure_count_survives_leader_change() {
    let deploy = |tag| Deployment {
        tag,
        replicas: 8,
        parallelism: 1,
        max_failure_ratio: 0.3,
        ..Deployment::default()
    };
    let mut harness = Harness::running(4, &deploy("1"));
    harness.deploy(&deploy("2"));
    harness.behavior = crashes_unless_tag_1;
    // Two failures out of eight are tolerated, regardless of which leader observed them. The third
    // pauses the rollout.
    for failures in [1, 2] {
        harness.run_until("another failure", |s| {
            s.rollout
                .as_ref()
                .is_some_and(|r| r.failed.len() == failures)
        });
        assert_eq!(harness.rollout_state(), Some(RolloutState::Updating));
        harness.change_leader();
    }
    harness.run_until("the rollout pauses", |s| {
        s.rollout_state() == Some(RolloutState::Paused)
    });
    assert_eq!(harness.rollout.as_ref().unwrap().failed.len(), 3);
    assert_eq!(harness.serving().len(), 8 - 3, "no more slots were touched");
}

/// When Swarm resumes a start-first update, it stops the healthy old task while the new one may
/// still be pulling.
#[test]
fn start_first_keeps_old_task_across_leader_change_and_scaling() {
    let deploy = |tag, replicas| Deployment {
        tag,
        replicas,
        order: "start-first",
        parallelism: 2,
        ..Deployment::default()
    };
    let mut harness = Harness::running(3, &deploy("1", 4));
    harness.behavior = |tag| {
        if tag == "1" {
            Behavior::Serves
        } else {
            Behavior::Hangs
        }
    };
    harness.deploy(&deploy("2", 4));
    harness.run_ticks(5);
    assert_eq!(
        harness
            .tasks
            .values()
            .filter(|t| t.replaces.is_some())
            .count(),
        2,
        "two replacements have started"
    );
    harness.change_leader();
    harness.run_ticks(5);
    assert_eq!(harness.serving().len(), 4);
    // Scale during the update. This creates another revision with the same new image.
    harness.deploy(&deploy("2", 5));
    harness.run_ticks(5);
    assert_eq!(
        harness.serving().len(),
        4,
        "the fifth task hangs too, and no old task was stopped"
    );
    harness.change_leader();
    harness.run_ticks(50);
    assert_eq!(harness.serving().len(), 4);
    harness.behavior = |_| Behavior::Serves;
    harness.run_until("all tasks are updated", |s| {
        s.serving().len() == 5 && s.serving().iter().all(|t| t.revision.hlc > Hlc(1))
    });
}

/// Swarm replaces the tasks of a lost node using the bad spec of the paused update.
#[test]
fn paused_revision_does_not_spread_when_nodes_fail_or_drain() {
    let mut harness = Harness::running(
        4,
        &Deployment {
            replicas: 8,
            ..Deployment::default()
        },
    );
    let old = harness.service.current;
    let bad = harness.deploy(&Deployment {
        tag: "2",
        replicas: 8,
        ..Deployment::default()
    });
    harness.behavior = crashes_unless_tag_1;
    harness.run_until("the rollout pauses", |s| {
        s.rollout_state() == Some(RolloutState::Paused)
    });
    let live_bad = |s: &Harness| {
        s.tasks
            .values()
            .filter(|t| t.desired.is_live() && t.revision == bad)
            .count()
    };
    harness.nodes.get_mut(&id(1)).unwrap().liveness = Liveness::Down;
    harness.nodes.get_mut(&id(2)).unwrap().spec.availability = Availability::Drain;
    harness.run_until("the tasks of both nodes are rescheduled", |s| {
        s.serving().len() == 8
            && s.serving()
                .iter()
                .all(|t| t.node != Some(id(1)) && t.node != Some(id(2)))
    });
    assert_eq!(
        harness.serving_count(old),
        8,
        "every slot runs the old revision, including the failed one"
    );
    assert_eq!(live_bad(&harness), 0);
    assert_eq!(harness.rollout_state(), Some(RolloutState::Paused));
}

/// Regression: such a task failed forever, although the last working revision was known.
#[test]
fn paused_rollout_reverts_failing_task_of_earlier_rollout() {
    let deploy = |tag| Deployment {
        tag,
        ..Deployment::default()
    };
    let mut harness = Harness::running(3, &deploy("1"));
    harness.behavior = crashes_unless_tag_1;
    let good = harness.service.current;
    let earlier = harness.deploy(&deploy("2"));
    harness.deploy(&deploy("3"));
    harness.run_until("the rollout pauses and reverts its own task", |s| {
        s.rollout_state() == Some(RolloutState::Paused) && s.serving_count(good) == 4
    });

    // The next leader finds a failing task that an earlier rollout has left.
    let leftover = harness.serving()[0].id;
    let task = harness.tasks.get_mut(&leftover).unwrap();
    task.revision = earlier;
    task.in_rollout = false;
    harness.fail_task(leftover);
    harness.change_leader();

    harness.run_until("the task is reverted", |s| s.serving_count(good) == 4);
    assert_eq!(harness.rollout_state(), Some(RolloutState::Paused));
}

/// Regression: scaling retried the bad revision on a serving replica.
#[test]
fn scaling_does_not_resume_paused_update() {
    let mut harness = Harness::running(
        4,
        &Deployment {
            replicas: 5,
            ..Deployment::default()
        },
    );
    let old = harness.service.current;
    harness.deploy(&Deployment {
        tag: "2",
        replicas: 5,
        ..Deployment::default()
    });
    harness.behavior = crashes_unless_tag_1;
    harness.run_until("the rollout pauses", |s| {
        s.rollout_state() == Some(RolloutState::Paused)
    });
    harness.run_until("all tasks are serving", |s| s.serving_count(old) == 5);
    for replicas in [7, 4] {
        harness.deploy(&Deployment {
            tag: "2",
            replicas,
            ..Deployment::default()
        });
        let created_before = harness.last_task_id;
        harness.run_until("the requested replicas are serving", |s| {
            s.serving_count(old) == replicas as usize
        });
        assert!(
            harness.last_task_id - created_before <= 2,
            "only the added replicas are created"
        );
        assert_eq!(harness.rollout_state(), Some(RolloutState::Paused));
    }
    harness.deploy(&Deployment {
        tag: "2",
        replicas: 4,
        ..Deployment::default()
    });
    harness.run_ticks(1);
    assert_eq!(
        harness.rollout_state(),
        Some(RolloutState::Updating),
        "deploying the same spec again retries the update"
    );
}

/// As in Swarm, a task keeps the restart policy that it was created with.
#[test]
fn restart_policy_change_requires_replacement() {
    let old = Deployment::default().spec();
    let mut new = old.clone();
    new.task.restart.max_attempts = 3;
    assert!(new.needs_replacement(&old));
}

/// Swarm does not specify when the monitor period starts. Here it starts when the task first
/// serves.
#[test]
fn monitor_period_starts_when_task_serves() {
    let updating = |delay: Duration| {
        let mut harness = Harness::running(
            2,
            &Deployment {
                replicas: 1,
                ..Deployment::default()
            },
        );
        let new = harness.deploy(&Deployment {
            tag: "2",
            replicas: 1,
            ..Deployment::default()
        });
        // The time spent preparing does not count.
        harness.behavior = |tag| {
            if tag == "1" {
                Behavior::Serves
            } else {
                Behavior::Hangs
            }
        };
        harness.run_ticks(u32::try_from(2 * MONITOR.as_millis() / TICK.as_millis()).unwrap());
        assert_eq!(harness.rollout_state(), Some(RolloutState::Updating));
        harness.behavior = |_| Behavior::Serves;
        harness.run_until("the new task serves", |s| s.serving_count(new) == 1);
        let until = harness.mono + delay;
        while harness.mono < until {
            harness.run_ticks(1);
        }
        let task = harness.serving()[0].id;
        (harness, task)
    };
    let (mut early, task) = updating(MONITOR / 2);
    assert_eq!(
        early.rollout_state(),
        Some(RolloutState::Updating),
        "not done before the period is over"
    );
    early.fail_task(task);
    early.run_ticks(1);
    assert_eq!(early.rollout_state(), Some(RolloutState::Paused));
    let (mut late, task) = updating(MONITOR + TICK * 2);
    assert_eq!(late.rollout_state(), Some(RolloutState::Completed));
    late.fail_task(task);
    late.run_ticks(1);
    assert_eq!(
        late.rollout_state(),
        Some(RolloutState::Completed),
        "a later failure does not affect the update"
    );
}

/// Swarm waits forever for a task that neither starts nor fails.
#[test]
fn rollout_pauses_when_task_never_starts() {
    let mut harness = Harness::running(
        2,
        &Deployment {
            replicas: 2,
            order: "start-first",
            ..Deployment::default()
        },
    );
    harness.deploy(&Deployment {
        tag: "2",
        replicas: 2,
        order: "start-first",
        ..Deployment::default()
    });
    // No node is suitable, so the successor stays pending.
    for node in harness.nodes.values_mut() {
        node.spec.availability = Availability::Pause;
    }
    harness.run_ticks(5);
    assert_eq!(harness.rollout_state(), Some(RolloutState::Updating));
    harness.mono = harness.mono + START_TIMEOUT;
    harness.run_ticks(1);
    assert_eq!(harness.rollout_state(), Some(RolloutState::Paused));
    assert_eq!(harness.serving().len(), 2);
}

/// Regression (simulator seed 20275, U4): after the wall clock was set back, each new attempt
/// looked oldest and was deleted immediately. One slot was then retried without backoff, and the
/// others starved.
#[test]
fn replacement_backoff_is_unaffected_by_wall_clock_jump() {
    let tries = |set_back_ms| {
        let deploy = |tag| Deployment {
            tag,
            replicas: 2,
            failure_action: "continue",
            ..Deployment::default()
        };
        let mut harness = Harness::running(2, &deploy("1"));
        harness.behavior = |tag| {
            if tag == "1" {
                Behavior::Serves
            } else {
                Behavior::ImageMissing
            }
        };
        harness.deploy(&deploy("2"));
        harness.run_ticks(2_000);
        harness.clock_set_back_ms = set_back_ms;
        harness.deploy(&deploy("3"));
        let before = harness.last_task_id;
        harness.run_until("each slot was tried", |s| {
            s.rollout_state() == Some(RolloutState::Completed)
        });
        harness.run_ticks(1_000);
        assert_eq!(
            harness.serving().len(),
            2,
            "a successor that cannot be prepared stops no task"
        );
        harness.last_task_id - before
    };
    let baseline = tries(0);
    assert!((2..50).contains(&baseline), "{baseline}");
    assert_eq!(tries(5_000_000), baseline);
}

/// Regression (simulator seed 31576, U4): a pull took longer to fail than a slot's backoff. The
/// first two slots alternated, and the others starved.
#[test]
fn every_slot_is_tried_before_any_is_retried() {
    let deploy = |tag| Deployment {
        tag,
        replicas: 4,
        failure_action: "continue",
        ..Deployment::default()
    };
    let mut harness = Harness::running(2, &deploy("1"));
    harness.behavior = |tag| {
        if tag == "1" {
            Behavior::Serves
        } else {
            Behavior::ImageMissing
        }
    };
    harness.deploy(&deploy("2"));
    let before = harness.last_task_id;
    harness.run_until("each slot was tried", |s| {
        s.rollout_state() == Some(RolloutState::Completed)
    });
    assert!(
        harness.last_task_id - before <= 5,
        "{} tries for 4 slots",
        harness.last_task_id - before
    );
}

/// While one slot of a drained node is replaced, the next slot's successor is prepared and waits.
#[test]
fn drain_prepares_next_successor_in_advance() {
    let mut spec = Deployment::default().spec();
    spec.update.delay = Duration::from_secs(3);
    let mut harness = Harness::with_spec(2, spec);
    harness.run_ticks(20);
    harness.nodes.get_mut(&id(1)).unwrap().spec.availability = Availability::Drain;
    let ready = |s: &Harness| {
        let is_ready = |t: &&Task| {
            s.status
                .get(&t.id)
                .is_some_and(|s| s.phase == TaskPhase::Ready)
        };
        s.tasks
            .values()
            .filter(|t| t.desired == DesiredState::Ready)
            .filter(is_ready)
            .count()
    };
    harness.run_until("one task is stopped", |s| s.serving().len() == 3);
    harness.run_until("the next successor is ready", |s| ready(s) == 1);
    assert_eq!(harness.serving().len(), 3);
    harness.run_until("the first runs elsewhere", |s| s.serving().len() == 4);
    harness.run_ticks(29);
    assert_eq!(
        (harness.serving().len(), ready(&harness)),
        (4, 1),
        "the update delay applies even though the next successor is ready"
    );
    harness.run_ticks(3);
    assert_eq!(harness.serving().len(), 3);
}

/// The new task fails right after it starts. The next slot must not have been updated by then.
#[test]
fn revision_that_exits_immediately_affects_only_one_slot() {
    let mut harness = Harness::running(3, &Deployment::default());
    harness.behavior = |tag| {
        if tag == "1" {
            Behavior::Serves
        } else {
            Behavior::FailsPermanently
        }
    };
    harness.deploy(&Deployment {
        tag: "2",
        ..Deployment::default()
    });
    harness.run_until("the rollout pauses", |s| {
        s.rollout_state() == Some(RolloutState::Paused)
    });
    assert_eq!(harness.serving().len(), 3);
}

#[test]
fn update_waits_for_delay_between_slots() {
    let delayed = |tag| {
        let mut spec = Deployment {
            tag,
            ..Deployment::default()
        }
        .spec();
        spec.update.delay = Duration::from_secs(3);
        spec
    };
    let mut harness = Harness::running(3, &Deployment::default());
    let new = harness.deploy_spec(delayed("2"));
    for replaced in 1..4 {
        harness.run_until("one more new task serves", |s| {
            s.serving_count(new) == replaced
        });
        harness.run_ticks(29);
        assert_eq!(
            (harness.serving().len(), harness.serving_count(new)),
            (4, replaced)
        );
    }
}

/// Swarm stops all tasks of a drained node at once (moby#34139).
#[test]
fn drain_respects_update_config() {
    for (order, expected_minimum) in [("stop-first", 5), ("start-first", 6), ("", 6)] {
        let mut harness = Harness::running(
            2,
            &Deployment {
                replicas: 6,
                order,
                ..Deployment::default()
            },
        );
        harness.nodes.get_mut(&id(1)).unwrap().spec.availability = Availability::Drain;
        let mut min_serving = usize::MAX;
        harness.run_until("the node is empty", |s| {
            s.serving().len() == 6 && s.serving().iter().all(|t| t.node == Some(id(2)))
        });
        let mut second_harness = Harness::running(
            2,
            &Deployment {
                replicas: 6,
                order,
                ..Deployment::default()
            },
        );
        second_harness
            .nodes
            .get_mut(&id(1))
            .unwrap()
            .spec
            .availability = Availability::Drain;
        for _ in 0..100 {
            second_harness.run_ticks(1);
            min_serving = min_serving.min(
                second_harness
                    .tasks
                    .values()
                    .filter(|t| second_harness.is_serving(t))
                    .count(),
            );
        }
        assert!(
            second_harness
                .serving()
                .iter()
                .all(|t| t.node == Some(id(2)))
        );
        assert_eq!(min_serving, expected_minimum, "{order}");
    }
}

/// Regression: a successor that kept failing on its node blocked the replacement of a serving task
/// forever.
#[test]
fn drain_completes_when_one_target_node_is_broken() {
    for order in ["stop-first", "start-first", ""] {
        let mut harness = Harness::running(
            3,
            &Deployment {
                replicas: 6,
                order,
                ..Deployment::default()
            },
        );
        harness.nodes.get_mut(&id(1)).unwrap().spec.availability = Availability::Drain;
        harness.broken_nodes.insert(id(2));
        harness.run_until("the node is empty", |s| {
            s.serving().len() == 6 && s.serving().iter().all(|t| t.node != Some(id(1)))
        });
    }
}

/// A service that tolerates extra replicas moves at most `MAX_SURGE` tasks at a time.
#[test]
fn drain_without_update_config_uses_limited_surge() {
    let mut harness = Harness::running(
        2,
        &Deployment {
            replicas: 20,
            order: "",
            ..Deployment::default()
        },
    );
    harness.nodes.get_mut(&id(1)).unwrap().spec.availability = Availability::Drain;
    let mut max_starting = 0;
    harness.run_until("the node is empty", |s| {
        let is_starting =
            |t: &&Task| t.replaces.is_some() && t.desired.is_live() && !s.is_serving(t);
        max_starting = max_starting.max(s.tasks.values().filter(is_starting).count());
        s.serving().len() == 20 && s.serving().iter().all(|t| t.node == Some(id(2)))
    });
    assert_eq!(max_starting, 4);
}

/// Regression (simulator seed 20001, U1): a service is scaled down and up within milliseconds
/// during an update. The slots that were just stopped are removed and recreated, and the other
/// slots must wait for them.
#[test]
fn slots_recreated_during_update_count_against_budget() {
    let deploy = |tag, replicas| Deployment {
        tag,
        replicas,
        parallelism: 2,
        ..Deployment::default()
    };
    let mut harness = Harness::running(3, &deploy("1", 5));
    let first = harness.service.current;
    harness.deploy(&deploy("2", 5));
    harness.run_until("two are stopped for the update", |s| s.serving().len() == 3);
    harness.deploy(&deploy("2", 3));
    harness.reconcile_and_apply();
    harness.deploy(&deploy("2", 5));
    harness.reconcile_and_apply();
    for _ in 0..100 {
        let serving = harness
            .tasks
            .values()
            .filter(|t| harness.is_serving(t))
            .count();
        assert!(
            serving >= 3,
            "{serving} of 5 are serving, but the budget is 2"
        );
        harness.run_ticks(1);
    }
    assert_eq!(
        (harness.serving().len(), harness.serving_count(first)),
        (5, 0)
    );
    assert_eq!(harness.rollout_state(), Some(RolloutState::Completed));
}

/// Regression: `ps` showed these tasks as running forever, on a node that no longer existed.
#[test]
fn removed_node_keeps_only_ended_tasks_in_history() {
    let mut harness = Harness::running(
        3,
        &Deployment {
            replicas: 3,
            ..Deployment::default()
        },
    );
    let tasks_on_node: Vec<TaskId> = harness
        .tasks
        .values()
        .filter(|t| t.node == Some(id(1)))
        .map(|t| t.id)
        .collect();
    let failed = tasks_on_node[0];
    harness.fail_task(failed);
    let node = harness.nodes.get_mut(&id(1)).unwrap();
    (node.spec.removed, node.liveness) = (true, Liveness::Down);
    // Apply the plans directly. The harness's invariant check rejects deleting an unfinished task,
    // which is correct only for existing nodes.
    for _ in 0..50 {
        for change in harness.plan().changes {
            match change {
                Change::PutTask(task) => drop(harness.tasks.insert(task.id, task)),
                Change::RemoveTask(task) => drop(harness.tasks.remove(&task)),
                Change::PutRollout(rollout) => harness.rollout = Some(rollout),
                Change::RemoveRollout(_) => harness.rollout = None,
                other => panic!("unexpected change: {other:?}"),
            }
        }
        harness.step_workers();
        harness.mono = harness.mono + TICK;
    }
    assert_eq!(harness.serving().len(), 3);
    let remaining: Vec<TaskId> = harness
        .tasks
        .values()
        .filter(|t| t.node == Some(id(1)))
        .map(|t| t.id)
        .collect();
    assert_eq!(remaining, [failed]);
}
