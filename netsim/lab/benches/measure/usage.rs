//! The CPU time of the machine, and the peak memory of an agent.

use anyhow::{Context, Result};
use netsim_lab::Lab;
use std::fs;

/// Stopwatch for the CPU time of the whole machine.
pub struct CpuStopwatch {
    /// The machine's busy time at the start, in hundredths of a second.
    ticks: u64,
}

impl CpuStopwatch {
    pub fn start() -> Result<Self> {
        let stat = fs::read_to_string("/proc/stat")?;
        let line = stat.lines().next().context("/proc/stat is empty")?;
        let ticks: Vec<u64> = line
            .split_whitespace()
            .skip(1)
            .filter_map(|field| field.parse().ok())
            .collect();

        // Count all states except idle and iowait.
        let busy = ticks.iter().take(8).sum::<u64>() - ticks.iter().skip(3).take(2).sum::<u64>();
        Ok(Self { ticks: busy })
    }

    /// Returns the CPU seconds used since the stopwatch started.
    pub fn cpu_seconds(&self) -> Result<f64> {
        Ok((Self::start()?.ticks - self.ticks) as f64 / 100.0)
    }
}

/// Returns the most memory that the agent of `node` has had resident, in MiB.
pub fn peak_rss_mib(lab: &Lab, node: usize) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{}/status", lab.agent_pid(node)?))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));

    let kib = peak.context("no VmHWM")?.trim().trim_end_matches(" kB");
    Ok(kib.parse::<u64>()? / 1_024)
}
