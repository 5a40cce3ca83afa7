//! Tests of releases for services that may end, and for those that only gain a hook.

use super::*;
use peer_model::jobs::{RunOutcome, RunResult};

fn with_condition(mut service: Json, condition: &str) -> Json {
    service["Spec"]["TaskTemplate"]["RestartPolicy"] = json!({"Condition": condition});
    service
}

fn with_implied_policy(service: Json) -> Json {
    let mut service = with_condition(service, "on-failure");
    service["HasImpliedRestart"] = json!(true);
    service
}

fn labelled(mut service: Json, key: &str, value: &str) -> Json {
    service["Spec"]["Labels"][key] = json!(value);
    service
}

impl Fixture {
    fn task_ids(&self, key: &str) -> Vec<TaskId> {
        let tasks = self.cluster.store(0).tasks_of(self.id(key));
        tasks.map(|task| task.id).collect()
    }
}

#[test]
fn implied_restart_policy_waits_until_tasks_are_replaced() {
    let db = service("db", "db:1");
    let mut fixture = Fixture::new();
    fixture.deploy(&manifest(std::slice::from_ref(&db)));
    let tasks = fixture.task_ids("db");

    for entry in [db.clone(), labelled(db, "team", "a")] {
        fixture.deploy(&manifest(&[with_implied_policy(entry)]));
        assert_eq!(fixture.task_ids("db"), tasks);
    }

    fixture.deploy(&manifest(&[with_implied_policy(service("db", "db:2"))]));
    assert!(fixture.spec("db").may_complete());
}

#[test]
fn changed_restart_policy_applies_at_once() {
    let db = || service("db", "db:1");

    for (old, new) in [
        (db(), with_condition(db(), "on-failure")),
        (with_condition(db(), "any"), with_implied_policy(db())),
    ] {
        let mut fixture = Fixture::new();
        fixture.deploy(&manifest(&[old]));
        fixture.deploy(&manifest(&[new]));

        assert!(fixture.spec("db").may_complete());
    }
}

#[test]
fn deploy_starts_a_stopped_service_unless_it_has_completed() {
    let worker = with_condition(service("worker", "worker:1"), "none");
    let server = with_port(worker.clone(), 8080);
    let relabelled = labelled(worker.clone(), "team", "a");

    for (first, code, second, running) in [
        (&worker, 1, &worker, 1),
        (&worker, 1, &relabelled, 1),
        (&server, 0, &server, 1),
        (&worker, 0, &worker, 0),
    ] {
        let mut fixture = Fixture::new();
        fixture.deploy(&manifest(std::slice::from_ref(first)));
        fixture.engines.nodes[0].exit_all(code);
        fixture.run(2);

        fixture.deploy(&manifest(std::slice::from_ref(second)));
        assert_eq!(
            fixture.engines.nodes[0].running_count(),
            running,
            "{second}"
        );
    }
}

#[test]
fn deploy_that_only_adds_a_hook_waits_for_it_and_keeps_the_tasks() {
    let web = service("web", "web:1");
    let mut fixture = Fixture::new();
    fixture.deploy(&manifest(std::slice::from_ref(&web)));
    let tasks = fixture.task_ids("web");

    let hooked = manifest(&[labelled(web, spec::PRE_START_LABEL, "migrate")]);
    for (outcome, state) in [
        (RunOutcome::Failed, ReleaseState::RolledBack),
        (RunOutcome::Succeeded, ReleaseState::Succeeded),
    ] {
        let number = fixture.submit(&hooked).unwrap();
        fixture.run(5);
        assert!(fixture.status(number).summary.state.is_active());

        let mut owned = fixture.cluster.store(0).runs_owned_by(fixture.id("web"));
        let mut runs = owned.next().unwrap().clone();
        drop(owned);
        runs.finish_active(RunResult::new(outcome, "", fixture.cluster.now().wall));
        let now = fixture.cluster.now();
        append_entry(&mut fixture.cluster.cores[0], vec![runs.into_change()], now);
        fixture.cluster.handle(0, Event::Wake);

        fixture.expect(number, state);
        assert_eq!(fixture.task_ids("web"), tasks);
    }
}
