//! Cluster scenarios with real agents that run in the test process.
//!
//! The agents use QUIC on loopback, real files, the routing mesh and the API. Only the engine is
//! fake. Scenarios that need killed processes or a real Docker Engine run in the `netsim` lab.

use crate::support::agent::describe;
use crate::support::cli::{CliCommand, wait_for_output};
use crate::support::cluster::{Cluster, start_cluster};
use crate::support::http::{self, Connection};
use crate::support::{free_port, wait_until};
use anyhow::ensure;
use peer_core::Core;
use peer_core::io::{BarrierKind, Request, RequestError, WriteReceipt};
use peer_core::view::TaskView;
use peer_model::engine::ContainerOwner;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::nodes::{Availability, Liveness};
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::tasks::TaskPhase;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The longest acceptable time for one request to a published port.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest acceptable time until a crash resets a connection, or until a removed agent exits.
const REACTION_TIMEOUT: Duration = Duration::from_secs(40);

/// The service `greeters`, which publishes a port in its own cluster.
struct Greeters {
    cluster: Cluster,
    port: u16,
}

impl Greeters {
    async fn start(nodes: usize) -> Self {
        let cluster = start_cluster(nodes).await;
        Self {
            cluster,
            port: free_port(),
        }
    }

    fn spec(&self, image: &str, replicas: u32, overrides: serde_json::Value) -> String {
        let mut spec = serde_json::json!({
            "Name": "greeters",
            "TaskTemplate": {
                "ContainerSpec": {"Image": image},
                "RestartPolicy": {"Delay": 100_000_000u64},
            },
            "Mode": {"Replicated": {"Replicas": replicas}},
            "UpdateConfig": {"Parallelism": 1, "Monitor": 300_000_000u64, "FailureAction": "pause"},
            "EndpointSpec": {
                "Ports": [
                    {
                        "Protocol": "tcp",
                        "TargetPort": 5000,
                        "PublishedPort": self.port,
                        "PublishMode": "ingress",
                    },
                ],
            },
        });
        for (key, value) in overrides.as_object().into_iter().flatten() {
            spec[key] = value.clone();
        }
        spec.to_string()
    }

    async fn create(&self, image: &str, replicas: u32) -> ServiceId {
        let spec_json = self.spec(image, replicas, serde_json::Value::Null);
        let receipt = self
            .cluster
            .request(
                0,
                Request::CreateService {
                    spec_json,
                    auth: None,
                    existing_volumes: Vec::new(),
                },
            )
            .await
            .unwrap();
        receipt.id.parse().unwrap()
    }

    async fn update(&self, node: usize, id: ServiceId, image: &str, replicas: u32) -> WriteReceipt {
        let spec_json = self.spec(image, replicas, serde_json::Value::Null);
        self.cluster
            .request(
                node,
                Request::UpdateService {
                    id,
                    version: None,
                    spec_json,
                    auth: None,
                },
            )
            .await
            .unwrap()
    }

    async fn wait_until_serving(&self, node: usize, image: &'static str, replicas: usize) {
        let description = format!("exactly {replicas} tasks run, all with {image}");
        self.cluster
            .wait_until(node, &description, move |core| {
                let mut live = core.query().tasks();
                live.retain(|view| view.task.desired.is_live());
                live.len() == replicas && live.iter().all(|view| is_running_image(view, image))
            })
            .await;
    }

    /// Returns the live tasks assigned to `node`, as reported by the node `observer`.
    async fn tasks_on(&self, observer: usize, node: usize) -> BTreeSet<TaskId> {
        let hostname = self.cluster.configs[node].hostname.clone();
        self.cluster
            .query(observer, move |core| {
                let node = core
                    .query()
                    .nodes()
                    .into_iter()
                    .find(|n| {
                        n.description
                            .as_ref()
                            .is_some_and(|d| d.hostname == hostname)
                    })
                    .unwrap()
                    .id;
                core.query()
                    .tasks()
                    .into_iter()
                    .filter(|t| t.task.node == Some(node) && t.task.desired.is_live())
                    .map(|t| t.task.id)
                    .collect()
            })
            .await
    }

    async fn set_availability(&self, via_node: usize, node: usize, availability: Availability) {
        let id = self.cluster.agent(node).node;
        let request = Request::UpdateNode {
            id,
            version: None,
            availability: Some(availability),
            labels: None,
            name: None,
            role: None,
        };
        self.cluster.request(via_node, request).await.unwrap();
    }

    /// Starts one client per node. Each sends requests in a loop until the load is stopped.
    fn start_load(&self, nodes: &[usize]) -> Load {
        self.start_load_on(self.port, nodes)
    }

    fn start_load_on(&self, port: u16, nodes: &[usize]) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let clients = nodes.iter().map(|node| {
            let ip = self.cluster.configs[*node].publish_on;
            let stop = stop.clone();
            tokio::spawn(async move {
                let mut response_counts: BTreeMap<String, u32> = BTreeMap::new();
                while !stop.load(Ordering::Relaxed) {
                    let response = get(ip, port)
                        .await
                        .unwrap_or_else(|error| format!("FAILED: {error:#}"));
                    *response_counts.entry(response).or_default() += 1;
                }
                response_counts
            })
        });
        Load {
            clients: clients.collect(),
            stop,
        }
    }
}

fn is_running_image(view: &TaskView, image: &str) -> bool {
    let is_running = view
        .status
        .as_ref()
        .is_some_and(|status| status.phase == TaskPhase::Running);
    let has_image = view
        .spec
        .as_ref()
        .is_some_and(|spec| spec.task.container.image == image);
    is_running && has_image
}

struct Load {
    clients: Vec<tokio::task::JoinHandle<BTreeMap<String, u32>>>,
    stop: Arc<AtomicBool>,
}

impl Load {
    /// Stops the clients and returns how often each response or error occurred.
    async fn finish(self) -> BTreeMap<String, u32> {
        self.stop.store(true, Ordering::Relaxed);
        let mut totals = BTreeMap::new();
        for client in self.clients {
            for (response, count) in client.await.unwrap() {
                *totals.entry(response).or_default() += count;
            }
        }
        totals
    }
}

/// Sends one request on a new connection. Returns "greeter 1" or "greeter 2".
async fn get(ip: IpAddr, port: u16) -> anyhow::Result<String> {
    let exchange = async {
        let mut connection = Connection::open(SocketAddr::new(ip, port)).await?;
        let response = connection
            .send(http::get("/").header("connection", "close"))
            .await?;
        connection.closed().await?;
        anyhow::Ok(response)
    };

    let response = timeout(REQUEST_TIMEOUT, exchange).await??;
    let words: Vec<&str> = response.body.split_whitespace().skip(2).take(2).collect();
    ensure!(
        response.status == 200 && words.len() == 2,
        "unexpected response {response:?}"
    );
    Ok(words.join(" "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_survives_scale_update_rollback_and_drain() {
    let greeters = Greeters::start(4).await;
    let id = greeters.create("demo/greeter:1", 1).await;
    greeters.wait_until_serving(0, "demo/greeter:1", 1).await;
    for node in 0..4 {
        greeters.wait_until_serving(node, "demo/greeter:1", 1).await;
        assert_eq!(
            get(greeters.cluster.configs[node].publish_on, greeters.port)
                .await
                .unwrap(),
            "greeter 1",
            "at node {node}"
        );
    }

    greeters.update(1, id, "demo/greeter:1", 5).await;
    greeters.wait_until_serving(3, "demo/greeter:1", 5).await;

    let load = greeters.start_load(&[0, 2]);
    greeters.update(2, id, "demo/greeter:2", 5).await;
    greeters.wait_until_serving(0, "demo/greeter:2", 5).await;
    let response_counts = load.finish().await;
    assert_eq!(
        response_counts
            .keys()
            .map(String::as_str)
            .collect::<Vec<_>>(),
        ["greeter 1", "greeter 2"],
        "{response_counts:?}"
    );

    greeters.update(0, id, "demo/greeter:bad", 5).await;
    greeters
        .cluster
        .wait_until(1, "the update is paused", move |core| {
            core.query()
                .service(id)
                .and_then(|s| s.rollout)
                .is_some_and(|r| r.state == RolloutState::Paused)
        })
        .await;
    greeters
        .cluster
        .wait_until(1, "the task status reports the failure", |core| {
            core.query().tasks().iter().any(|t| {
                t.status
                    .as_ref()
                    .and_then(|status| status.latest_error())
                    .is_some_and(|error| error.contains("non-zero exit (1)"))
            })
        })
        .await;

    greeters
        .cluster
        .request(
            3,
            Request::RollbackService {
                id,
                version: None,
                to: None,
            },
        )
        .await
        .unwrap();
    greeters.wait_until_serving(0, "demo/greeter:2", 5).await;

    let load = greeters.start_load(&[1]);
    greeters.set_availability(0, 0, Availability::Drain).await;
    greeters.wait_until_serving(0, "demo/greeter:2", 5).await;
    greeters
        .cluster
        .wait_until(0, "node 1 is empty", |core| {
            core.query().tasks().iter().all(|t| {
                !t.task.desired.is_live() || Some(core.query().cluster().node) != t.task.node
            })
        })
        .await;

    greeters.set_availability(0, 1, Availability::Drain).await;
    greeters.set_availability(0, 2, Availability::Drain).await;
    wait_until("all tasks move to the last node", async || {
        if greeters.tasks_on(0, 3).await.len() >= 5 {
            Ok(())
        } else {
            Err(greeters.cluster.query(0, describe).await)
        }
    })
    .await;
    greeters.wait_until_serving(0, "demo/greeter:2", 5).await;

    let response_counts = load.finish().await;
    assert_eq!(
        response_counts
            .keys()
            .map(String::as_str)
            .collect::<Vec<_>>(),
        ["greeter 2"],
        "{response_counts:?}"
    );
    greeters.cluster.shutdown().await;
}

/// The first port never opens, and the third opens a second after the container starts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn service_survives_update_with_closed_and_late_ports() {
    let greeters = Greeters::start(2).await;
    let closed_port = free_port();
    let late_port = free_port();
    let ip = greeters.cluster.configs[1].publish_on;
    let dir = tempfile::tempdir().unwrap();
    let peer = |args: &str| {
        let mut command = crate::support::cli::peer(dir.path());
        command.socket(&greeters.cluster.socket(0)).words(args);
        command
    };

    let ports = format!(
        "--publish {closed_port}:4000 --publish {}:5000",
        greeters.port
    );
    let create = format!(
        "service create --name web --replicas 2 --env LATE_PORT=6000 {ports} demo/greeter:1"
    );

    peer(&create).run().await.expect_success();
    assert_eq!(get(ip, greeters.port).await.unwrap(), "greeter 1");
    wait_for_output(&mut peer("service ps web"), |text| {
        text.matches("port 4000 is closed").count() == 2
    })
    .await;

    let tasks = peer("service ps -q web").run().await.expect_success();
    peer(&format!(
        "service update --detach --publish-add {late_port}:6000 web"
    ))
    .run()
    .await
    .expect_success();
    for node in 0..2 {
        let is_open = |task: &TaskView| {
            task.status
                .as_ref()
                .is_some_and(|status| status.open_ports == Some([5000, 6000].into()))
        };
        greeters
            .cluster
            .wait_until(node, "the added port is open", move |core| {
                core.query().tasks().iter().all(is_open)
            })
            .await;
    }

    wait_until("the added port is served", async || {
        get(ip, late_port).await
    })
    .await;
    assert_eq!(
        peer("service ps -q web").run().await.expect_success(),
        tasks,
        "no task was replaced"
    );

    let loads = [
        greeters.start_load(&[1]),
        greeters.start_load_on(late_port, &[1]),
    ];
    peer("service update --detach --image demo/greeter:2 web")
        .run()
        .await
        .expect_success();

    // The last old task stops only when the first new task serves the late port.
    greeters
        .cluster
        .wait_until(1, "the update is complete", |core| {
            let tasks = core.query().tasks();
            let has_late_port = |task: &TaskView| {
                task.status
                    .as_ref()
                    .and_then(|s| s.open_ports.as_ref())
                    .is_some_and(|open| open.contains(&6000))
            };
            assert!(
                tasks
                    .iter()
                    .any(|task| task.task.desired.is_live() && has_late_port(task)),
                "{tasks:#?}"
            );
            tasks
                .iter()
                .filter(|task| task.up_to_date && has_late_port(task))
                .count()
                == 2
                && tasks.len() == 4
        })
        .await;

    for load in loads {
        let response_counts = load.finish().await;
        assert_eq!(
            response_counts.keys().collect::<Vec<_>>(),
            ["greeter 1", "greeter 2"],
            "{response_counts:?}"
        );
    }
    greeters.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unschedulable_update_reports_reason_and_stops_no_task() {
    let greeters = Greeters::start(2).await;
    let id = greeters.create("demo/greeter:1", 2).await;
    greeters.wait_until_serving(1, "demo/greeter:1", 2).await;

    let task = serde_json::json!({
        "ContainerSpec": {"Image": "demo/greeter:1"},
        "Placement": {"Constraints": ["node.labels.zone==mars"]},
    });
    let spec_json = greeters.spec(
        "demo/greeter:1",
        2,
        serde_json::json!({"TaskTemplate": task}),
    );
    greeters
        .cluster
        .request(
            1,
            Request::UpdateService {
                id,
                version: None,
                spec_json,
                auth: None,
            },
        )
        .await
        .unwrap();
    greeters
        .cluster
        .wait_until(0, "the rollout reports why it is waiting", move |core| {
            let is_waiting = |m: &str| {
                m.starts_with("update in progress; waiting: ") && m.contains("zone==mars")
            };
            core.query()
                .service(id)
                .and_then(|s| s.rollout)
                .is_some_and(|r| is_waiting(&r.message))
        })
        .await;

    let (running, updated) = greeters
        .cluster
        .query(0, move |core| {
            let updated = core
                .query()
                .tasks()
                .iter()
                .filter(|t| t.up_to_date && t.task.node.is_some())
                .count();
            (core.query().service(id).unwrap().running, updated)
        })
        .await;
    assert_eq!((running, updated), (2, 0));

    greeters
        .cluster
        .request(
            0,
            Request::RollbackService {
                id,
                version: None,
                to: None,
            },
        )
        .await
        .unwrap();
    greeters
        .cluster
        .wait_until(
            1,
            "the rollback is complete and no longer waiting",
            move |core| {
                let done = |r: &Rollout| !r.state.is_active() && !r.message.contains("waiting");
                core.query()
                    .service(id)
                    .is_some_and(|s| s.running == 2 && s.rollout.as_ref().is_some_and(done))
            },
        )
        .await;
    greeters.cluster.shutdown().await;
}

/// Sends requests on one connection until `stop` is set. Returns the number of responses.
async fn run_keep_alive_client(
    ip: IpAddr,
    port: u16,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<usize> {
    let mut connection = Connection::open(SocketAddr::new(ip, port)).await?;
    let mut response_count = 0;
    while !stop.load(Ordering::Relaxed) {
        let response = timeout(REQUEST_TIMEOUT, connection.send(http::get("/"))).await??;
        ensure!(response.status == 200, "unexpected response {response:?}");
        response_count += 1;
    }
    Ok(response_count)
}

/// Also covers tunnels: for each client, two of the three replicas are on other nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_alive_connection_on_http_port_survives_kill_and_update() {
    let greeters = Greeters::start(3).await;
    let labels =
        serde_json::json!({"Labels": {format!("peer.port.{}", greeters.port): "protocol=http"}});
    let spec = |image| greeters.spec(image, 3, labels.clone());
    let request = Request::CreateService {
        spec_json: spec("demo/greeter:1"),
        auth: None,
        existing_volumes: Vec::new(),
    };
    let id: ServiceId = greeters
        .cluster
        .request(0, request)
        .await
        .unwrap()
        .id
        .parse()
        .unwrap();

    for node in 0..3 {
        greeters.wait_until_serving(node, "demo/greeter:1", 3).await;
    }

    let stop = Arc::new(AtomicBool::new(false));
    let clients = [0, 1, 2].map(|node| {
        tokio::spawn(run_keep_alive_client(
            greeters.cluster.configs[node].publish_on,
            greeters.port,
            stop.clone(),
        ))
    });

    // This container is killed without being deregistered first.
    let task = *greeters.tasks_on(0, 1).await.first().unwrap();
    let attempt = move |core: &Core| {
        let tasks = core.query().tasks();
        tasks
            .iter()
            .find(|t| t.task.id == task)
            .and_then(|t| t.status.as_ref())
            .map(|status| status.attempt)
    };
    let first_attempt = greeters.cluster.query(0, attempt).await;
    assert!(greeters.cluster.engine.kill(task));
    greeters
        .cluster
        .wait_until(0, "the container is restarted", move |core| {
            attempt(core) > first_attempt
        })
        .await;
    greeters.wait_until_serving(0, "demo/greeter:1", 3).await;

    let spec_json = spec("demo/greeter:2");
    greeters
        .cluster
        .request(
            1,
            Request::UpdateService {
                id,
                version: None,
                spec_json,
                auth: None,
            },
        )
        .await
        .unwrap();
    greeters.wait_until_serving(0, "demo/greeter:2", 3).await;

    stop.store(true, Ordering::Relaxed);
    for client in clients {
        let response_count = client.await.unwrap().unwrap();
        assert!(response_count > 10, "only {response_count} responses");
    }
    greeters.cluster.shutdown().await;
}

/// A clean close would make a truncated response look complete. The client must not have to wait
/// for the tunnel's idle timeout either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_is_reset_when_backend_node_crashes() {
    let mut greeters = Greeters::start(3).await;
    greeters.create("demo/greeter:1", 1).await;
    greeters.wait_until_serving(0, "demo/greeter:1", 1).await;

    let mut victim = 0;
    while greeters.tasks_on(0, victim).await.is_empty() {
        victim += 1;
    }
    let other = (victim + 1) % 3;
    greeters
        .wait_until_serving(other, "demo/greeter:1", 1)
        .await;
    let ip = greeters.cluster.configs[other].publish_on;
    let mut client = TcpStream::connect((ip, greeters.port)).await.unwrap();

    // The response to the first request proves that the connection is established. The second
    // request is left incomplete.
    client
        .write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    let mut buffer = [0; 1024];
    assert!(
        timeout(REACTION_TIMEOUT, client.read(&mut buffer))
            .await
            .unwrap()
            .unwrap()
            > 0
    );
    client.write_all(b"GET / HT").await.unwrap();

    greeters.cluster.kill(victim).await;
    let read_to_end = timeout(REACTION_TIMEOUT, async {
        while client.read(&mut buffer).await? > 0 {}
        Ok::<_, std::io::Error>(())
    });
    assert_eq!(
        read_to_end.await.unwrap().unwrap_err().kind(),
        std::io::ErrorKind::ConnectionReset
    );
    greeters.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashed_node_tasks_are_rescheduled_and_rejoin_moves_no_task() {
    let mut greeters = Greeters::start(3).await;
    greeters.create("demo/greeter:1", 6).await;
    greeters.wait_until_serving(0, "demo/greeter:1", 6).await;
    let tasks_before: Vec<BTreeSet<TaskId>> =
        vec![greeters.tasks_on(0, 0).await, greeters.tasks_on(0, 1).await];

    greeters.cluster.kill(2).await;
    greeters
        .cluster
        .wait_until(0, "the third node is down", |core| {
            core.query()
                .nodes()
                .iter()
                .any(|n| n.liveness == Liveness::Down)
        })
        .await;
    greeters.wait_until_serving(0, "demo/greeter:1", 6).await;

    greeters.cluster.restart(2).await.unwrap();
    greeters
        .cluster
        .wait_until(0, "the third node is back", |core| {
            core.query()
                .nodes()
                .iter()
                .all(|n| n.liveness == Liveness::Alive)
        })
        .await;
    greeters.wait_until_serving(0, "demo/greeter:1", 6).await;

    assert!(
        greeters.tasks_on(0, 2).await.is_empty(),
        "the old tasks of the node should be abandoned\n{}",
        greeters.cluster.query(0, describe).await
    );
    for (node, before) in tasks_before.iter().enumerate() {
        assert!(
            greeters.tasks_on(0, node).await.is_superset(before),
            "node {node} should keep its tasks"
        );
    }
    greeters.cluster.shutdown().await;
}

/// Starts all replicas on the first node. All nodes are active.
async fn replicas_on_first_node(nodes: usize, replicas: u32) -> Greeters {
    let greeters = Greeters::start(nodes).await;
    for node in 1..nodes {
        greeters
            .set_availability(0, node, Availability::Pause)
            .await;
    }
    greeters.create("demo/greeter:1", replicas).await;
    greeters
        .wait_until_serving(nodes - 1, "demo/greeter:1", replicas as usize)
        .await;
    for node in 1..nodes {
        greeters
            .set_availability(nodes - 1, node, Availability::Active)
            .await;
    }
    greeters
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_of_two_nodes_serves_until_leader_returns() {
    let mut greeters = replicas_on_first_node(2, 2).await;
    assert_eq!(greeters.cluster.leader().await, 0);
    greeters.cluster.kill(0).await;

    let mut ps = crate::support::cli::peer(greeters.cluster.dir());
    ps.socket(&greeters.cluster.socket(1))
        .words("service ps greeters");
    let is_provisional =
        |line: &str| line.matches("Running").count() == 2 && line.contains("(provisional)");
    wait_for_output(&mut ps, |table| table.lines().any(is_provisional)).await;
    let survivor = greeters.cluster.configs[1].publish_on;
    assert_eq!(get(survivor, greeters.port).await.unwrap(), "greeter 1");

    let load = greeters.start_load(&[1]);
    greeters.cluster.restart(0).await.unwrap();
    let is_settled = |core: &Core| {
        core.query()
            .tasks()
            .iter()
            .all(|t| !t.task.is_provisional || !t.task.desired.is_live())
    };

    greeters
        .cluster
        .wait_until(
            1,
            "the leader has adopted or stopped the replica",
            is_settled,
        )
        .await;
    greeters.wait_until_serving(1, "demo/greeter:1", 2).await;
    assert_eq!(
        load.finish().await.into_keys().collect::<Vec<_>>(),
        ["greeter 1"]
    );
    greeters.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebalance_command_evens_out_tasks_without_failed_request() {
    let greeters = replicas_on_first_node(3, 4).await;
    let peer = async |args: &str| {
        crate::support::cli::peer(greeters.cluster.dir())
            .socket(&greeters.cluster.socket(2))
            .words(args)
            .run()
            .await
    };
    let planned = peer("service rebalance --dry-run --all")
        .await
        .expect_success();
    assert_eq!(
        (planned.lines().count(), greeters.tasks_on(2, 0).await.len()),
        (3, 4),
        "{planned}"
    );

    let load = greeters.start_load(&[1]);
    assert!(
        peer("service rebalance greeters")
            .await
            .expect_success()
            .starts_with(&planned)
    );
    assert_eq!(
        load.finish().await.into_keys().collect::<Vec<_>>(),
        ["greeter 1"]
    );
    for (node, expected) in [2, 1, 1].into_iter().enumerate() {
        assert_eq!(greeters.tasks_on(2, node).await.len(), expected);
    }

    assert_eq!(
        peer("service rebalance greeters").await.stderr,
        "greeters is already balanced\n"
    );
    peer("service rebalance missing")
        .await
        .expect_error("missing");

    assert_eq!(
        peer("cluster settings").await.expect_success(),
        "Rebalance:  spread\nAutolock:   off\nAPI:        off\n"
    );
    assert_eq!(
        peer("cluster settings --rebalance even")
            .await
            .expect_success(),
        "Rebalance:  even\nAutolock:   off\nAPI:        off\n"
    );
    greeters.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_quorum_refuses_writes_and_restarts_containers() {
    let mut greeters = Greeters::start(3).await;
    let id = greeters.create("demo/greeter:1", 3).await;
    greeters.wait_until_serving(0, "demo/greeter:1", 3).await;

    let local_tasks = greeters.tasks_on(0, 0).await;
    greeters.cluster.kill(1).await;
    greeters.cluster.kill(2).await;
    greeters
        .cluster
        .wait_until(0, "both are down", |core| {
            core.query()
                .nodes()
                .iter()
                .filter(|n| n.liveness == Liveness::Down)
                .count()
                == 2
        })
        .await;

    // The leader can still make and apply decisions until its lease expires.
    greeters
        .cluster
        .wait_until(0, "the cluster has no leader", |core| {
            core.query().nodes().iter().all(|n| !n.is_leader)
        })
        .await;

    let update = Request::UpdateService {
        id,
        version: None,
        spec_json: greeters.spec("demo/greeter:2", 3, serde_json::Value::Null),
        auth: None,
    };
    let refusal = RequestError::NoQuorum {
        missing: vec!["node2".to_owned(), "node3".to_owned()],
        voters: 3,
    };
    assert_eq!(greeters.cluster.request(0, update).await, Err(refusal));

    // The node restarts a crashed container without a leader, and the port still responds.
    let task = *local_tasks.first().unwrap();
    assert!(greeters.cluster.engine.kill(task));
    greeters
        .cluster
        .wait_until(0, "the container is restarted", move |core| {
            let view = core.query().tasks().into_iter().find(|t| t.task.id == task);
            view.and_then(|t| t.status)
                .is_some_and(|s| s.attempt == 1 && s.phase == TaskPhase::Running)
        })
        .await;
    assert_eq!(
        get(greeters.cluster.configs[0].publish_on, greeters.port)
            .await
            .unwrap(),
        "greeter 1"
    );

    greeters.cluster.restart(1).await.unwrap();
    greeters.cluster.restart(2).await.unwrap();

    // A restarted node names the former leader before the election, so only a barrier shows that
    // the cluster accepts changes again.
    wait_until("a barrier passes", async || {
        let barrier = Request::Barrier(BarrierKind::Write);
        greeters.cluster.request(1, barrier).await
    })
    .await;

    // The refused update left no revision, so the next one is the second.
    greeters.update(1, id, "demo/greeter:2", 3).await;
    let revisions = greeters
        .cluster
        .query(1, move |core| core.query().revisions(id));
    assert_eq!(revisions.await.len(), 2);
    greeters.wait_until_serving(1, "demo/greeter:2", 3).await;
    greeters.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_restart_moves_no_task() {
    let mut greeters = Greeters::start(3).await;
    greeters.create("demo/greeter:1", 6).await;
    greeters.wait_until_serving(0, "demo/greeter:1", 6).await;

    for node in 0..3 {
        let observer = (node + 1) % 3;
        let before = greeters.tasks_on(observer, node).await;

        greeters.cluster.stop(node).await;
        greeters.cluster.restart(node).await.unwrap();
        greeters
            .cluster
            .wait_until(observer, "all alive", |core| {
                core.query()
                    .nodes()
                    .iter()
                    .all(|n| n.liveness == Liveness::Alive)
            })
            .await;
        greeters
            .wait_until_serving(observer, "demo/greeter:1", 6)
            .await;

        assert_eq!(
            greeters.tasks_on(observer, node).await,
            before,
            "node {node}\n{}",
            greeters.cluster.query(observer, describe).await
        );
        let restarted = greeters
            .cluster
            .query(observer, |core| {
                core.query()
                    .tasks()
                    .iter()
                    .any(|t| t.status.as_ref().is_some_and(|s| s.attempt > 0))
            })
            .await;
        assert!(!restarted, "no container should be restarted");
    }
    greeters.cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_stops_and_cannot_rejoin() {
    let mut greeters = Greeters::start(3).await;
    greeters.create("demo/greeter:1", 6).await;
    greeters.wait_until_serving(0, "demo/greeter:1", 6).await;

    let removed = greeters.cluster.agent(2).node;
    let owner = ContainerOwner {
        cluster: greeters.cluster.agent(2).identity.cluster(),
        node: removed,
    };
    assert!(!greeters.cluster.engine.containers(owner).is_empty());

    let result = greeters
        .cluster
        .request(
            0,
            Request::RemoveNode {
                id: removed,
                force: false,
            },
        )
        .await;
    assert!(
        matches!(result, Err(RequestError::NodeNotDown { .. })),
        "{result:?}"
    );

    greeters
        .cluster
        .request(
            0,
            Request::RemoveNode {
                id: removed,
                force: true,
            },
        )
        .await
        .unwrap();

    let mut removed_agent = greeters.cluster.take(2);
    let exit_reason = timeout(REACTION_TIMEOUT, removed_agent.wait_for_exit())
        .await
        .expect("the removed agent should exit");
    assert_eq!(exit_reason, peer_agent::ExitReason::Removed);
    assert_eq!(
        greeters.cluster.engine.containers(owner),
        [],
        "a removed node should remove its containers"
    );

    greeters.wait_until_serving(0, "demo/greeter:1", 6).await;
    greeters
        .cluster
        .wait_until(0, "no task of the removed node is listed", move |core| {
            core.query()
                .tasks()
                .iter()
                .all(|t| t.task.node != Some(removed))
        })
        .await;
    greeters
        .cluster
        .wait_until(1, "two nodes are left", |core| {
            core.query().nodes().len() == 2
        })
        .await;

    let error = greeters.cluster.restart(2).await.unwrap_err();
    assert!(
        error.to_string().contains("its keys and state were erased"),
        "{error}"
    );
    assert_eq!(
        greeters
            .cluster
            .query(1, |core| core.query().nodes().len())
            .await,
        2
    );
    greeters.cluster.shutdown().await;
}
