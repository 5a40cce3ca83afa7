//! Property tests that apply random sequences of events to a service.

use super::*;
use proptest::prelude::*;

#[derive(Debug, Clone)]
enum Happening {
    Deploy { tag: usize, replicas: u32 },
    RollBack,
    NodeDown(u128),
    NodeUp(u128),
    Drain(u128),
    Activate(u128),
    TaskFails(usize),
    AnotherHolder,
    Time(u32),
}

fn happening() -> impl Strategy<Value = Happening> {
    prop_oneof![
        2 => (0..3usize, 0..6u32).prop_map(|(tag, replicas)| Happening::Deploy { tag, replicas }),
        1 => Just(Happening::RollBack),
        1 => (1..=3u128).prop_map(Happening::NodeDown),
        2 => (1..=3u128).prop_map(Happening::NodeUp),
        1 => (1..=3u128).prop_map(Happening::Drain),
        2 => (1..=3u128).prop_map(Happening::Activate),
        2 => any::<usize>().prop_map(Happening::TaskFails),
        1 => Just(Happening::AnotherHolder),
        6 => (1..30u32).prop_map(Happening::Time),
    ]
}

const TAGS: [&str; 3] = ["1", "2", "bad"];

fn happen(stage: &mut Stage, happening: &Happening, policy: &Deploy) {
    let node = |stage: &mut Stage, n: u128, change: fn(&mut NodeInfo)| change(stage.nodes.get_mut(&id(n)).unwrap());
    match happening {
        Happening::Deploy { tag, replicas } => {
            let deploy = Deploy { tag: TAGS[*tag], replicas: *replicas, ..*policy };
            stage.deploy(&deploy);
        }
        Happening::RollBack => {
            if let Some(previous) = stage.service.previous {
                stage.service.previous = Some(stage.service.current);
                let revision = RevisionId { hlc: Hlc(stage.service.current.hlc.0 + 1), author: id(1) };
                stage.specs.insert(revision, stage.specs[&previous].clone());
                stage.service.current = revision;
                stage.service.rolled_back = true;
            }
        }
        Happening::NodeDown(n) => node(stage, *n, |n| n.liveness = Liveness::Down),
        Happening::NodeUp(n) => node(stage, *n, |n| n.liveness = Liveness::Alive),
        Happening::Drain(n) => node(stage, *n, |n| n.policy.availability = Availability::Drain),
        Happening::Activate(n) => node(stage, *n, |n| n.policy.availability = Availability::Active),
        Happening::TaskFails(which) => {
            let running: Vec<TaskId> = stage.serving().iter().map(|t| t.id).collect();
            if !running.is_empty() {
                stage.fail(running[which % running.len()]);
            }
        }
        Happening::AnotherHolder => stage.another_holder(),
        Happening::Time(ticks) => stage.play(*ticks),
    }
    stage.settle();
}

fn policy() -> impl Strategy<Value = Deploy> {
    (
        prop_oneof![Just("stop-first"), Just("start-first"), Just("")],
        0..3u32,
        prop_oneof![Just("pause"), Just("continue"), Just("rollback")],
        0..3u32,
    )
        .prop_map(|(order, parallelism, action, ratio)| Deploy {
            order,
            parallelism,
            action,
            ratio: f64::from(ratio) / 4.0,
            ..Deploy::default()
        })
}

/// Returns the proptest configuration. Set `PROPTEST_CASES` to run more cases.
///
/// Failing cases are shrunk, saved under `proptest-regressions/` and replayed first on later runs.
fn config() -> ProptestConfig {
    match std::env::var_os("PROPTEST_CASES") {
        Some(_) => ProptestConfig::default(),
        None => ProptestConfig::with_cases(100),
    }
}

proptest! {
    #![proptest_config(config())]

    /// Every plan satisfies [`Harness::check_invariants`] and is idempotent. The service converges
    /// once all nodes have recovered.
    #[test]
    fn no_plan_breaks_a_law(policy in policy(), happenings in prop::collection::vec(happening(), 1..40)) {
        let mut stage = Stage::bare(3, &policy);
        stage.fate = |tag| if tag == "bad" { Fate::Crashes } else { Fate::Serves };
        for happening in &happenings {
            happen(&mut stage, happening, &policy);
        }
        for n in 1..=3 {
            happen(&mut stage, &Happening::NodeUp(n), &policy);
            happen(&mut stage, &Happening::Activate(n), &policy);
        }
        let last = Deploy { tag: "3", replicas: 3, ..policy };
        let revision = stage.deploy(&last);
        stage.play_until("the last deployment is serving", |s| s.serving_of(revision) == 3 && s.serving().len() == 3);
    }

    /// An update or drain without failures never exceeds the disruption budget.
    #[test]
    fn a_planned_change_keeps_to_the_budget(policy in policy(), drain in any::<bool>(), replicas in 1..7u32) {
        let deploy = |tag| Deploy { tag, replicas, ..policy };
        let mut stage = Stage::set(3, &deploy("1"));
        if drain {
            happen(&mut stage, &Happening::Drain(1), &policy);
        } else {
            stage.deploy(&deploy("2"));
        }
        let allowed = match (policy.order, policy.parallelism) {
            ("start-first", _) => 0,
            ("", _) => u32::from(!drain || replicas == 1),
            (_, 0) => replicas,
            (_, at_once) => at_once.min(replicas),
        };
        for _ in 0..100 {
            stage.play(1);
            let serve = stage.tasks.values().filter(|t| stage.serves(t)).map(|t| t.slot).collect::<BTreeSet<_>>().len();
            prop_assert!(serve + allowed as usize >= replicas as usize, "{serve} of {replicas} are serving, but the budget is {allowed}");
        }
        prop_assert_eq!(stage.serving().len(), replicas as usize);
    }
}
