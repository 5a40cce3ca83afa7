//! Unplanned faults under load: `lab mesh-faults`.
//!
//! The command measures how many requests fail, and for how long after the fault new requests still
//! fail.

use super::scenarios::{
    Loads, PortReport, SERVICE, ScenarioConfig, create_service, is_userspace, wait_ready,
    wait_replicas,
};
use super::{LoadReport, Mode, header};
use crate::Lab;
use crate::http::{request, request_json};
use anyhow::{Context, Result};
use std::time::{Duration, Instant};

/// How long the load runs before the fault.
const LOAD_BEFORE_FAULT: Duration = Duration::from_secs(1);
/// How long the load runs after the fault. Detecting an unreachable node takes about 3 s.
const LOAD_AFTER_FAULT: Duration = Duration::from_secs(12);
/// The node that receives the fault.
const TARGET_NODE: usize = 2;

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
    /// retry earlier requests, so that those requests succeed too. Connections that the agent
    /// proxies fail when the agent dies.
    fn recovery_goal(self, kernel_mesh: bool) -> Duration {
        match self {
            Self::Replica => Duration::from_millis(500),
            Self::Agent if kernel_mesh => Duration::ZERO,
            Self::Node | Self::Agent => Duration::from_secs(3),
        }
    }
}

/// Result of one fault for one port and mode.
pub struct FaultResult {
    /// The injected fault.
    pub fault: Fault,
    /// The port's protocol: `tcp` or `http`.
    pub port: &'static str,
    /// How the clients used connections.
    pub mode: Mode,
    /// Request counts and latencies.
    pub report: LoadReport,
    /// True if the mesh used the kernel data plane.
    pub kernel_mesh: bool,
    /// Time from the fault to the start of the last failed request, if any request failed.
    pub last_failure: Option<Duration>,
}

impl FaultResult {
    /// Returns true if requests stopped failing within the fault's recovery goal.
    pub fn meets_goal(&self) -> bool {
        self.last_failure
            .is_none_or(|last| last < self.fault.recovery_goal(self.kernel_mesh))
    }

    /// Prints the result's row of the table, and the first failures below it.
    fn print(&self) {
        let name = format!("{:?}", self.fault);
        let mode = format!("{:?}", self.mode);
        let last_failure = match self.last_failure {
            Some(last) => format!("{} ms", last.as_millis()),
            None => "-".to_owned(),
        };

        let goal_ms = self.fault.recovery_goal(self.kernel_mesh).as_millis();
        let verdict = if self.meets_goal() {
            "reached"
        } else {
            "MISSED"
        };
        println!(
            "{name:<9}{:<6}{mode:<11}{}{last_failure:>15}  <= {goal_ms} ms {verdict}",
            self.port, self.report
        );

        for line in self.report.failure_messages.iter().take(3) {
            println!("    {line}");
        }
    }
}

/// Injects the faults one at a time and reverts each. The lab must have agents.
pub fn run(lab: &Lab, faults: &[Fault], config: &ScenarioConfig) -> Result<Vec<FaultResult>> {
    create_service(lab, config)?;
    println!(
        "{:<9}{:<6}{:<11}{}{:>15}  goal",
        "fault",
        "port",
        "mode",
        header(),
        "last failure"
    );

    let mut results = Vec::new();
    for fault in faults {
        let batch = run_fault(lab, *fault, config).with_context(|| format!("fault {fault:?}"))?;
        for result in &batch {
            result.print();
        }
        results.extend(batch);
    }

    lab.peer_ok(1, &["service", "rm", SERVICE])?;
    Ok(results)
}

fn run_fault(lab: &Lab, fault: Fault, config: &ScenarioConfig) -> Result<Vec<FaultResult>> {
    let all: Vec<usize> = (1..=lab.config.nodes).collect();
    let others: Vec<usize> = all
        .iter()
        .copied()
        .filter(|node| *node != TARGET_NODE)
        .collect();
    let kernel_mesh = !is_userspace(lab)?;

    // Send requests to the target node only on the ports that stay open during the fault.
    let targets_for = |protocol: &str| match fault {
        Fault::Replica => &all[..],
        Fault::Agent if kernel_mesh && protocol == "tcp" => &all[..],
        Fault::Agent | Fault::Node => &others[..],
    };

    let started_at = Instant::now();
    let loads = Loads::start(targets_for, config)?;
    std::thread::sleep(LOAD_BEFORE_FAULT);
    let fault_at = started_at.elapsed();
    let injected = inject(lab, fault);
    std::thread::sleep(LOAD_AFTER_FAULT);
    let reports = loads.stop();

    injected?;
    revert(lab, fault)?;

    let mut results = Vec::new();
    for PortReport { port, mode, report } in reports {
        let last_failure = report
            .last_failure_start
            .map(|last| last.saturating_sub(fault_at));
        results.push(FaultResult {
            fault,
            port,
            mode,
            report,
            kernel_mesh,
            last_failure,
        });
    }
    Ok(results)
}

fn inject(lab: &Lab, fault: Fault) -> Result<()> {
    match fault {
        Fault::Replica => kill_replica(lab),
        Fault::Node => lab.set_link(TARGET_NODE, false),
        Fault::Agent => lab.kill_agent(TARGET_NODE),
    }
}

fn kill_replica(lab: &Lab) -> Result<()> {
    let socket = lab.engine_socket(TARGET_NODE);
    let listed = request_json(&socket, "GET", "/containers/json", None)?;
    let id = listed[0]["Id"]
        .as_str()
        .with_context(|| format!("node {TARGET_NODE} runs no replica"))?;

    let path = format!("/containers/{id}/kill?signal=KILL");
    request(&socket, "POST", &path, None)?;
    Ok(())
}

/// Reverts the fault and redistributes the replicas, so that the target node has a replica for the
/// next fault.
fn revert(lab: &Lab, fault: Fault) -> Result<()> {
    match fault {
        Fault::Replica => {}
        Fault::Node => lab.set_link(TARGET_NODE, true)?,
        Fault::Agent => lab.start_agent(TARGET_NODE, None)?,
    }

    wait_ready(lab, 1)?;
    lab.peer_ok(1, &["service", "update", "--force", SERVICE])?;
    wait_replicas(lab, 1, 5)
}
