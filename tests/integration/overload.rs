//! Tests that load on an agent does not look like a failure of its node.

use crate::support::agent_process::AgentProcess;
use crate::support::cluster::{deploy, start_cluster};
use crate::support::http::{self, Connection, Server};
use crate::support::{address, free_port, wait_until};
use peer_core::Core;
use peer_model::tasks::TaskPhase;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

/// Longer than a lease, and longer than the detection of a crash.
const LOAD_DURATION: Duration = Duration::from_secs(6);
/// The metrics that change if a node is suspected or the leader changes.
const FAILURE_METRICS: [&str; 4] = [
    "peer_suspicions_total ",
    "peer_nodes_down_total ",
    "peer_leases_lost_total ",
    "peer_leader_term ",
];

async fn failure_metrics(dashboards: &[SocketAddr]) -> Vec<String> {
    let mut lines = Vec::new();
    for dashboard in dashboards {
        let text = http::get("/metrics").send(*dashboard).await.body;
        lines.extend(FAILURE_METRICS.map(|name| {
            text.lines()
                .find(|line| line.starts_with(name))
                .unwrap()
                .to_owned()
        }));
    }
    lines
}

/// Repeats a request on new connections until the task is aborted, and counts the successes.
async fn flood(server: impl Into<Server> + Clone, path: &str, successes: Arc<AtomicUsize>) {
    loop {
        let response = async {
            Connection::open(server.clone())
                .await?
                .send(http::get(path))
                .await
        };
        if response.await.is_ok_and(|response| response.status == 200) {
            successes.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flooded_leader_keeps_lease_and_is_not_suspected() {
    const CLIENTS_OF_EACH_KIND: usize = 200;
    const PENDING_TASKS: usize = 2_000;

    let dir = tempfile::tempdir().unwrap();
    let dashboards = [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let mut command =
        AgentProcess::command(dir.path(), 1, &format!("--dashboard {}", dashboards[0]));
    // The load must saturate the handlers' threads on a large machine too.
    let leader = AgentProcess::spawn(command.env("TOKIO_WORKER_THREADS", "2"), dir.path(), 1).await;
    let join_addr = leader.join_addr().await;
    let token = leader.join_token().await;
    let mut followers = Vec::new();
    for number in [2, 3] {
        let args = format!("--dashboard {} --join {join_addr}", dashboards[number - 1]);
        let mut command = AgentProcess::command(dir.path(), number, &args);
        followers
            .push(AgentProcess::spawn(command.env("PEER_TOKEN", &token), dir.path(), number).await);
    }

    let published = SocketAddr::new(address(1), free_port());
    for args in [
        format!(
            "--name web --constraint node.hostname==node2 --publish {}:5000",
            published.port()
        ),
        format!("--name pending --constraint node.hostname==none --replicas {PENDING_TASKS}"),
    ] {
        leader
            .run(&format!(
                "service create -d --no-resolve-image {args} demo/greeter:1"
            ))
            .await;
    }

    for agent in &followers {
        wait_until("the follower has all tasks and three voters", async || {
            let status = agent.get("/peer/status").await;
            let is_ready = status["Voters"].as_array().unwrap().len() == 3
                && status["Leader"]["Hostname"] == "node1"
                && status["Tasks"] == PENDING_TASKS + 1
                && status["TasksRunning"] == 1;
            if is_ready { Ok(()) } else { Err(status) }
        })
        .await;
    }
    let before = failure_metrics(&dashboards).await;

    let successes = [(); 3].map(|()| Arc::new(AtomicUsize::new(0)));
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS_OF_EACH_KIND {
        let socket = leader.socket.clone();
        let task_lists = successes[0].clone();
        clients.spawn(async move { flood(&socket, "/tasks", task_lists).await });
        clients.spawn(flood(dashboards[0], "/metrics", successes[1].clone()));
        clients.spawn(flood(published, "/", successes[2].clone()));
    }

    tokio::time::sleep(LOAD_DURATION).await;
    wait_until("each kind of request succeeds", async || {
        successes.iter().all(|n| n.load(Ordering::Relaxed) > 0)
    })
    .await;
    clients.shutdown().await;
    println!("task lists, scrapes and proxied requests: {successes:?}");
    assert_eq!(failure_metrics(&dashboards).await, before);
}

/// The agents' handlers and data planes run on this test's only thread.
#[tokio::test]
async fn blocked_handlers_cause_no_suspicion_and_no_election() {
    let demo = start_cluster(3).await;

    let observe = async || {
        let mut observations = Vec::new();
        for node in 0..3 {
            let query = |core: &Core| {
                (
                    core.query().cluster().leader,
                    core.query().health().suspicions,
                )
            };
            observations.push(demo.query(node, query).await);
        }
        observations
    };

    let before = observe().await;
    std::thread::sleep(LOAD_DURATION);
    // A query runs no timers. After a write, the nodes have reacted to the time that has passed.
    deploy(&demo, 0).await;
    assert_eq!(observe().await, before);
    demo.shutdown().await;
}

/// Each task needs several results of the engine. If those took turns with the queries, there would
/// be more queries than tasks.
#[tokio::test(flavor = "multi_thread")]
async fn slow_queries_do_not_take_every_other_turn_of_event_loop() {
    const TASKS: usize = 200;
    const QUERY_DURATION: Duration = Duration::from_millis(50);
    let demo = start_cluster(1).await;
    let agent = demo.agent(0);
    let queries = Arc::new(AtomicUsize::new(0));
    deploy(&demo, TASKS as u32).await;

    let mut clients = JoinSet::new();
    for _ in 0..4 {
        let handle = agent.handle.clone();
        let queries = queries.clone();
        clients.spawn(async move {
            while handle
                .query(|_| std::thread::sleep(QUERY_DURATION))
                .await
                .is_ok()
            {
                queries.fetch_add(1, Ordering::Relaxed);
            }
        });
    }

    demo.wait_until(0, "all tasks run", |core| {
        let statuses = core
            .query()
            .tasks()
            .into_iter()
            .filter_map(|task| task.status);
        statuses
            .filter(|status| status.phase == TaskPhase::Running)
            .count()
            == TASKS
    })
    .await;
    clients.shutdown().await;

    let queries = queries.load(Ordering::Relaxed);
    println!("{queries} queries");
    assert!(
        queries < TASKS,
        "{queries} queries ran while {TASKS} tasks started"
    );
    demo.shutdown().await;
}
