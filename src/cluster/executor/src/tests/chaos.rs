//! Randomized tests with engine outages, stale listings, lost responses, agent crashes and operator
//! commands.
//!
//! The harness checks every output against the invariants. After the faults end, every task must
//! reach its desired state.

use super::*;
use peer_model::engine::Health;

/// SplitMix64 random number generator. The seed determines the whole scenario.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }

    fn next_bool(&mut self) -> bool {
        self.below(2) == 0
    }
}

fn random_spec(id: u128, rng: &mut Rng) -> ServiceSpec {
    let mut spec = if rng.next_bool() {
        publishing(80)
    } else {
        spec()
    };
    // The fake engine uses the tag to attribute a pull to its task.
    spec.task.container.image = format!("web:{}", task_id(id));
    spec
}

fn apply_random_event(harness: &mut Harness, rng: &mut Rng) {
    let id = u128::from(rng.below(6));
    let names: Vec<String> = harness.engine.containers.keys().cloned().collect();
    let victim = names
        .get(rng.below(names.len().max(1) as u64) as usize)
        .cloned()
        .unwrap_or_default();
    let is_running = harness.engine.is_running(&victim);
    let refusal = || Err(OpError::Refused("no".into()));
    match rng.below(22) {
        // A removed task's id is never reused.
        0..=3 if !harness.removed_tasks.contains(&task_id(id)) => {
            let desired = [
                DesiredState::Ready,
                DesiredState::Running,
                DesiredState::Running,
                DesiredState::Shutdown,
                DesiredState::Remove,
            ];
            let desired = desired[rng.below(5) as usize];
            let known = harness.assignments.get(&task_id(id)).cloned();
            let mut next = known.unwrap_or_else(|| assignment(id, desired, random_spec(id, rng)));
            next.task.desired = next.task.desired.max(desired);
            harness.assign(next);
        }
        4 if harness.assignments.contains_key(&task_id(id)) => harness.remove_task(id),
        5 => harness.restart_agent(),
        6 => {
            // The agent may have completed operations without storing their statuses.
            (0..6)
                .filter(|_| rng.next_bool())
                .for_each(|id| harness.lose_last_status(id));
            harness.restart_agent();
        }
        7 | 8 if harness.engine.up => {
            harness
                .engine
                .disconnect(harness.mono, rng.next_bool(), rng.next_bool())
        }
        9..=11 if !harness.engine.up => harness.engine.connect(harness.mono),
        12 if is_running => harness
            .engine
            .exit(&victim, rng.below(3) as i64, harness.mono),
        13 if is_running => harness
            .engine
            .set_health(&victim, Health::Unhealthy, harness.mono),
        14 => harness.engine.remove_externally(&victim, harness.mono),
        15 => {
            harness.engine.behaviour.closed_ports =
                [80, 5000].into_iter().filter(|_| rng.next_bool()).collect()
        }
        16 => harness.engine.behaviour.create = if rng.next_bool() { Ok(()) } else { refusal() },
        17 => {
            harness.engine.behaviour.start = if rng.next_bool() {
                Ok(())
            } else {
                Err(OpError::Unreachable("pipe".into()))
            }
        }
        18 => harness.engine.behaviour.stop = if rng.next_bool() { Ok(()) } else { refusal() },
        19 => harness.engine.behaviour.drop_responses = rng.below(4) == 0,
        20 => harness.engine.observation_delay = Duration::from_millis(rng.below(40)),
        _ => harness.auto_confirm_routing = rng.next_bool(),
    }
}

fn clear_faults(harness: &mut Harness) {
    harness.engine.behaviour = fake_engine::Behaviour::default();
    harness.engine.observation_delay = Duration::ZERO;
    harness.auto_confirm_routing = true;
    if !harness.engine.up {
        harness.engine.connect(harness.mono);
    }
}

fn check_outcome(harness: &Harness, seed: u64) {
    let running = |id: u128| {
        let of_task = |c: &&ObservedContainer| c.task == task_id(id);
        let is_running = |c: &&ObservedContainer| matches!(c.state, ContainerState::Running { .. });
        harness
            .engine
            .containers
            .values()
            .filter(of_task)
            .filter(is_running)
            .count()
    };
    for id in 0..6u128 {
        let container_count = harness
            .engine
            .containers
            .values()
            .filter(|c| c.task == task_id(id))
            .count();
        let Some(assignment) = harness.assignments.get(&task_id(id)) else {
            continue;
        };
        let status = harness
            .executor
            .status(task_id(id))
            .unwrap_or_else(|| panic!("seed {seed}: task {id} has no status"));
        let context = format!(
            "seed {seed}: task {id} has desired state {:?}: {status:?}",
            assignment.task.desired
        );
        // The previous attempt's container may be kept for its logs.
        assert!(container_count <= 2, "{context}");
        match assignment.task.desired {
            DesiredState::Ready => assert!(
                running(id) == 0 && status.phase >= TaskPhase::Ready,
                "{context}"
            ),
            DesiredState::Running => assert!(
                status.phase == TaskPhase::Running && running(id) == 1,
                "{context}"
            ),
            DesiredState::Shutdown => assert!(running(id) == 0 && status.has_ended(), "{context}"),
            DesiredState::Remove => {
                assert!(container_count == 0 && status.has_ended(), "{context}")
            }
        }
    }
    let known: usize = harness.assignments.len();
    assert_eq!(
        harness.executor.tasks.len(),
        known,
        "seed {seed}: removed tasks must be dropped"
    );
    assert!(
        harness.executor.statuses().all(|s| s.retry_at.is_none()),
        "seed {seed}"
    );
}

fn run_scenario(seed: u64) {
    // The test runner shows this output if an invariant is violated.
    println!("seed {seed}");
    let mut rng = Rng(seed);
    let mut harness = Harness::disconnected();
    for _ in 0..60 {
        apply_random_event(&mut harness, &mut rng);
        let pause = [5, 30, 200, 5_000, 70_000][rng.below(5) as usize];
        harness.run(Duration::from_millis(1 + rng.below(pause)));
    }
    clear_faults(&mut harness);
    // Run longer than the longest timeout, which is that of a pull with a lost response.
    harness.run(secs(4_000));
    check_outcome(&harness, seed);
    let op_count = harness.ops.len();
    let status_count = harness.statuses.len();
    harness.run(secs(4_000));
    assert_eq!(
        (harness.ops.len(), harness.statuses.len()),
        (op_count, status_count),
        "seed {seed}: a converged executor must be idle"
    );
}

#[test]
fn tasks_reach_desired_state_after_random_faults() {
    for seed in 0..300 {
        run_scenario(seed);
    }
}
