//! Scripted releases of a stack. G1 to G7 check each simulation, and the tests check how its
//! releases end.

use crate::jobs::{assert_outcomes, run_without_violation, scenario, update};
use netsim::sim::plan::{
    Change, Fault, Op, Plan, ServiceParams, StackCommand, StackFiles, StackService,
};
use netsim::sim::run;
use peer_api_types::DependencyCondition::Healthy;
use peer_model::jobs::RunOutcome;
use peer_model::spec::PRE_START_LABEL;
use peer_model::stacks::Outcome::{
    Applied, Cancelled, Overridden, Replaced, RolledBack, Succeeded,
};
use peer_model::stacks::{Outcome, Phase};
use std::collections::BTreeSet;

const STACK: &str = "shop";
const PORT: u16 = 8_000;
const HOOK: &str = "exit 0 2000";
const HOOK_JOB: &str = "shop_api.pre-start";
/// The second at which a test submits its second release. The first one has ended by then.
const SECOND_S: u64 = 20;

fn server(image: &str, replicas: u64, port: u16) -> ServiceParams {
    ServiceParams {
        image: image.to_owned(),
        ..ServiceParams::plain(replicas, port)
    }
}

/// Returns a database, an API with a hook, and a web server that waits for that hook.
fn shop(api_image: &str, hook: &str, web_image: &str) -> StackFiles {
    let api = ServiceParams {
        labels: [(PRE_START_LABEL.to_owned(), hook.to_owned())].into(),
        ..server(api_image, 1, 0)
    };
    let api = StackService::new("api", api).after("db", Healthy);

    StackFiles {
        services: vec![
            StackService::new("db", server("db:1", 1, 0)),
            api.with_passwords(),
            StackService::new("web", server(web_image, 3, PORT)),
        ],
        ..StackFiles::default()
    }
}

/// Returns files in which the images of the API and the web server, and the secret, have a version.
fn version(number: u32) -> StackFiles {
    StackFiles {
        secret: number,
        ..shop(&format!("api:{number}"), HOOK, &format!("web:{number}"))
    }
}

fn command(command: StackCommand) -> Op {
    Op::Stack {
        stack: STACK.to_owned(),
        command,
    }
}

fn deploy(files: StackFiles) -> Op {
    command(StackCommand::Deploy(files))
}

/// Returns a plan that deploys version 1 before `ops`.
fn after_first_release(mut ops: Vec<(u64, Op)>, faults: Vec<(u64, Fault)>) -> Plan {
    let secs = ops.iter().map(|(at_s, _)| at_s + 15).max().unwrap();
    ops.insert(0, (5, deploy(version(1))));
    scenario(secs, ops, faults)
}

/// Runs a plan, and asserts the outcomes of the kept releases and the images that run in the end.
#[track_caller]
fn assert_ends_with(plan: &Plan, outcomes: &[Outcome], images: &[&str]) -> run::Outcome {
    let result = run_without_violation(plan);
    let log = &result.trace_text;

    let releases = result.releases.get(STACK).into_iter().flatten();
    let phases = Vec::from_iter(releases.map(|release| release.phase));
    let expected = Vec::from_iter(outcomes.iter().copied().map(Phase::Ended));
    assert_eq!(phases, expected, "{log}");

    let running = BTreeSet::from_iter(result.running_images.keys().map(String::as_str));
    assert_eq!(running, images.iter().copied().collect(), "{log}");
    result
}

fn kill_leader(after_ms: u64) -> Vec<(u64, Fault)> {
    let crash = Fault::CrashLeader { down_ms: 3_000 };
    vec![(SECOND_S * 1_000 + after_ms, crash)]
}

/// The delays hit the first write, the hook, the write that follows it, and the rollouts.
#[test]
fn release_succeeds_when_leader_is_killed_at_any_stage() {
    for after_ms in [3, 25, 1_000, 2_100, 2_400, 3_500, 5_000] {
        let ops = vec![(SECOND_S, deploy(version(2)))];
        let plan = after_first_release(ops, kill_leader(after_ms));

        let result = assert_ends_with(&plan, &[Succeeded; 2], &["db:1", "api:2", "web:2"]);
        assert_outcomes(&result, HOOK_JOB, &[RunOutcome::Succeeded; 2]);
    }
}

/// The delays hit the failing rollout, the start of the rollback, and the rollback's rollouts.
#[test]
fn failed_release_rolls_back_when_leader_is_killed_at_any_stage() {
    for after_ms in [2_500, 3_500, 4_500, 5_500, 7_000] {
        let ops = vec![(SECOND_S, deploy(shop("api:2", HOOK, "web:2-bad")))];
        let plan = after_first_release(ops, kill_leader(after_ms));

        let images = ["db:1", "api:1", "web:1"];
        let result = assert_ends_with(&plan, &[Succeeded, RolledBack], &images);
        assert_outcomes(&result, HOOK_JOB, &[RunOutcome::Succeeded; 2]);
    }
}

/// The client sends a request each second, so the leader is killed between two uploads.
#[test]
fn large_release_changes_nothing_until_its_last_part_arrives() {
    let large = |number| StackFiles {
        comment_kib: Some(1_100),
        ..version(number)
    };
    let ops = vec![(SECOND_S, deploy(large(2))), (35, deploy(large(3)))];
    let plan = after_first_release(ops, kill_leader(500));

    assert_ends_with(&plan, &[Succeeded; 2], &["db:1", "api:3", "web:3"]);
}

#[test]
fn waiting_release_is_replaced_by_newer_one() {
    let ops = vec![
        (SECOND_S, deploy(version(2))),
        (SECOND_S + 1, deploy(version(3))),
        (SECOND_S + 2, deploy(version(4))),
    ];

    let outcomes = [Succeeded, Succeeded, Replaced, Succeeded];
    let plan = after_first_release(ops, Vec::new());
    assert_ends_with(&plan, &outcomes, &["db:1", "api:4", "web:4"]);
}

#[test]
fn failed_hook_leaves_other_services_unwritten() {
    let ops = vec![(SECOND_S, deploy(shop("api:2", "exit 1 2000", "web:2")))];
    let plan = after_first_release(ops, Vec::new());

    let images = ["db:1", "api:1", "web:1"];
    let result = assert_ends_with(&plan, &[Succeeded, RolledBack], &images);
    assert!(result.releases[STACK][1].steps[2].state.is_pending());
}

#[test]
fn release_continues_after_scaling_and_stops_after_update() {
    let hotfix = Change::Image("web:fix".to_owned());

    for (change, outcome, image) in [
        (Change::Replicas(4), Succeeded, "web:2"),
        (hotfix, Overridden, "web:fix"),
    ] {
        let ops = vec![
            (SECOND_S, deploy(version(2))),
            (SECOND_S + 3, update("shop_web", change)),
        ];
        let plan = after_first_release(ops, Vec::new());
        assert_ends_with(&plan, &[Succeeded, outcome], &["db:1", "api:2", image]);
    }
}

#[test]
fn running_release_is_rolled_back_by_cancel_and_by_undo() {
    for (stop, outcomes) in [
        (StackCommand::Cancel, &[Succeeded, Cancelled][..]),
        (StackCommand::Undo, &[Succeeded, Cancelled, Succeeded]),
    ] {
        let ops = vec![
            (SECOND_S, deploy(version(2))),
            (SECOND_S + 3, command(stop)),
        ];
        let plan = after_first_release(ops, Vec::new());
        assert_ends_with(&plan, outcomes, &["db:1", "api:1", "web:1"]);
    }
}

/// G2 checks the environment and the secret of the API after each release.
#[test]
fn rollback_to_earlier_release_keeps_later_variable() {
    let ops = vec![
        (SECOND_S, deploy(version(2))),
        (35, command(StackCommand::SetVariable("new".to_owned()))),
        (50, command(StackCommand::RollBackTo(1))),
    ];
    let plan = after_first_release(ops, Vec::new());

    let result = assert_ends_with(&plan, &[Succeeded; 4], &["db:1", "api:1", "web:1"]);
    assert_outcomes(&result, HOOK_JOB, &[RunOutcome::Succeeded; 3]);
}

/// A detached release does not wait for its hook, and a rollback would start the API without one.
#[test]
fn rollback_to_detached_release_is_refused_unless_its_hook_has_succeeded() {
    for (hook, rollback, image) in [
        (HOOK, &[Succeeded][..], "api:2"),
        ("exit 1 2000", &[], "api:3"),
    ] {
        // Another service would make the release wait for the hook.
        let mut detached = shop("api:2", hook, "web:1");
        detached.services.pop();
        detached.is_detached = true;

        let ops = vec![
            (SECOND_S, deploy(detached)),
            (30, deploy(shop("api:3", HOOK, "web:1"))),
            (45, command(StackCommand::RollBackTo(2))),
        ];
        let plan = after_first_release(ops, Vec::new());

        let outcomes = [&[Succeeded, Applied, Succeeded], rollback].concat();
        assert_ends_with(&plan, &outcomes, &["db:1", image, "web:1"]);
    }
}

/// S7 checks that the refusal changes no record.
#[test]
fn release_with_taken_port_is_refused() {
    let other = Op::Create {
        service: "other".to_owned(),
        spec: server("other:1", 1, PORT),
    };
    let plan = scenario(15, vec![(5, other), (7, deploy(version(1)))], Vec::new());

    let result = assert_ends_with(&plan, &[], &["other:1"]);
    assert!(result.coverage.0.contains_key("a release was refused"));
}

#[test]
fn preview_expires_after_leader_is_killed() {
    let preview = StackFiles {
        ttl_s: Some(SECOND_S),
        ..version(1)
    };
    let plan = scenario(45, vec![(5, deploy(preview))], kill_leader(4_000));

    assert_ends_with(&plan, &[], &[]);
}

mod short {
    use super::*;

    /// The last deploy leaves the API as the running one has written it. If the running one were
    /// rolled back in favour of the last, the stack would end with the first API.
    #[test]
    fn overlapping_deploys_end_on_the_later_one() {
        let ops = vec![
            (SECOND_S, deploy(shop("api:2", HOOK, "web:2"))),
            (SECOND_S + 3, deploy(shop("api:2", HOOK, "web:3"))),
        ];
        let plan = after_first_release(ops, Vec::new());

        let result = assert_ends_with(&plan, &[Succeeded; 3], &["db:1", "api:2", "web:3"]);
        assert_outcomes(&result, HOOK_JOB, &[RunOutcome::Succeeded; 2]);
        assert!(
            result
                .coverage
                .0
                .contains_key("a release waited for another")
        );
    }
}
