//! Benchmark steps for rolling updates, rollbacks and CLI commands.
//!
//! The image exits immediately on SIGTERM, so stop time does not affect the results.

use super::seconds;
use crate::swarm::cluster::{Cluster, service_spec};
use crate::swarm::metrics::{self, Metric, Sample};
use anyhow::Result;
use netsim_lab::image;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const SERVICE: &str = "rolled";

#[derive(Clone, Copy)]
struct UpdatePolicy {
    parallelism: usize,
    order: &'static str,
    /// `None` uses the orchestrator's default.
    monitor_ms: Option<u64>,
}

const ONE_BY_ONE: UpdatePolicy = UpdatePolicy {
    parallelism: 1,
    order: "stop-first",
    monitor_ms: Some(100),
};

fn policy_json(policy: UpdatePolicy) -> Value {
    let mut config =
        json!({"Parallelism": policy.parallelism, "Order": policy.order, "FailureAction": "pause"});

    // If omitted, both orchestrators use five seconds. Swarm treats 0 as the default, while peer
    // treats it as no monitoring.
    if let Some(ms) = policy.monitor_ms {
        config["Monitor"] = json!(ms * 1_000_000);
    }
    config
}

/// Changes an environment variable, which forces the replacement of every task.
pub fn change_env(spec: &mut Value) {
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["EDITION=1"]);
}

/// Durations of a rolling update, measured from its request.
struct UpdateTimes {
    /// Until all tasks are replaced.
    replaced: Duration,
    /// Until the update is reported as completed, which includes the monitor period.
    completed: Duration,
}

/// Creates a service, times a rolling update of it, and removes it.
fn time_update(cluster: &Cluster, replicas: usize, policy: UpdatePolicy) -> Result<UpdateTimes> {
    let mut spec = service_spec(SERVICE, cluster.image(), replicas);
    spec["UpdateConfig"] = policy_json(policy);
    cluster.create(&spec)?;

    let started_at = Instant::now();
    cluster.edit_spec(SERVICE, change_env)?;
    cluster.wait_until("all tasks are replaced", super::TIMEOUT, |cluster| {
        Ok(cluster.running_up_to_date(SERVICE)?.len() == replicas
            && cluster.running(SERVICE)?.len() == replicas)
    })?;
    let replaced = started_at.elapsed();

    cluster.wait_update_state(SERVICE, "completed")?;
    let completed = started_at.elapsed();

    cluster.remove(SERVICE)?;
    Ok(UpdateTimes {
        replaced,
        completed,
    })
}

fn completion_sample(
    cluster: &Cluster,
    metric: Metric,
    replicas: usize,
    policy: UpdatePolicy,
) -> Result<Sample> {
    let times = time_update(cluster, replicas, policy)?;
    Ok((metric, seconds(times.completed)))
}

/// Times rolling updates with several sizes and update policies.
pub fn rolling(cluster: &Cluster) -> Result<Vec<Sample>> {
    let five_at_once = UpdatePolicy {
        parallelism: 5,
        ..ONE_BY_ONE
    };
    let default_monitor = UpdatePolicy {
        monitor_ms: None,
        ..ONE_BY_ONE
    };
    let start_first = UpdatePolicy {
        order: "start-first",
        ..ONE_BY_ONE
    };

    let mut samples = vec![
        completion_sample(cluster, metrics::ROLLING_5, 5, ONE_BY_ONE)?,
        completion_sample(cluster, metrics::ROLLING_5_AT_ONCE, 5, five_at_once)?,
        completion_sample(cluster, metrics::ROLLING_5_DEFAULT, 5, default_monitor)?,
        completion_sample(cluster, metrics::ROLLING_10, 10, ONE_BY_ONE)?,
        completion_sample(cluster, metrics::ROLLING_10_BY_5, 10, five_at_once)?,
    ];

    let times = time_update(cluster, 5, start_first)?;
    samples.push((metrics::START_FIRST, seconds(times.replaced)));
    Ok(samples)
}

/// Times the rollback of five replicas, one at a time.
pub fn rollback(cluster: &Cluster) -> Result<Vec<Sample>> {
    let mut spec = service_spec(SERVICE, cluster.image(), 5);
    // Only the rollback is timed, so the update replaces all tasks at once.
    spec["UpdateConfig"] = policy_json(UpdatePolicy {
        parallelism: 5,
        ..ONE_BY_ONE
    });
    spec["RollbackConfig"] = policy_json(ONE_BY_ONE);

    cluster.create(&spec)?;
    cluster.edit_spec(SERVICE, change_env)?;
    cluster.wait_update_state(SERVICE, "completed")?;

    let started_at = Instant::now();
    let service = cluster.get(&format!("/services/{SERVICE}"))?;
    let path = format!(
        "/services/{SERVICE}/update?version={}&rollback=previous",
        service["Version"]["Index"]
    );
    cluster.post(&path, &service["Spec"])?;
    cluster.wait_update_state(SERVICE, "rollback_completed")?;
    let elapsed = started_at.elapsed();

    cluster.remove(SERVICE)?;
    Ok(vec![(metrics::ROLLBACK, seconds(elapsed))])
}

/// Times the CLI commands `service create` and `service update`, which by default wait for
/// convergence.
pub fn commands(cluster: &Cluster) -> Result<Vec<Sample>> {
    let image = image("exit");
    let create = [
        "service",
        "create",
        "--quiet",
        "--name",
        SERVICE,
        "--replicas",
        "5",
    ];
    let create_default = [&create[..], &[&image]].concat();
    let create_short_monitor = [&create[..], &["--update-monitor", "100ms", &image]].concat();

    let created = cluster.docker(&create_short_monitor)?;
    let updated = cluster.docker(&[
        "service",
        "update",
        "--quiet",
        "--env-add",
        "EDITION=1",
        SERVICE,
    ])?;
    cluster.remove(SERVICE)?;

    let by_default = cluster.docker(&create_default)?;
    cluster.remove(SERVICE)?;

    let with_own_cli = cluster.own_cli(&create_short_monitor)?;
    cluster.remove(SERVICE)?;

    Ok(vec![
        (metrics::CLI_CREATE_DEFAULT, seconds(by_default)),
        (metrics::CLI_CREATE, seconds(created)),
        (metrics::CLI_CREATE_OWN, seconds(with_own_cli)),
        (metrics::CLI_UPDATE, seconds(updated)),
    ])
}
