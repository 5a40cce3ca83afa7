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
const FROZEN: Duration = Duration::from_secs(6);

/// Schedule of random faults.
pub struct Chaos {
    /// Maximum number of nodes that may be unavailable at the same time.
    most: usize,
    gap: Duration,
    strike_at: Instant,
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
        let gap = pace.max(Duration::from_millis(500));
        Ok(Self { most: nodes.saturating_sub(1) / 2, gap, strike_at: Instant::now() + gap, frozen: None })
    }

    /// Returns the time at which [`Self::tick`] must be called next.
    pub fn next(&self) -> Instant {
        self.frozen.map_or(self.strike_at, |(_, _, thaws)| thaws.min(self.strike_at))
    }

    /// Resumes the frozen node and injects the next fault, if they are due. `killed` lists the
    /// nodes that are waiting for a restart.
    pub fn strike(&mut self, nodes: &[Node], away: &[usize]) -> anyhow::Result<()> {
        let now = Instant::now();
        if let Some((index, pid, thaws)) = self.frozen
            && thaws <= now
        {
            self.frozen = None;
            // The user may have killed the process in the meantime.
            let same = nodes.get(index).and_then(Node::pid) == Some(pid);
            if same && signal(pid, Signal::CONT).is_ok() {
                outln!("\nchaos: {} resumes.", name(nodes, index))?;
            }
        }
        if self.strike_at > now {
            return Ok(());
        }
        let drawn = random::number()?;
        self.strike_at = now + self.gap + self.gap.mul_f64((drawn % 1_000) as f64 / 500.0);
        let frozen = self.frozen.map(|(index, _, _)| index);
        let mut out: Vec<usize> = away.to_vec();
        out.extend(frozen);
        if out.len() >= self.most {
            return Ok(());
        }
        let upright: Vec<(usize, u32)> = nodes
            .iter()
            .enumerate()
            .skip(1)
            .filter(|(index, _)| !out.contains(index))
            .filter_map(|(index, node)| Some((index, node.pid()?)))
            .collect();
        let Some((index, pid)) = upright.get((drawn >> 16) as usize % upright.len().max(1)).copied() else {
            return Ok(());
        };
        if frozen.is_none() && (drawn >> 60) & 1 == 1 {
            outln!("\nchaos: {} is frozen for {FROZEN:?} (kill -STOP {pid}).", name(nodes, index))?;
            self.frozen = Some((index, pid, now + FROZEN));
            // This fails if the process has just exited. The supervisor loop reports that.
            let _ = signal(pid, Signal::STOP);
        } else {
            outln!("\nchaos: {} is killed (kill -9 {pid}).", name(nodes, index))?;
            let _ = kill(pid);
        }
        Ok(())
    }
}

fn name(nodes: &[Node], index: usize) -> &str {
    nodes.get(index).map_or("", |node| &node.name)
}
