//! The check that the cluster can lose another node: all nodes are ready, all replicas run, and all
//! standbys are current.

use super::PendingNode;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::hosts::members::{STABLE_FOR, healthy_nodes};
use peer_api_types::{ModeKind, Service, ServiceState, StandbyState, VolumeList};
use peer_model::spec::SCHEDULE_LABEL;
use std::time::{Duration, Instant};

/// How long the cluster may take to become healthy after a boot, unless a standby is being copied.
const TIMEOUT: Duration = Duration::from_mins(15);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// After this time, the wait prints what is still wrong.
const EXPLAIN_AFTER: Duration = Duration::from_secs(10);

/// The reason why the cluster is not healthy.
enum Problem {
    Fault(String),
    /// The standby of this volume is receiving its first copy, whose time depends on its size.
    Copying(String),
    /// The standby of this volume has no node.
    NoStandby(String),
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Fault(text) => f.write_str(text),
            Self::Copying(volume) => write!(f, "the standby of {volume} is being copied"),
            Self::NoStandby(volume) => write!(f, "volume {volume} has no standby"),
        }
    }
}

/// Fails unless the cluster is healthy. Otherwise a fault that a reboot causes could go unnoticed.
pub async fn check_before(pending: &[PendingNode], client: &Client) -> Result<(), CliError> {
    // The node that an earlier run has left drained may be the only one for a standby.
    let has_drained_node = pending
        .iter()
        .any(|node| node.marker.availability.is_some());

    match find_problem(client).await? {
        None => Ok(()),
        Some(Problem::NoStandby(_)) if has_drained_node => Ok(()),
        Some(problem) => Err(CliError::new(format!("cannot reboot: {problem}")).hint(
            "see the cause with `peer status`; to go on without a service, run: peer service scale SERVICE=0",
        )),
    }
}

/// Waits until the cluster has stayed healthy for a while, after the boot of the node `name`.
pub async fn wait(name: &str, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let started = Instant::now();
    let mut deadline = started + TIMEOUT;
    let mut healthy_since = started;

    while healthy_since.elapsed() < STABLE_FOR {
        tokio::time::sleep(POLL_INTERVAL).await;
        let problem = match find_problem(client).await {
            Ok(None) => continue,
            Ok(Some(problem)) => problem,
            Err(error) => Problem::Fault(error.message().to_owned()),
        };

        healthy_since = Instant::now();
        if matches!(problem, Problem::Copying(_)) {
            deadline = healthy_since + TIMEOUT;
        }
        if healthy_since >= deadline {
            let message =
                format!("the cluster is not healthy after the reboot of {name}: {problem}");
            return Err(CliError::new(message).hint("see the cause with: peer status"));
        }
        if started.elapsed() >= EXPLAIN_AFTER {
            console.note_once(&format!("{name}: still waiting: {problem}"));
        }
    }
    Ok(())
}

/// Waits until all nodes are ready, including that of an agent which has just started.
pub async fn wait_for_nodes(client: &Client) -> Result<(), CliError> {
    let started = Instant::now();
    loop {
        match healthy_nodes(client).await {
            Err(_) if started.elapsed() < TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result.map(drop),
        }
    }
}

async fn find_problem(client: &Client) -> Result<Option<Problem>, CliError> {
    healthy_nodes(client).await?;

    for service in client.get::<Vec<Service>>("/services?status=true").await? {
        if let Some(state) = unhealthy_state(&service) {
            let state = state.as_str().replace('_', " ");
            return Ok(Some(Problem::Fault(format!(
                "the state of service {} is {state}",
                service.name()
            ))));
        }
    }

    let VolumeList { volumes, .. } = client.get("/peer/volumes").await?;
    for volume in volumes {
        // Without a mode, no service uses the standby.
        let Some(standby) = volume.standby.filter(|standby| !standby.mode.is_empty()) else {
            continue;
        };

        return Ok(Some(match standby.state {
            StandbyState::Current => continue,
            StandbyState::Copying if standby.error.is_empty() => Problem::Copying(volume.name),
            StandbyState::Missing => Problem::NoStandby(volume.name),
            state => Problem::Fault(format!("the standby of {} is {state}", volume.name)),
        }));
    }
    Ok(None)
}

fn unhealthy_state(service: &Service) -> Option<&ServiceState> {
    // The result of a job does not depend on the number of nodes.
    let mode = service.spec.mode_kind();
    let is_job = matches!(mode, Some(ModeKind::ReplicatedJob | ModeKind::GlobalJob));
    if is_job || service.spec.label(SCHEDULE_LABEL).is_some() {
        return None;
    }

    let state = service.peer_state.as_ref()?;
    let is_healthy = matches!(
        state,
        ServiceState::Healthy | ServiceState::Stopped | ServiceState::Completed
    );
    (!is_healthy).then_some(state)
}
