//! Conformance tests of the built-in engine. The lab runs the same suite against a Docker Engine.

use crate::conformance::engine::{PORT, exit_code, health};
use crate::engine_driver::{self, EngineFixture, greeting, owner, plan, with_check};
use peer_engine::{DemoEngine, Engine};
use peer_model::engine::{ContainerPlan, EngineOp};

fn demo() -> EngineFixture<DemoEngine> {
    let engine = DemoEngine::new().on_host("node-1");
    let switch = engine.clone();
    EngineFixture {
        ok_image: "demo/greeter:1".into(),
        bad_image: "demo/greeter:bad".into(),
        healthy: with_check("demo/greeter:2", &["CMD", "true"]),
        unhealthy: with_check("demo/greeter:sick", &[]),
        outage: Box::new(move |down| {
            switch.set_down(down);
            Box::pin(async {})
        }),
        owner: owner(),
        engine,
    }
}

mod with_runner {
    use crate::engine_driver::RunnerFixture;

    crate::conformance::conformance_tests!(engine, [RunnerFixture::new(super::demo)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_responds_at_its_address() {
    engine_driver::container_responds_at_its_address(demo()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn containers_of_other_owners_are_hidden_and_protected() {
    engine_driver::containers_of_other_owners_are_hidden_and_protected(demo()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn container_creation_triggers_change_notification() {
    engine_driver::container_creation_triggers_change_notification(demo()).await;
}

#[tokio::test]
async fn demo_kill_crashes_only_the_given_task() {
    let fixture = demo();
    let victim = plan(&fixture.ok_image);
    let other = plan(&fixture.ok_image);
    fixture.create_and_start(&victim).await;
    fixture.create_and_start(&other).await;
    let addresses: Vec<_> = fixture
        .list()
        .await
        .iter()
        .map(|c| c.address.unwrap())
        .collect();
    assert_ne!(
        addresses[0], addresses[1],
        "each container must have its own address"
    );

    assert!(fixture.engine.kill(victim.task));
    let state = fixture
        .await_state(&victim, |state| exit_code(state).is_some())
        .await;
    assert_eq!(exit_code(&state), Some(137));
    assert!(
        !fixture.engine.kill(victim.task),
        "the container has already exited"
    );
    assert!(
        fixture
            .state(&other)
            .await
            .as_ref()
            .and_then(health)
            .is_some()
    );
}

#[tokio::test]
async fn demo_containers_outlive_their_agent() {
    let fixture = demo();
    let plan = ContainerPlan {
        env: vec!["GREETING=Good morning".to_owned()],
        ..plan(&fixture.ok_image)
    };
    let agent_engine = fixture.engine.clone();
    agent_engine
        .execute(fixture.owner, EngineOp::Create(Box::new(plan.clone())))
        .await
        .unwrap();
    agent_engine
        .execute(
            fixture.owner,
            EngineOp::Start {
                name: plan.name.clone(),
            },
        )
        .await
        .unwrap();
    drop(agent_engine);
    let response = greeting(fixture.find(&plan).await.unwrap().address.unwrap(), PORT).await;
    assert!(
        response.ends_with("Good morning from greeter 1 (task web.1 on node-1)\n"),
        "{response}"
    );
}
