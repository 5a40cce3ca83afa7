//! Property tests that apply random sequences of events to a service.

use super::*;
use proptest::prelude::*;

#[derive(Debug, Clone)]
enum TestEvent {
    Deploy { tag: usize, replicas: u32 },
    RollBack,
    NodeDown(u128),
    NodeUp(u128),
    Drain(u128),
    Activate(u128),
    TaskFails(usize),
    LeaderChange,
    Promote(u8),
    Abort,
    AdvanceTicks(u32),
}

fn event_strategy() -> impl Strategy<Value = TestEvent> {
    prop_oneof![
        2 => (0..3usize, 0..6u32).prop_map(|(tag, replicas)| TestEvent::Deploy { tag, replicas }),
        1 => Just(TestEvent::RollBack),
        1 => (1..=3u128).prop_map(TestEvent::NodeDown),
        2 => (1..=3u128).prop_map(TestEvent::NodeUp),
        1 => (1..=3u128).prop_map(TestEvent::Drain),
        2 => (1..=3u128).prop_map(TestEvent::Activate),
        2 => any::<usize>().prop_map(TestEvent::TaskFails),
        1 => Just(TestEvent::LeaderChange),
        1 => (1..4u8).prop_map(TestEvent::Promote),
        1 => Just(TestEvent::Abort),
        6 => (1..30u32).prop_map(TestEvent::AdvanceTicks),
    ]
}

const TAGS: [&str; 3] = ["1", "2", "bad"];

fn apply_event(harness: &mut Harness, event: &TestEvent, policy: &Deployment) {
    let update_node = |harness: &mut Harness, n: u128, change: fn(&mut NodeInfo)| {
        change(harness.nodes.get_mut(&id(n)).unwrap())
    };
    match event {
        TestEvent::Deploy { tag, replicas } => {
            let deploy = Deployment {
                tag: TAGS[*tag],
                replicas: *replicas,
                ..*policy
            };
            if policy.canary.is_empty() {
                harness.deploy(&deploy)
            } else {
                harness.update(deploy.spec())
            };
        }
        TestEvent::RollBack => {
            if let Some(previous) = harness.service.previous {
                harness.service.previous = Some(harness.service.current);
                let revision = harness.next_revision();
                harness
                    .specs
                    .insert(revision, harness.specs[&previous].clone());
                harness.service.current = revision;
                harness.service.rolled_back = true;
                harness.service.rejection = None;
            }
        }
        TestEvent::NodeDown(n) => update_node(harness, *n, |n| n.liveness = Liveness::Down),
        TestEvent::NodeUp(n) => update_node(harness, *n, |n| n.liveness = Liveness::Alive),
        TestEvent::Drain(n) => {
            update_node(harness, *n, |n| n.spec.availability = Availability::Drain)
        }
        TestEvent::Activate(n) => {
            update_node(harness, *n, |n| n.spec.availability = Availability::Active)
        }
        TestEvent::TaskFails(index) => {
            let running: Vec<TaskId> = harness.serving().iter().map(|t| t.id).collect();
            if !running.is_empty() {
                harness.fail_task(running[index % running.len()]);
            }
        }
        TestEvent::LeaderChange => harness.change_leader(),
        TestEvent::Promote(steps) => harness.command(*steps, false),
        TestEvent::Abort => harness.command(0, true),
        TestEvent::AdvanceTicks(ticks) => harness.run_ticks(*ticks),
    }
    harness.reconcile_and_apply();
}

fn policy_strategy() -> impl Strategy<Value = Deployment> {
    (
        prop_oneof![Just("stop-first"), Just("start-first"), Just("")],
        0..3u32,
        prop_oneof![Just("pause"), Just("continue"), Just("rollback")],
        0..3u32,
    )
        .prop_map(|(order, parallelism, action, ratio)| Deployment {
            order,
            parallelism,
            failure_action: action,
            max_failure_ratio: f64::from(ratio) / 4.0,
            ..Deployment::default()
        })
}

/// Returns the proptest configuration. Set `PROPTEST_CASES` to run more cases.
///
/// Failing cases are shrunk, saved under `proptest-regressions/` and replayed first on later runs.
#[allow(
    clippy::disallowed_methods,
    reason = "the variable configures only these tests"
)]
fn config() -> ProptestConfig {
    match std::env::var_os("PROPTEST_CASES") {
        Some(_) => ProptestConfig::default(),
        None => ProptestConfig::with_cases(100),
    }
}

proptest! {
    #![proptest_config(config())]

    /// Every plan satisfies [`Harness::check_invariants`] and [`Harness::check_canary_invariants`],
    /// and is idempotent. The service converges once all nodes have recovered.
    #[test]
    fn random_events_preserve_invariants_and_converge(
        policy in policy_strategy(),
        canary in prop_oneof![2 => Just(""), 1 => Just("10:1s,50:2s"), 1 => Just("0:manual"), 1 => Just("0:1s,30:manual,100:1s")],
        events in prop::collection::vec(event_strategy(), 1..40),
    ) {
        let policy = Deployment { canary, ..policy };
        let mut harness = Harness::new(3, &policy);
        harness.behavior = |tag| if tag == "bad" { Behavior::Crashes } else { Behavior::Serves };
        for event in &events {
            apply_event(&mut harness, event, &policy);
        }
        for n in 1..=3 {
            apply_event(&mut harness, &TestEvent::NodeUp(n), &policy);
            apply_event(&mut harness, &TestEvent::Activate(n), &policy);
        }
        let last = Deployment { tag: "3", replicas: 3, ..policy };
        let revision = harness.deploy(&last);
        harness.reconcile_and_apply();
        harness.command(u8::MAX, false);
        harness.run_until("the last deployment is serving", |s| s.serving_count(revision) == 3 && s.serving().len() == 3);
        prop_assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    }

    /// An update or drain without failures never exceeds the disruption budget.
    #[test]
    fn planned_change_respects_disruption_budget(policy in policy_strategy(), drain in any::<bool>(), replicas in 1..7u32) {
        let deploy = |tag| Deployment { tag, replicas, ..policy };
        let mut harness = Harness::running(3, &deploy("1"));
        if drain {
            apply_event(&mut harness, &TestEvent::Drain(1), &policy);
        } else {
            harness.deploy(&deploy("2"));
        }
        let allowed = match (policy.order, policy.parallelism) {
            ("start-first", _) => 0,
            ("", _) => u32::from(!drain || replicas == 1),
            (_, 0) => replicas,
            (_, parallelism) => parallelism.min(replicas),
        };
        for _ in 0..100 {
            harness.run_ticks(1);
            let serving = harness.tasks.values().filter(|t| harness.is_serving(t)).map(|t| t.slot).collect::<BTreeSet<_>>().len();
            prop_assert!(serving + allowed as usize >= replicas as usize, "{serving} of {replicas} are serving, but the budget is {allowed}");
        }
        prop_assert_eq!(harness.serving().len(), replicas as usize);
    }
}
