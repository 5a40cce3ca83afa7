//! Unplanned faults under load: `lab mesh-faults`.
//!
//! It measures how many requests fail, and for how long after the fault new requests still fail.

use super::scenarios::{Loads, SERVICE, StoryConfig, create, is_userspace, until_ready, until_replicas};
use super::{Mode, Report, header};
use crate::lab::Lab;
use crate::lab::http::{ask, json};
use anyhow::{Context, Result};
use std::time::{Duration, Instant};

/// How long the load runs before the fault.
const BEFORE: Duration = Duration::from_secs(1);
/// How long the load runs after the fault. Detecting an unreachable node takes about 3 s.
const AFTER: Duration = Duration::from_secs(12);
/// The node that receives the fault.
const NODE: usize = 2;

/// A fault to inject under load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Fault {
    /// Kill a replica with SIGKILL
    Replica,
    /// Take a node's link down; requests go to the other nodes
    Node,
    /// Kill an agent with SIGKILL; HTTP-aware and userspace ports are tested only on the other
    /// nodes
    Agent,
}

impl Fault {
    /// All faults, in the default order.
    pub const ALL: [Self; 3] = [Self::Replica, Self::Node, Self::Agent];

    /// Returns the time after the fault from which new requests must succeed. HTTP-aware ports also
    /// save earlier requests by retrying them. If the agent proxies a node's connections, they fail
    /// when the agent dies.
    fn aim(self, by_kernel: bool) -> Duration {
        match self {
            Self::Replica => Duration::from_millis(500),
            Self::Agent if by_kernel => Duration::ZERO,
            Self::Node | Self::Agent => Duration::from_secs(3),
        }
    }
}

/// Result of one fault for one port and mode.
pub struct Row {
    /// The injected fault.
    pub fault: Fault,
    /// The port's protocol: `tcp` or `http`.
    pub port: &'static str,
    /// How the clients used connections.
    pub mode: Mode,
    /// Request counts and latencies.
    pub report: Report,
    /// True if the mesh used the kernel data plane.
    pub by_kernel: bool,
    /// Time from the fault to the start of the last failed request, if any request failed.
    pub in_vain: Option<Duration>,
}

impl Row {
    /// Returns true if requests stopped failing within the fault's recovery goal.
    pub fn is_reached(&self) -> bool {
        self.in_vain.is_none_or(|last| last < self.fault.aim(self.by_kernel))
    }
}

/// Injects the faults one at a time and reverts each. The lab must have agents.
pub fn run(lab: &Lab, faults: &[Fault], config: &StoryConfig) -> Result<Vec<Row>> {
    create(lab, config)?;
    println!("{:<9}{:<6}{:<11}{}{:>15}  goal", "fault", "port", "mode", header(), "last failure");
    let mut rows = Vec::new();
    for fault in faults {
        for row in suffer(lab, *fault, config).with_context(|| format!("fault {fault:?}"))? {
            let in_vain = row.in_vain.map_or("-".to_owned(), |last| format!("{} ms", last.as_millis()));
            let aim = format!(
                "<= {} ms {}",
                fault.aim(row.by_kernel).as_millis(),
                if row.is_reached() { "reached" } else { "MISSED" }
            );
            let (name, mode) = (format!("{fault:?}"), format!("{:?}", row.mode));
            println!("{name:<9}{:<6}{mode:<11}{}{in_vain:>15}  {aim}", row.port, row.report);
            row.report.told.iter().take(3).for_each(|line| println!("    {line}"));
            rows.push(row);
        }
    }
    lab.peer_ok(1, &["service", "rm", SERVICE])?;
    Ok(rows)
}

fn suffer(lab: &Lab, fault: Fault, config: &StoryConfig) -> Result<Vec<Row>> {
    let all: Vec<usize> = (1..=lab.config.nodes).collect();
    let others: Vec<usize> = all.iter().copied().filter(|node| *node != NODE).collect();
    let by_kernel = !is_userspace(lab)?;
    let asked = |protocol: &str| match fault {
        Fault::Replica => &all[..],
        Fault::Agent if by_kernel && protocol == "tcp" => &all[..],
        Fault::Agent | Fault::Node => &others[..],
    };
    let began = Instant::now();
    let loads = Loads::start(asked, config)?;
    std::thread::sleep(BEFORE);
    let broke = began.elapsed();
    let broken = strike(lab, fault);
    std::thread::sleep(AFTER);
    let reports = loads.end();
    broken.and_then(|()| mend(lab, fault))?;
    let row = |(port, mode, report): (&'static str, Mode, Report)| {
        let in_vain = report.last_in_vain.map(|last| last.saturating_sub(broke));
        Row { fault, port, mode, report, by_kernel, in_vain }
    };
    Ok(reports.into_iter().map(row).collect())
}

fn strike(lab: &Lab, fault: Fault) -> Result<()> {
    match fault {
        Fault::Replica => {
            let socket = lab.engine_socket(NODE);
            let listed = json(&socket, "GET", "/containers/json", None)?;
            let id = listed[0]["Id"].as_str().with_context(|| format!("node {NODE} runs no replica"))?;
            ask(&socket, "POST", &format!("/containers/{id}/kill?signal=KILL"), None).map(drop)
        }
        Fault::Node => lab.set_link(NODE, false),
        Fault::Agent => lab.kill_agent(NODE),
    }
}

/// Reverts the fault and redistributes the replicas, so that the target node has one for the next
/// fault.
fn mend(lab: &Lab, fault: Fault) -> Result<()> {
    match fault {
        Fault::Replica => {}
        Fault::Node => lab.set_link(NODE, true)?,
        Fault::Agent => lab.start_agent(NODE, None)?,
    }
    until_ready(lab, 1)?;
    lab.peer_ok(1, &["service", "update", "--force", SERVICE])?;
    until_replicas(lab, 1, 5)
}
