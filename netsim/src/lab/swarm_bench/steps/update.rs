//! Benchmark steps for rolling updates, rollbacks and CLI commands.
//!
//! The image exits immediately on SIGTERM, so stop time does not affect the results.

use super::seconds;
use crate::lab::swarm_bench::cluster::{Cluster, service};
use crate::lab::swarm_bench::metrics::{self, Figure, Row};
use crate::lab::image;
use anyhow::Result;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const SERVICE: &str = "rolled";

#[derive(Clone, Copy)]
struct Policy {
    parallelism: usize,
    order: &'static str,
    /// `None` uses the orchestrator's default.
    monitor_ms: Option<u64>,
}

const ONE_BY_ONE: Policy = Policy { parallelism: 1, order: "stop-first", monitor_ms: Some(100) };

fn policy(of: Policy) -> Value {
    let mut policy = json!({"Parallelism": of.parallelism, "Order": of.order, "FailureAction": "pause"});
    // If omitted, both orchestrators use five seconds. Swarm treats 0 as the default, while peer
    // treats it as no monitoring.
    if let Some(ms) = of.monitor_ms {
        policy["Monitor"] = json!(ms * 1_000_000);
    }
    policy
}

/// Changes an environment variable, which forces the replacement of every task.
pub fn another_edition(spec: &mut Value) {
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["EDITION=1"]);
}

/// Runs a rolling update. Returns the time until all tasks are replaced and the time until the
/// update is reported as completed.
fn roll(cluster: &Cluster, replicas: usize, of: Policy) -> Result<(Duration, Duration)> {
    let mut spec = service(SERVICE, cluster.image(), replicas);
    spec["UpdateConfig"] = policy(of);
    cluster.create(&spec)?;
    let began = Instant::now();
    cluster.change(SERVICE, another_edition)?;
    cluster.until("all tasks are replaced", super::PATIENCE, |c| {
        Ok(c.running_new(SERVICE)?.len() == replicas && c.running(SERVICE)?.len() == replicas)
    })?;
    let replaced = began.elapsed();
    cluster.until_update(SERVICE, "completed")?;
    let completed = began.elapsed();
    cluster.remove(SERVICE)?;
    Ok((replaced, completed))
}

fn completed(cluster: &Cluster, row: Row, replicas: usize, of: Policy) -> Result<Figure> {
    Ok((row, seconds(roll(cluster, replicas, of)?.1)))
}

/// Times rolling updates with several sizes and update policies.
pub fn rolling(cluster: &Cluster) -> Result<Vec<Figure>> {
    let start_first = Policy { order: "start-first", ..ONE_BY_ONE };
    Ok(vec![
        completed(cluster, metrics::ROLLING_5, 5, ONE_BY_ONE)?,
        completed(cluster, metrics::ROLLING_5_AT_ONCE, 5, Policy { parallelism: 5, ..ONE_BY_ONE })?,
        completed(cluster, metrics::ROLLING_5_DEFAULT, 5, Policy { monitor_ms: None, ..ONE_BY_ONE })?,
        completed(cluster, metrics::ROLLING_10, 10, ONE_BY_ONE)?,
        completed(cluster, metrics::ROLLING_10_BY_5, 10, Policy { parallelism: 5, ..ONE_BY_ONE })?,
        (metrics::START_FIRST, seconds(roll(cluster, 5, start_first)?.0)),
    ])
}

/// Times the rollback of five replicas, one at a time.
pub fn rollback(cluster: &Cluster) -> Result<Vec<Figure>> {
    let mut spec = service(SERVICE, cluster.image(), 5);
    // Only the rollback is timed, so the update replaces all tasks at once.
    spec["UpdateConfig"] = policy(Policy { parallelism: 5, ..ONE_BY_ONE });
    spec["RollbackConfig"] = policy(ONE_BY_ONE);
    cluster.create(&spec)?;
    cluster.change(SERVICE, another_edition)?;
    cluster.until_update(SERVICE, "completed")?;
    let began = Instant::now();
    let service = cluster.get(&format!("/services/{SERVICE}"))?;
    let path = format!("/services/{SERVICE}/update?version={}&rollback=previous", service["Version"]["Index"]);
    cluster.post(&path, &service["Spec"])?;
    cluster.until_update(SERVICE, "rollback_completed")?;
    let took = began.elapsed();
    cluster.remove(SERVICE)?;
    Ok(vec![(metrics::ROLLBACK, seconds(took))])
}

/// Times the CLI commands `service create` and `service update`, which by default wait for
/// convergence.
pub fn commands(cluster: &Cluster) -> Result<Vec<Figure>> {
    let tagged = image("exit");
    let create = |more: &[&'static str]| {
        let mut args = vec!["service", "create", "--quiet", "--name", SERVICE, "--replicas", "5"];
        args.extend(more);
        args
    };
    let image = [tagged.as_str()];
    let made = cluster.docker(&[&create(&["--update-monitor", "100ms"])[..], &image].concat())?;
    let updated = cluster.docker(&["service", "update", "--quiet", "--env-add", "EDITION=1", SERVICE])?;
    cluster.remove(SERVICE)?;
    let by_default = cluster.docker(&[&create(&[])[..], &image].concat())?;
    cluster.remove(SERVICE)?;
    let own = cluster.own_cli(&[&create(&["--update-monitor", "100ms"])[..], &image].concat())?;
    cluster.remove(SERVICE)?;
    Ok(vec![
        (metrics::CLI_CREATE_DEFAULT, seconds(by_default)),
        (metrics::CLI_CREATE, seconds(made)),
        (metrics::CLI_CREATE_OWN, seconds(own)),
        (metrics::CLI_UPDATE, seconds(updated)),
    ])
}
