//! The benchmarks that vary the number of tasks or services, on a cluster of five nodes.
//!
//! Requests go to a follower, and progress is read from the logs. The leader's figures therefore
//! contain no work for the measuring client.

use super::cluster::{Client, Cluster};
use super::report::{Column, Row};
use crate::swarm;
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

const NODES: usize = 5;
const PARALLELISM: usize = 100;
const MONITOR: Duration = Duration::from_millis(100);
/// The built-in engine's delays for one replacement: pull, create, stop and start.
const ENGINE_DELAYS: Duration = Duration::from_millis(60 + 20 + 10 + 30);
/// The number of concurrent clients that create or update services.
const CLIENTS: usize = 8;
/// The pause before a measurement, in which the work of the previous step ends.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The pause in which an agent returns its free memory to the system.
const TRIM_TIME: Duration = Duration::from_secs(45);

const TIME: Column = Column {
    key: "time_s",
    title: "Time (s)",
    decimals: 1,
};
const MIN_TIME: Column = Column {
    key: "min_time_s",
    title: "Engine delays and monitor alone (s)",
    decimals: 1,
};
const CPU: Column = Column {
    key: "leader_cpu_s",
    title: "Leader's CPU (s)",
    decimals: 2,
};
const FOLLOWER_CPU: Column = Column {
    key: "follower_cpu_s",
    title: "Busiest follower's CPU (s)",
    decimals: 2,
};
const MEMORY: Column = Column {
    key: "leader_anonymous_mib",
    title: "Leader's peak anonymous memory (MiB)",
    decimals: 1,
};
const MEMORY_IN_USE: Column = Column {
    key: "in_use_mib",
    title: "Leader's anonymous memory with the services (MiB)",
    decimals: 1,
};
const MEMORY_LEFT: [Column; 3] = [
    Column {
        key: "first_removal_mib",
        title: "After their removal",
        decimals: 1,
    },
    Column {
        key: "second_removal_mib",
        title: "After a second deploy and removal",
        decimals: 1,
    },
    Column {
        key: "third_removal_mib",
        title: "After a third",
        decimals: 1,
    },
];
const ELECTIONS: Column = Column {
    key: "leader_changes",
    title: "Leader changes",
    decimals: 0,
};

/// The columns that [`update`] and [`drain`] measure.
pub const ROLLOUT_COLUMNS: &[Column] = &[TIME, MIN_TIME, CPU, FOLLOWER_CPU, MEMORY, ELECTIONS];
/// The columns that [`deploy_services`] and [`update_services`] measure.
pub const SERVICES_COLUMNS: &[Column] = &[TIME, CPU, FOLLOWER_CPU, MEMORY, ELECTIONS];

/// The columns that [`remove_services`] measures.
pub const REMOVAL_COLUMNS: &[Column] = &[
    MEMORY_IN_USE,
    MEMORY_LEFT[0],
    MEMORY_LEFT[1],
    MEMORY_LEFT[2],
];

/// Returns the spec of a service that runs this version of the greeter.
pub fn service_spec(name: &str, version: u8, replicas: usize) -> Value {
    let mut spec = swarm::service_spec(name, &format!("demo/greeter:{version}"), replicas);
    spec["UpdateConfig"] =
        json!({"Parallelism": PARALLELISM, "Monitor": MONITOR.as_nanos() as u64});
    spec
}

/// Measures a rolling update of one service with `row.size` tasks.
pub fn update(cluster: &mut Cluster, row: &mut Row) -> Result<()> {
    let tasks = row.size;
    // The monitor period delays only the end of a rollout, not the next replacement.
    row.set(MIN_TIME, engine_secs(tasks) + MONITOR.as_secs_f64());

    let follower = form(cluster)?;
    let client = cluster.client(follower);
    create_service(cluster, &client, tasks)?;

    let service = client.get("/services/web")?;
    let start = || {
        post_update(
            &client,
            "services",
            &service,
            &service_spec("web", 2, tasks),
        )
    };
    measure(cluster, row, "the update is complete", start, |cluster| {
        updated_services(cluster) == 1
    })
}

/// Measures the drain of a follower that runs `row.size` tasks.
pub fn drain(cluster: &mut Cluster, row: &mut Row) -> Result<()> {
    let tasks = row.size;
    row.set(MIN_TIME, engine_secs(tasks));

    let drained = form(cluster)?;
    let client = cluster.client(drained);
    let ids: Vec<String> = cluster
        .agents
        .iter()
        .filter_map(|agent| agent.log.id.clone())
        .collect();
    let drained_id = &ids[drained];
    let other_ids: Vec<&String> = ids.iter().filter(|id| *id != drained_id).collect();

    // Pause the other nodes during the creation, so that all tasks start on one node.
    for id in &other_ids {
        set_availability(&client, id, "pause")?;
    }
    create_service(cluster, &client, tasks)?;
    for id in &other_ids {
        set_availability(&client, id, "active")?;
    }

    let start = || set_availability(&client, drained_id, "drain");
    measure(cluster, row, "the node is drained", start, |cluster| {
        cluster.agents[drained].log.running.is_empty() && running(cluster) == tasks
    })
}

fn set_availability(client: &Client, id: &str, availability: &str) -> Result<()> {
    let node = client.get(&format!("/nodes/{id}"))?;
    let spec = json!({"Role": "manager", "Availability": availability});
    post_update(client, "nodes", &node, &spec)
}

/// Measures the creation of `row.size` services with one task each.
pub fn deploy_services(cluster: &mut Cluster, row: &mut Row) -> Result<()> {
    let follower = form(cluster)?;
    let client = cluster.client(follower);

    let specs: Vec<Value> = (0..row.size)
        .map(|number| service_spec(&format!("app{number}"), 1, 1))
        .collect();
    let start = || {
        for_each_concurrently(&specs, |spec| {
            client.post("/services/create", spec).map(drop)
        })
    };
    measure(cluster, row, "all services run", start, |cluster| {
        running(cluster) == specs.len()
    })
}

/// Measures an update of every service that [`deploy_services`] created.
pub fn update_services(cluster: &mut Cluster, row: &mut Row) -> Result<()> {
    let client = cluster.client(cluster.followers().next().context("no follower")?);
    let services: Vec<Value> = serde_json::from_value(client.get("/services")?)?;

    let start = || for_each_concurrently(&services, |service| update_service(&client, service));
    measure(cluster, row, "all updates are complete", start, |cluster| {
        updated_services(cluster) == services.len()
    })
}

/// Measures the leader's memory after the removal of all services. New services then repeat that,
/// which shows whether the memory that is left keeps growing.
pub fn remove_services(cluster: &mut Cluster, row: &mut Row) -> Result<()> {
    let leader = cluster.leader().context("the cluster has no leader")?;
    row.set(MEMORY_IN_USE, cluster.agents[leader].anonymous_mib()?);

    for (round, column) in MEMORY_LEFT.into_iter().enumerate() {
        cluster.reset_deadline();
        if round > 0 {
            deploy_services(cluster, &mut Row::new(row.size))?;
        }

        let client = cluster.client(cluster.followers().next().context("no follower")?);
        let services: Vec<Value> = serde_json::from_value(client.get("/services")?)?;
        for_each_concurrently(&services, |service| {
            let id = service["ID"].as_str().context("a service has no id")?;
            client.delete(&format!("/services/{id}"))
        })?;

        cluster.wait_until("no task runs", |cluster| Ok(running(cluster) == 0))?;
        cluster.run_for(TRIM_TIME)?;
        row.set(column, cluster.agents[leader].anonymous_mib()?);
    }
    Ok(())
}

/// Updates a service with one task to version 2.
fn update_service(client: &Client, service: &Value) -> Result<()> {
    let name = service["Spec"]["Name"]
        .as_str()
        .context("a service has no name")?;
    post_update(client, "services", service, &service_spec(name, 2, 1))
}

/// Returns how long the engine alone needs to replace the tasks, in batches of [`PARALLELISM`].
fn engine_secs(tasks: usize) -> f64 {
    ENGINE_DELAYS.as_secs_f64() * tasks.div_ceil(PARALLELISM) as f64
}

/// Grows the cluster until all of its nodes are voters. Returns the index of a follower.
fn form(cluster: &mut Cluster) -> Result<usize> {
    cluster.grow_to(NODES)?;
    cluster.wait_until("all nodes are voters", |cluster| {
        let status = cluster.client(NODES - 1).get("/peer/status")?;
        Ok(status["Voters"]
            .as_array()
            .is_some_and(|voters| voters.len() == NODES))
    })?;

    cluster.followers().next().context("no follower")
}

fn create_service(cluster: &mut Cluster, client: &Client, tasks: usize) -> Result<()> {
    client.post("/services/create", &service_spec("web", 1, tasks))?;
    cluster.wait_until("all tasks run", |cluster| Ok(running(cluster) == tasks))
}

/// Replaces the spec of a service or a node.
fn post_update(client: &Client, collection: &str, object: &Value, spec: &Value) -> Result<()> {
    let id = object["ID"].as_str().context("an object has no id")?;
    let version = &object["Version"]["Index"];

    let path = format!("/{collection}/{id}/update?version={version}");
    client.post(&path, spec)?;
    Ok(())
}

/// Runs `action` for every item, on up to [`CLIENTS`] threads. A thread stops at its first error.
fn for_each_concurrently(
    items: &[Value],
    action: impl Fn(&Value) -> Result<()> + Sync,
) -> Result<()> {
    let action = &action;
    let chunk_size = items.len().div_ceil(CLIENTS).max(1);

    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for chunk in items.chunks(chunk_size) {
            threads.push(scope.spawn(move || -> Result<()> {
                for item in chunk {
                    action(item)?;
                }
                Ok(())
            }));
        }

        for thread in threads {
            join_client(thread)?;
        }
        Ok(())
    })
}

fn join_client(thread: ScopedJoinHandle<'_, Result<()>>) -> Result<()> {
    thread.join().ok().context("a client panicked")?
}

fn running(cluster: &Cluster) -> usize {
    cluster.total(|log| log.running.len())
}

fn updated_services(cluster: &Cluster) -> usize {
    cluster
        .agents
        .iter()
        .flat_map(|agent| &agent.log.updated)
        .collect::<BTreeSet<_>>()
        .len()
}

/// Measures from the call of `start` until `is_done`. The resource use is also recorded if the time
/// limit ends the measurement.
fn measure(
    cluster: &mut Cluster,
    row: &mut Row,
    description: &str,
    start: impl FnOnce() -> Result<()> + Send,
    is_done: impl Fn(&Cluster) -> bool,
) -> Result<()> {
    cluster.run_for(SETTLE_TIME)?;
    let leader = cluster.leader().context("the cluster has no leader")?;

    let cpu_before = cluster.cpu_s_by_agent()?;
    let elections_before = cluster.total(|log| log.elections);
    let started_at = Instant::now();

    // The requests run on another thread, so that this thread can sample the memory meanwhile.
    let mut peak_mib = 0.0_f64;
    let result = std::thread::scope(|scope| {
        let mut requests = Some(scope.spawn(start));
        cluster.wait_until(description, |cluster| {
            peak_mib = peak_mib.max(cluster.agents[leader].anonymous_mib()?);

            if requests
                .as_ref()
                .is_some_and(|thread| !thread.is_finished())
            {
                return Ok(false);
            }
            if let Some(finished) = requests.take() {
                join_client(finished)?;
            }

            Ok(is_done(cluster))
        })
    });

    if result.is_ok() {
        row.set(TIME, started_at.elapsed().as_secs_f64());
    }

    let mut used: Vec<f64> = cluster
        .cpu_s_by_agent()?
        .iter()
        .zip(cpu_before)
        .map(|(after, before)| after - before)
        .collect();
    row.set(CPU, used.remove(leader));
    row.set(FOLLOWER_CPU, used.into_iter().fold(0.0, f64::max));
    row.set(MEMORY, peak_mib);

    let elections = cluster.total(|log| log.elections) - elections_before;
    row.set(ELECTIONS, elections as f64);
    result
}
