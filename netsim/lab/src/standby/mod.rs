//! A service with a standby volume, for the tests and the benchmark of failovers.
//!
//! The service [`SERVICE`] runs a [`Program`] on the volume [`VOLUME`]. A [`Client`] writes numbered
//! rows to it, and its [`History`] shows which of them a failover has lost.

mod client;
mod history;
mod program;

pub use client::Client;
pub use history::{Commit, History, Interruption, Session};
pub use program::Program;

use crate::{Lab, wait_patiently};
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::time::Duration;

/// The name of the service.
pub const SERVICE: &str = "db";
/// The name of the service's first volume.
pub const VOLUME: &str = "data";

/// How long a wait may take. A debug build copies slowly.
pub const TIMEOUT: Duration = Duration::from_secs(240);

/// The output of `peer volume inspect`.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Volume {
    /// The hostname of the primary's node.
    pub hostname: String,
    /// `None` for a plain volume.
    pub standby: Option<Standby>,
}

/// The standby of a [`Volume`].
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Standby {
    /// Such as `current` or `full`.
    pub state: String,
    /// The hostname of the standby's node, or an empty string.
    pub hostname: String,
    #[serde(rename = "Lag")]
    lag_ns: Option<u64>,
    /// 1 after the conversion. Each failover increases it.
    pub epoch: u64,
}

impl Standby {
    /// Returns the age of the latest complete copy.
    pub fn lag(&self) -> Option<Duration> {
        self.lag_ns.map(Duration::from_nanos)
    }
}

impl Volume {
    /// Parses the output of `peer volume inspect` for one volume.
    pub fn parse(json: &str) -> Result<Self> {
        let mut volumes: Vec<Self> = serde_json::from_str(json)?;
        volumes.pop().context("the list of volumes is empty")
    }

    /// Returns [`VOLUME`] as seen by `node`.
    pub fn inspect(lab: &Lab, node: usize) -> Result<Self> {
        Self::parse(&lab.peer_ok(node, &["volume", "inspect", VOLUME])?)
    }
}

/// The nodes of a volume whose standby is current.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pair {
    /// The node that runs the task.
    pub primary: usize,
    /// The node that receives the snapshots.
    pub standby: usize,
    /// See [`Standby::epoch`].
    pub epoch: u64,
}

impl Pair {
    /// Waits until `node` reports a standby that has all writes from before this call.
    pub fn wait(lab: &Lab, node: usize) -> Result<Self> {
        let started_at = std::time::Instant::now();
        let mut pair = None;

        wait_patiently("the standby has caught up", TIMEOUT, || {
            let max_lag = started_at.elapsed();
            let volume = Volume::inspect(lab, node).ok();
            pair = volume.and_then(|volume| Self::with_lag_below(&volume, max_lag));
            pair.is_some()
        })?;
        pair.context("the volume has no standby")
    }

    fn with_lag_below(volume: &Volume, max_lag: Duration) -> Option<Self> {
        let standby = volume.standby.as_ref()?;
        if standby.state != "current" || standby.lag()? >= max_lag {
            return None;
        }

        Some(Self {
            primary: node_number(&volume.hostname)?,
            standby: node_number(&standby.hostname)?,
            epoch: standby.epoch,
        })
    }
}

fn node_number(hostname: &str) -> Option<usize> {
    hostname.strip_prefix("node")?.parse().ok()
}

/// Deletes the data that a former primary has kept, with the commands of an operator.
pub fn delete_kept_copy(lab: &Lab, node: usize) -> Result<()> {
    let script = "docker container prune -f
        docker volume ls -q -f name=peer-standby | xargs docker volume rm";
    let output = lab.exec(node, &["sh", "-ec", script].map(str::to_owned))?;

    ensure!(output.status.success(), "{script}: {output:?}");
    Ok(())
}
