//! Tests of canary releases.

use super::*;
use peer_model::canary::{Canary, CanaryOutcome, CanaryPhase, Verdict};

/// The duration of the timed steps in [`STEPS`].
const STEP: Duration = Duration::from_secs(10);
const STEPS: &str = "10:10s,50:10s";
const MANUAL: &str = "10:manual,50:manual";

fn release(tag: &'static str, canary: &'static str) -> Deployment {
    Deployment {
        tag,
        canary,
        ..Deployment::default()
    }
}

/// Returns a service with four replicas of tag 1, whose release of tag 2 is in its first step.
fn in_first_step(steps: &'static str) -> Harness {
    let mut harness = Harness::running(3, &release("1", steps));
    harness.update(release("2", steps).spec());
    harness.run_until_step(0);
    harness
}

impl Harness {
    /// Updates the service like the core, which considers the state of the rollout.
    pub(super) fn update(&mut self, spec: ServiceSpec) -> RevisionId {
        let rollout = self
            .rollout
            .as_ref()
            .filter(|r| r.to == self.service.current);
        let current = self.service.current;
        let stable = rollout
            .filter(|r| r.active_canary().is_some())
            .and_then(|r| r.from);
        let revision = self.deploy_spec(spec);
        (self.service.previous, self.service.before_last_write) =
            (stable.or(Some(current)), Some(current));
        revision
    }

    /// Writes a command for the stored release, if there is one.
    pub(super) fn command(&mut self, promoted_steps: u8, abort: bool) {
        let canary = self.rollout.as_ref().and_then(|r| r.canary.as_ref());
        self.command = canary.map(|canary| CanaryCommand {
            service: self.service.id,
            canary: canary.id,
            promoted_steps,
            abort,
        });
    }

    /// Asserts that the plan does not spread a release, or expose it without its share.
    pub(super) fn check_canary_invariants(&self, plan: &Plan) {
        let mut rollout = self.rollout.as_ref();
        for change in &plan.changes {
            match change {
                Change::PutRollout(new) => {
                    assert!(
                        rollout.is_none_or(|old| peer_model::invariants::rollout_moves_forward(
                            old, new
                        ))
                    );
                    rollout = Some(new);
                }
                Change::RemoveRollout(_) => rollout = None,
                Change::PutTask(task) if task.service != self.service.id => {}
                Change::PutTask(task) if !self.tasks.contains_key(&task.id) => {
                    let Some((rollout, canary)) =
                        rollout.and_then(|r| Some((r, r.canary.as_ref()?)))
                    else {
                        continue;
                    };
                    if canary.phase.is_active() || rollout.rejection_reason().is_some() {
                        let expected = if canary.has_slot(task.slot) {
                            Some(rollout.to)
                        } else {
                            rollout.from
                        };
                        assert_eq!(
                            Some(task.revision),
                            expected,
                            "{task:?} has the wrong revision in {rollout:?}"
                        );
                    }
                }
                _ => {}
            }
        }
        let old = self.rollout.as_ref().and_then(|r| r.canary.as_ref());
        let new = rollout.and_then(|r| r.canary.as_ref());
        for task in self
            .tasks
            .values()
            .filter(|t| self.is_serving(t) && old.is_some_and(|c| c.has_slot(t.slot)))
        {
            let is_accounted =
                new.is_some_and(|c| c.has_slot(task.slot) || c.phase == CanaryPhase::Promoted);
            assert!(
                is_accounted,
                "{task:?} would receive the traffic of a stable task"
            );
        }
    }

    fn canary(&self) -> &Canary {
        self.rollout
            .as_ref()
            .and_then(|r| r.canary.as_ref())
            .expect("the rollout should have a canary")
    }

    fn message(&self) -> &str {
        &self.rollout.as_ref().unwrap().message
    }

    fn canary_task(&self) -> Task {
        self.tasks
            .values()
            .find(|t| t.desired.is_live() && self.canary().has_slot(t.slot))
            .unwrap()
            .clone()
    }

    /// Returns the image tags of the serving tasks in the order of their slots, such as "11112".
    fn tags(&self) -> String {
        let mut tasks = self.serving();
        tasks.sort_by_key(|task| task.slot);
        tasks
            .iter()
            .map(|task| {
                self.specs[&task.revision]
                    .task
                    .container
                    .image
                    .trim_start_matches("web:")
            })
            .collect()
    }

    fn serving_ids(&self) -> BTreeSet<TaskId> {
        self.serving().iter().map(|task| task.id).collect()
    }

    fn run_until_step(&mut self, step: u8) {
        self.reconcile_and_apply();
        self.run_until("the step runs", |h| {
            (h.canary().step, h.canary().phase) == (step, CanaryPhase::Running)
        });
    }

    fn run_until_state(&mut self, state: RolloutState) {
        self.reconcile_and_apply();
        self.run_until(state.as_str(), |h| h.rollout_state() == Some(state));
    }

    /// Returns how long the current step continues.
    fn rest_of_step(&mut self) -> Duration {
        let start = self.mono;
        let step = self.canary().step;
        self.run_until("the step ends", |h| {
            h.canary().step != step || !h.canary().phase.is_active()
        });
        self.mono.since(start)
    }

    fn assert_rolled_back(&mut self, outcome: CanaryOutcome) {
        self.run_until_state(RolloutState::RollbackCompleted);
        assert_eq!(
            (self.canary().outcome, self.canary().percent),
            (Some(outcome), 0)
        );
        assert_eq!(
            (self.tags().as_str(), self.canary().slots.len()),
            ("1111", 0)
        );
    }
}

#[test]
fn canary_passes_its_steps_and_finishes_as_rolling_update() {
    let mut harness = Harness::running(3, &release("1", STEPS));
    let stable = harness.serving_ids();
    harness.update(release("2", STEPS).spec());
    harness.reconcile_and_apply();
    assert_eq!(
        harness.message(),
        "canary step 1 of 2: starting 1 task for 10% of the traffic"
    );
    assert_eq!(harness.canary().percent, 0);
    harness.run_until_step(0);
    assert_eq!(
        (harness.message(), harness.tags().as_str()),
        ("canary step 1 of 2: 10% of the traffic", "11112")
    );
    assert_eq!(harness.rest_of_step(), STEP);
    assert_eq!(
        (harness.canary().phase, harness.canary().percent),
        (CanaryPhase::Starting, 10)
    );
    harness.run_until_step(1);
    assert_eq!(
        (harness.canary().percent, harness.tags().as_str()),
        (50, "111122")
    );
    assert!(harness.serving_ids().is_superset(&stable));
    let canaries = &harness.serving_ids() - &stable;
    assert_eq!(harness.rest_of_step(), STEP);
    assert_eq!(
        (harness.tags().as_str(), harness.canary().slots.len()),
        ("1122", 0)
    );
    harness.run_until_state(RolloutState::Completed);
    assert_eq!(
        (harness.tags().as_str(), harness.canary().outcome),
        ("2222", Some(CanaryOutcome::Promoted))
    );
    assert!(harness.serving_ids().is_superset(&canaries));
}

#[test]
fn step_without_traffic_starts_the_tasks_of_the_next_step() {
    assert_eq!(in_first_step("0:manual,50").tags(), "111122");
}

#[test]
fn blue_green_promotion_stops_all_old_tasks_after_the_record() {
    let mut harness = in_first_step("0:manual");
    harness.run_for(STEP);
    assert_eq!(
        (harness.tags().as_str(), harness.canary().percent),
        ("11112222", 0)
    );
    assert_eq!(
        harness.message(),
        "canary step 1 of 1: 0% of the traffic; waiting for `peer service promote web`"
    );
    harness.command(1, false);
    let plan = harness.plan();

    // Four old tasks stop, and four new ones lose their canary flag.
    assert!(
        matches!(&plan.changes[..], [Change::PutRollout(_), tasks @ ..] if tasks.len() == 8),
        "{plan:?}"
    );
    harness.orchestrator.cluster_changed();
    harness.reconcile_and_apply();
    assert_eq!(harness.tags(), "2222");
}

#[test]
fn promotion_waits_until_all_canary_tasks_serve() {
    let mut harness = in_first_step("0:manual");
    let node = harness.canary_task().node.unwrap();
    harness.behavior = |tag| {
        if tag == "1" {
            Behavior::Serves
        } else {
            Behavior::Hangs
        }
    };
    harness.node(node).liveness = Liveness::Down;
    harness.command(u8::MAX, false);
    harness.run_for(STEP);
    assert!(
        harness.canary().phase.is_active() && harness.tags().matches('1').count() == 4,
        "{}",
        harness.tags()
    );
    harness.behavior = |_| Behavior::Serves;
    harness.run_until_state(RolloutState::Completed);
    assert_eq!(harness.tags(), "2222");
}

#[test]
fn abort_wins_over_promotion_and_keeps_stable_tasks() {
    let mut harness = in_first_step(MANUAL);
    let task = harness.canary_task();
    let stable = &harness.serving_ids() - &[task.id].into();
    harness.unstoppable.insert(task.id);
    harness.command(u8::MAX, true);
    harness.run_for(STEP);
    assert_eq!(
        harness.canary().traffic_share(None),
        Some(0),
        "the slot stays listed while its task runs"
    );
    harness.unstoppable.clear();
    harness.assert_rolled_back(CanaryOutcome::Aborted);
    assert_eq!(
        (harness.message(), harness.serving_ids()),
        ("update rolled back: the canary was aborted", stable)
    );
}

#[test]
fn command_for_another_or_promoted_release_has_no_effect() {
    let mut harness = in_first_step(MANUAL);
    harness.command(u8::MAX, true);
    harness.update(release("3", MANUAL).spec());
    harness.run_until_step(0);
    harness.command(u8::MAX, false);
    harness.run_until("the promotion", |h| {
        h.canary().phase == CanaryPhase::Promoted
    });
    harness.command(u8::MAX, true);
    harness.run_until_state(RolloutState::Completed);
    assert_eq!(harness.tags(), "3333");
}

#[test]
fn worse_verdict_rolls_back_with_its_summary() {
    let mut harness = in_first_step(STEPS);
    harness.assessment = Assessment {
        verdict: Verdict::Slower,
        summary: "it is slow".into(),
        has_enough_traffic: false,
    };
    harness.assert_rolled_back(CanaryOutcome::RolledBack);
    assert_eq!(harness.message(), "update rolled back: it is slow");
}

#[test]
fn timed_step_without_enough_traffic_is_held() {
    let mut harness = in_first_step(STEPS);
    harness.assessment.has_enough_traffic = false;
    harness.run_for(STEP * 2);
    assert_eq!(
        harness.message(),
        "canary step 1 of 2: 10% of the traffic; held until it has had enough requests, or \
         `peer service promote web`"
    );

    harness.assessment.has_enough_traffic = true;
    harness.reconcile_and_apply();
    assert_eq!(harness.canary().step, 1);
}

#[test]
fn timed_step_without_analysis_needs_no_traffic() {
    let mut harness = Harness::running(3, &Deployment::default());
    let mut spec = release("2", STEPS).spec();
    spec.canary.as_mut().unwrap().analysis = None;
    harness.assessment.has_enough_traffic = false;
    harness.update(spec);

    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
}

#[test]
fn healthy_canary_with_closed_port_is_not_promoted_and_rolls_back() {
    let mut harness = in_first_step("0:manual");
    let task = harness.canary_task().id;
    for (id, status) in &mut harness.status {
        if *id == task {
            status.closed_ports = [80].into();
        } else {
            status.open_route_targets = [80].into();
        }
    }

    harness.command(u8::MAX, false);
    harness.run_for(peer_model::limits::PORT_WAIT - TICK);
    assert!(harness.canary().phase.is_active());

    harness.run_ticks(2);
    let rejection = format!("update rolled back: port 80 did not open in canary task {task}");
    assert_eq!(harness.message(), rejection);
}

#[test]
fn late_canary_failure_rolls_back_and_stays_in_history() {
    let deploy = |tag| Deployment {
        failure_action: "continue",
        max_failure_ratio: 1.0,
        ..release(tag, MANUAL)
    };
    let mut harness = Harness::running(3, &deploy("1"));
    harness.update(deploy("2").spec());
    harness.run_for(MONITOR * 3);
    let task = harness.canary_task().id;
    harness.fail_task(task);
    harness.assert_rolled_back(CanaryOutcome::RolledBack);
    assert_eq!(harness.rollout.as_ref().unwrap().failed_task(), Some(task));
    assert!(harness.tasks.contains_key(&task));
    harness.update(deploy("1").spec());
    harness.run_ticks(1);
    assert_eq!(harness.tasks.len(), 4);
}

#[test]
fn closed_canary_port_rolls_back_only_if_stable_tasks_serve_it() {
    let cases = [
        (Some(&[80, 81][..]), &[81][..], true),
        (Some(&[81]), &[81], false),
        (None, &[], true),
        (None, &[81], false),
    ];
    for (stable_open, canary_open, is_rejected) in cases {
        let mut harness = in_first_step("0:manual");
        let task = harness.canary_task().id;
        let ports = |ports: &[u16]| ports.iter().copied().collect();
        harness
            .status
            .values_mut()
            .for_each(|status| status.open_ports = stable_open.map(ports));
        let status = harness.status.get_mut(&task).unwrap();
        (status.open_ports, status.closed_ports) = (Some(ports(canary_open)), [80].into());
        harness.command(u8::MAX, false);
        harness.reconcile_and_apply();
        let rejection = format!("update rolled back: port 80 did not open in canary task {task}");
        let expected = if is_rejected {
            &rejection
        } else {
            "canary promoted; update in progress"
        };
        assert_eq!(
            harness.message(),
            expected,
            "{stable_open:?}, {canary_open:?}"
        );
    }
}

#[test]
fn stable_failure_does_not_affect_the_canary() {
    let mut harness = in_first_step(MANUAL);
    harness.fail_task(*harness.serving_ids().first().unwrap());
    harness.run_for(STEP);
    assert_eq!(
        (harness.canary().phase, harness.tags().as_str()),
        (CanaryPhase::Running, "1112")
    );
}

#[test]
fn unplaceable_canary_rolls_back_after_timeout() {
    let mut harness = Harness::running(3, &Deployment::default());
    let mut spec = release("2", STEPS).spec();
    spec.task.resources.reserve_nano_cpus = 1 << 60;
    harness.update(spec);
    harness.run_ticks(1);
    harness.mono = harness.mono + (START_TIMEOUT - TICK * 3);
    harness.run_ticks(1);
    assert_eq!(harness.canary().phase, CanaryPhase::Starting);
    harness.assert_rolled_back(CanaryOutcome::RolledBack);
    assert!(
        harness
            .message()
            .starts_with("update rolled back: a canary task could not be placed: no suitable node")
    );
}

#[test]
fn canary_that_never_serves_rolls_back_after_timeout() {
    let mut harness = Harness::running(3, &Deployment::default());
    harness.behavior = |tag| {
        if tag == "1" {
            Behavior::Serves
        } else {
            Behavior::NeverServes
        }
    };
    harness.update(release("2", STEPS).spec());
    harness.run_for(STEP);
    assert_eq!(harness.canary().phase, CanaryPhase::Starting);
    harness.mono = harness.mono + START_TIMEOUT * 10;
    harness.assert_rolled_back(CanaryOutcome::RolledBack);
    assert!(
        harness
            .message()
            .starts_with("update rolled back: timeout while starting canary task")
    );
}

#[test]
fn lost_or_drained_slots_keep_their_revision_and_the_share() {
    let faults: [fn(&mut NodeInfo); 2] = [
        |node| node.liveness = Liveness::Down,
        |node| node.spec.availability = Availability::Drain,
    ];
    for fault in faults {
        let mut harness = in_first_step(MANUAL);
        let before = harness.canary().clone();
        let node = harness.canary_task().node.unwrap();
        assert!(
            harness
                .serving()
                .iter()
                .filter(|task| task.node == Some(node))
                .count()
                > 1
        );
        fault(harness.node(node));
        harness.run_for(STEP);
        assert_eq!(
            (harness.canary(), harness.tags().as_str()),
            (&before, "11112")
        );
        assert!(harness.serving().iter().all(|task| task.node != Some(node)));
    }
}

#[test]
fn stable_tasks_ignore_the_constraints_of_the_new_revision() {
    let mut harness = Harness::running(3, &Deployment::default());
    let stable = harness.serving_ids();
    let constraint = format!("node.id=={}", id(1));
    let placed = spec_with(
        4,
        json!({"Image": "web:2"}),
        json!({"Placement": {"Constraints": [constraint]}}),
    );
    harness.update(ServiceSpec {
        canary: release("2", MANUAL).spec().canary,
        ..placed
    });
    harness.run_for(STEP);
    assert_eq!(harness.tags(), "11112");
    assert!(harness.serving_ids().is_superset(&stable));
}

#[test]
fn scaling_keeps_the_release_and_its_timer() {
    let mut harness = in_first_step("50:10s,60");
    let id = harness.canary().id;
    for (replicas, tags) in [(6, "111122112"), (2, "112")] {
        harness.update(
            Deployment {
                replicas,
                ..release("2", "50:10s,60")
            }
            .spec(),
        );
        harness.run_for(STEP / 4);
        assert_eq!(
            (
                harness.canary().id,
                harness.canary().percent,
                harness.tags().as_str()
            ),
            (id, 50, tags)
        );
    }
    assert_eq!(
        (harness.canary().slots.len(), harness.rest_of_step()),
        (1, STEP / 2)
    );
}

#[test]
fn scaling_to_zero_holds_the_release() {
    let mut harness = in_first_step(STEPS);
    harness.update(
        Deployment {
            replicas: 0,
            ..release("2", STEPS)
        }
        .spec(),
    );
    harness.run_for(STEP * 3);
    assert_eq!(
        harness.message(),
        "canary step 1 of 2: waiting, because the service has no replicas"
    );
    assert!(harness.tasks.is_empty());
    harness.update(release("2", STEPS).spec());
    harness.run_until_step(0);
    assert_eq!(
        (harness.tags().as_str(), harness.rest_of_step()),
        ("11112", STEP)
    );
}

#[test]
fn update_of_service_without_replicas_has_no_canary() {
    let mut harness = Harness::running(
        3,
        &Deployment {
            replicas: 0,
            ..release("1", MANUAL)
        },
    );
    harness.update(release("2", MANUAL).spec());
    harness.run_for(STEP);
    assert_eq!(
        (harness.rollout_state(), harness.tags().as_str()),
        (None, "2222")
    );
}

#[test]
fn failing_stable_revision_still_gets_a_canary() {
    let mut harness = Harness::new(3, &release("bad", MANUAL));
    harness.behavior = crashes_unless_tag_1;
    harness.run_for(STEP);
    harness.update(release("1", MANUAL).spec());
    harness.run_until_step(0);
    assert_eq!(harness.tags(), "1");
    harness.command(u8::MAX, false);
    harness.run_until_state(RolloutState::Completed);
    assert_eq!(harness.tags(), "1111");
}

#[test]
fn second_update_starts_again_against_the_stable_revision() {
    let mut harness = in_first_step(STEPS);
    harness.run_until_step(1);
    let third = harness.update(release("3", STEPS).spec());
    harness.reconcile_and_apply();
    assert_eq!(
        (
            harness.canary().id,
            harness.canary().step,
            harness.canary().percent
        ),
        (third, 0, 0)
    );
    harness.run_until_step(0);
    assert_eq!(
        (harness.tags().as_str(), harness.canary().slots.len()),
        ("11113", 1)
    );
    harness.command(0, true);
    harness.assert_rolled_back(CanaryOutcome::Aborted);
}

#[test]
fn second_update_without_steps_supersedes_the_release() {
    for (tag, steps, tags) in [("3", "", "3333"), ("2", "", "2222"), ("1", MANUAL, "1111")] {
        let mut harness = in_first_step(MANUAL);
        let stable = harness.rollout.as_ref().unwrap().from;
        harness.update(release(tag, steps).spec());
        harness.reconcile_and_apply();
        assert_eq!(
            (
                harness.canary().traffic_share(None),
                harness.tags().as_str()
            ),
            (Some(0), "1111")
        );
        assert_eq!(harness.rollout.as_ref().unwrap().from, stable);
        harness.run_until_state(RolloutState::Completed);
        assert_eq!(
            (harness.canary().outcome, harness.tags().as_str()),
            (Some(CanaryOutcome::Superseded), tags)
        );
    }
}

#[test]
fn new_labels_keep_the_release_but_new_steps_restart_it() {
    let mut harness = in_first_step(MANUAL);
    let before = harness.canary().clone();
    let tasks = harness.serving_ids();
    let mut labeled = release("2", MANUAL).spec();
    labeled.labels.insert("team".into(), "web".into());
    harness.update(labeled);
    harness.run_ticks(5);
    assert_eq!(harness.canary(), &before);
    let restarted = harness.update(release("2", "20:manual").spec());
    harness.run_ticks(5);
    assert_eq!(
        (
            harness.canary().id,
            harness.canary().percent,
            harness.serving_ids()
        ),
        (restarted, 20, tasks)
    );
}

#[test]
fn manual_rollback_ends_the_release() {
    let mut harness = in_first_step(MANUAL);
    let service = &mut harness.service;
    (service.current, service.previous) = (service.previous.unwrap(), Some(service.current));
    service.rolled_back = true;
    service.rejection = None;
    harness.reconcile_and_apply();
    assert_eq!(harness.canary().traffic_share(None), Some(0));
    harness.assert_rolled_back(CanaryOutcome::Aborted);
}

#[test]
fn abort_after_manual_rollback_to_the_canary_revision_does_not_spread_it() {
    let mut harness = in_first_step(MANUAL);
    harness.service.rolled_back = true;
    harness.service.rejection = None;
    harness.command(0, true);
    harness.assert_rolled_back(CanaryOutcome::Aborted);
}

#[test]
fn update_during_the_rollback_starts_from_the_stable_revision() {
    let mut harness = in_first_step(MANUAL);
    let stable = harness.rollout.as_ref().unwrap().from;
    harness.command(0, true);
    harness.run_until_state(RolloutState::RollbackStarted);
    let retry = harness.update(release("2", MANUAL).spec());
    harness.run_until_step(0);
    assert_eq!(
        (harness.canary().id, harness.rollout.as_ref().unwrap().from),
        (retry, stable)
    );
    assert_eq!(harness.tags(), "11112");
}

#[test]
fn scaling_that_crosses_an_abort_does_not_restart_the_release() {
    let mut harness = in_first_step(MANUAL);
    harness.command(0, true);
    harness.update(
        Deployment {
            replicas: 6,
            ..release("2", MANUAL)
        }
        .spec(),
    );
    harness.run_for(STEP);
    harness.assert_rolled_back(CanaryOutcome::Aborted);
}

#[test]
fn scaling_after_the_promotion_does_not_repeat_the_steps() {
    let mut harness = in_first_step("10:manual");
    harness.command(1, false);
    harness.run_ticks(1);
    harness.update(
        Deployment {
            replicas: 5,
            ..release("2", "10:manual")
        }
        .spec(),
    );
    harness.run_until_state(RolloutState::Completed);
    assert_eq!(
        (harness.tags().as_str(), harness.canary().outcome),
        ("22222", Some(CanaryOutcome::Promoted))
    );
}

#[test]
fn new_leader_repeats_the_step_whatever_its_clock() {
    for (steps, expected) in [(STEPS, STEP), ("10:1s,50", Duration::from_secs(5))] {
        let mut harness = in_first_step(steps);
        harness.run_ticks(5);
        harness
            .rollout
            .as_mut()
            .unwrap()
            .canary
            .as_mut()
            .unwrap()
            .since = WallTime(0);
        harness.change_leader();
        harness.reconcile_and_apply();
        assert_eq!(
            (harness.canary().percent, harness.canary().since),
            (10, harness.now().wall)
        );
        assert_eq!(harness.rest_of_step(), expected);
    }
}

#[test]
fn missing_stable_spec_creates_no_task_until_the_update_pauses() {
    let mut harness = in_first_step(MANUAL);
    let node = harness.serving()[0].node.unwrap();
    harness
        .specs
        .remove(&harness.rollout.as_ref().unwrap().from.unwrap());
    harness.node(node).liveness = Liveness::Down;
    harness.run_for(STEP / 2);
    assert_eq!(harness.tasks.len(), 5);
    harness.run_until_state(RolloutState::Paused);
    assert_eq!(
        (harness.canary().phase, harness.canary().percent),
        (CanaryPhase::Aborted, 0)
    );
}

#[test]
fn provisional_replica_runs_the_stable_revision() {
    let deploy = |tag| Deployment {
        replicas: 2,
        ..release(tag, "0:manual")
    };
    let mut harness = Harness::running(4, &deploy("1"));
    let stable: Vec<Task> = harness.serving().into_iter().cloned().collect();
    harness.update(deploy("2").spec());
    harness.run_until_step(0);
    for task in &stable {
        harness.node(task.node.unwrap()).liveness = Liveness::Down;
    }
    assert_eq!(harness.tags(), "22");
    let start = |node| {
        provisional_tasks(&harness.input(), node, WallTime(0), &mut || {
            TaskId::from_u128(99)
        })
    };
    let started: Vec<_> = harness
        .nodes
        .keys()
        .copied()
        .flat_map(start)
        .map(|t| (t.slot, t.revision))
        .collect();
    assert_eq!(
        started,
        [(stable[0].slot, stable[0].revision)],
        "a canary without traffic is no replica"
    );
}
