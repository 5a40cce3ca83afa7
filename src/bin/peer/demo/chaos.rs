//! `peer demo --chaos`: kills and freezes random nodes to show how the cluster recovers.
//!
//! Fewer than half of the nodes are unavailable at any time, and each one returns automatically.
//! The first node is never affected, because it serves the dashboard.

use super::node::{Node, signal};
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
    frozen: Option<FrozenNode>,
}

/// A node whose process is stopped.
#[derive(Clone, Copy)]
struct FrozenNode {
    index: usize,
    pid: u32,
    resume_at: Instant,
}

impl Chaos {
    /// Prints a notice and schedules the first fault. Faults are one to three times `pace` apart,
    /// and at least 500 ms.
    pub fn new(nodes: usize, pace: Duration) -> anyhow::Result<Self> {
        outln!(
            "\nNodes are now killed and frozen at random, always fewer than half at once. node1 \
             serves the dashboard and is not affected."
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
        match self.frozen {
            Some(frozen) => frozen.resume_at.min(self.next_fault_at),
            None => self.next_fault_at,
        }
    }

    /// Resumes the frozen node and injects the next fault, if they are due. `killed` lists the
    /// nodes that are waiting for a restart.
    pub fn tick(&mut self, nodes: &[Node], killed: &[usize]) -> anyhow::Result<()> {
        let now = Instant::now();

        if let Some(frozen) = self.frozen
            && frozen.resume_at <= now
        {
            self.frozen = None;
            resume(&nodes[frozen.index], frozen.pid)?;
        }

        if self.next_fault_at <= now {
            self.inject_fault(nodes, killed, now)?;
        }
        Ok(())
    }

    /// Schedules the next fault. Kills or freezes one node, unless too many are unavailable.
    fn inject_fault(
        &mut self,
        nodes: &[Node],
        killed: &[usize],
        now: Instant,
    ) -> anyhow::Result<()> {
        // Different bits of one random number select the delay, the node and the kind of fault.
        let random_bits = random::number()?;
        let extra_delay = self
            .min_interval
            .mul_f64((random_bits % 1_000) as f64 / 500.0);
        self.next_fault_at = now + self.min_interval + extra_delay;

        let candidates = self.candidates(nodes, killed);
        if candidates.is_empty() {
            return Ok(());
        }
        let (index, pid) = candidates[(random_bits >> 16) as usize % candidates.len()];
        let name = &nodes[index].name;

        let should_freeze = self.frozen.is_none() && (random_bits >> 60) & 1 == 1;
        let fault = if should_freeze {
            outln!("\nchaos: {name} is frozen for {FREEZE_DURATION:?} (kill -STOP {pid}).")?;
            self.frozen = Some(FrozenNode {
                index,
                pid,
                resume_at: now + FREEZE_DURATION,
            });
            Signal::STOP
        } else {
            outln!("\nchaos: {name} is killed (kill -9 {pid}).")?;
            Signal::KILL
        };

        // This fails if the process has just exited. The supervisor loop reports that.
        let _ = signal(pid, fault);
        Ok(())
    }

    /// Returns the index and the process id of each node that the next fault may affect.
    fn candidates(&self, nodes: &[Node], killed: &[usize]) -> Vec<(usize, u32)> {
        let mut unavailable = killed.to_vec();
        if let Some(frozen) = self.frozen {
            unavailable.push(frozen.index);
        }
        if unavailable.len() >= self.max_unavailable {
            return Vec::new();
        }

        nodes
            .iter()
            .enumerate()
            .skip(1)
            .filter(|(index, _)| !unavailable.contains(index))
            .filter_map(|(index, node)| Some((index, node.pid()?)))
            .collect()
    }
}

/// Continues the frozen process `pid` of `node`.
fn resume(node: &Node, pid: u32) -> anyhow::Result<()> {
    // The user may have killed the process in the meantime.
    if node.pid() != Some(pid) {
        return Ok(());
    }

    if signal(pid, Signal::CONT).is_ok() {
        outln!("\nchaos: {} resumes.", node.name)?;
    }
    Ok(())
}
