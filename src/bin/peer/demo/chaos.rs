//! `peer demo --chaos`: kills and freezes random nodes to show how the cluster recovers.
//!
//! Fewer than half of the nodes are unavailable at any time, and each one returns automatically.
//! The first node is never affected, because it serves the dashboard.

use super::node::Node;
use super::tour::{kill, signal};
use peer_identity::random;
use rustix::process::Signal;
use std::time::Duration;
use tokio::time::Instant;

/// How long a node stays frozen. The others mark it down after about 2 s, and it rejoins when it
/// resumes.
const FREEZE_DURATION: Duration = Duration::from_secs(6);

/// Schedule of random faults.
pub struct Chaos {
    /// Maximum number of nodes that may be unavailable at the same time.
    max_unavailable: usize,
    min_interval: Duration,
    next_fault_at: Instant,
    /// The frozen node's index, its process id, and the time at which it resumes.
    frozen: Option<(usize, u32, Instant)>,
}

impl Chaos {
    /// Prints a notice and schedules the first fault. Faults are one to three times `pace` apart,
    /// and at least 500 ms.
    pub fn new(nodes: usize, pace: Duration) -> anyhow::Result<Self> {
        outln!(
            "\nNodes are now killed and frozen at random, always fewer than half at once. node1 serves the dashboard and is not affected."
        )?;
        let min_interval = pace.max(Duration::from_millis(500));
        Ok(Self {
            max_unavailable: nodes.saturating_sub(1) / 2,
            min_interval,
            next_fault_at: Instant::now() + min_interval,
            frozen: None,
        })
    }

    /// Returns the time at which [`Self::tick`] must be called next.
    pub fn next_deadline(&self) -> Instant {
        self.frozen.map_or(self.next_fault_at, |(_, _, resume_at)| {
            resume_at.min(self.next_fault_at)
        })
    }

    /// Resumes the frozen node and injects the next fault, if they are due. `killed` lists the
    /// nodes that are waiting for a restart.
    pub fn tick(&mut self, nodes: &[Node], killed: &[usize]) -> anyhow::Result<()> {
        let now = Instant::now();
        if let Some((index, pid, resume_at)) = self.frozen
            && resume_at <= now
        {
            self.frozen = None;
            // The user may have killed the process in the meantime.
            let same_process = nodes.get(index).and_then(Node::pid) == Some(pid);
            if same_process && signal(pid, Signal::CONT).is_ok() {
                outln!("\nchaos: {} resumes.", node_name(nodes, index))?;
            }
        }
        if self.next_fault_at > now {
            return Ok(());
        }
        let random_bits = random::number()?;
        self.next_fault_at = now
            + self.min_interval
            + self
                .min_interval
                .mul_f64((random_bits % 1_000) as f64 / 500.0);
        let frozen = self.frozen.map(|(index, _, _)| index);
        let mut unavailable: Vec<usize> = killed.to_vec();
        unavailable.extend(frozen);
        if unavailable.len() >= self.max_unavailable {
            return Ok(());
        }
        let candidates: Vec<(usize, u32)> = nodes
            .iter()
            .enumerate()
            .skip(1)
            .filter(|(index, _)| !unavailable.contains(index))
            .filter_map(|(index, node)| Some((index, node.pid()?)))
            .collect();
        let Some((index, pid)) = candidates
            .get((random_bits >> 16) as usize % candidates.len().max(1))
            .copied()
        else {
            return Ok(());
        };
        if frozen.is_none() && (random_bits >> 60) & 1 == 1 {
            outln!(
                "\nchaos: {} is frozen for {FREEZE_DURATION:?} (kill -STOP {pid}).",
                node_name(nodes, index)
            )?;
            self.frozen = Some((index, pid, now + FREEZE_DURATION));
            // This fails if the process has just exited. The supervisor loop reports that.
            let _ = signal(pid, Signal::STOP);
        } else {
            outln!(
                "\nchaos: {} is killed (kill -9 {pid}).",
                node_name(nodes, index)
            )?;
            let _ = kill(pid);
        }
        Ok(())
    }
}

fn node_name(nodes: &[Node], index: usize) -> &str {
    nodes.get(index).map_or("", |node| &node.name)
}
