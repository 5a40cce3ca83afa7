//! Fault plans for chaos runs. A plan is generated from the seed before its fault phase starts.

use netsim::rng::Rng;
use std::fmt;
use std::time::Duration;

/// The node that a fault affects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A node by number, starting at 1.
    Node(usize),
    /// The node that is the leader when the fault starts.
    Leader,
}

/// A fault that is injected and later reverted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// Sends SIGKILL to the agent and restarts it later.
    KillAgent(Target),
    /// Sends SIGTERM to the agent and restarts it later.
    StopAgent(Target),
    /// Sends SIGSTOP to the agent and SIGCONT later.
    PauseAgent(Target),
    /// Takes the node's link down.
    LinkDown(Target),
    /// Silently drops the packets from one node to another.
    DropPackets {
        /// The sending node.
        from: usize,
        /// The receiving node.
        to: usize,
        /// True if packets in the opposite direction are dropped too.
        bidirectional: bool,
    },
    /// Drops all packets between two groups of nodes.
    Partition(Vec<usize>, Vec<usize>),
    /// Cuts the node's power.
    PowerOff(Target),
    /// Kills the engine and all of its containers.
    KillEngine(Target),
    /// Kills the first task container that the node's engine lists.
    KillContainer(Target),
}

/// A fault and its schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedFault {
    /// Start time, relative to the start of the fault phase.
    pub start: Duration,
    /// Time until the fault is reverted.
    pub duration: Duration,
    /// The fault to inject.
    pub fault: Fault,
}

/// Generates a plan, sorted by start time. Every fault ends within `phase`.
pub fn generate(rng: &mut Rng, nodes: usize, phase: Duration) -> Vec<PlannedFault> {
    let phase_ms = phase.as_millis() as u64;
    let mut plan = Vec::new();
    let mut start = rng.between(0, 1_000);

    while start < phase_ms {
        let fault = random_fault(rng, nodes);

        let instantaneous = matches!(fault, Fault::KillContainer(_));
        let random_ms = if rng.permille(600) {
            rng.between(200, 4_000)
        } else {
            rng.between(4_000, 20_000)
        };
        let duration = if instantaneous {
            0
        } else {
            random_ms.min(phase_ms - start)
        };

        plan.push(PlannedFault {
            start: Duration::from_millis(start),
            duration: Duration::from_millis(duration),
            fault,
        });
        start += rng.between(300, 4_700);
    }

    plan
}

fn random_fault(rng: &mut Rng, nodes: usize) -> Fault {
    let target = if rng.permille(300) {
        Target::Leader
    } else {
        Target::Node(1 + rng.index(nodes))
    };

    match rng.below(100) {
        0..=21 => Fault::KillAgent(target),
        22..=29 => Fault::StopAgent(target),
        30..=43 => Fault::PauseAgent(target),
        44..=55 => Fault::LinkDown(target),
        56..=67 => {
            // `to` is any node except `from`.
            let from = 1 + rng.index(nodes);
            let to = 1 + (from + rng.index(nodes.max(2) - 1)) % nodes;
            Fault::DropPackets {
                from,
                to,
                bidirectional: rng.permille(600),
            }
        }
        68..=73 => random_partition(rng, nodes),
        74..=81 => Fault::PowerOff(target),
        82..=89 => Fault::KillEngine(target),
        _ => Fault::KillContainer(target),
    }
}

/// Shuffles the nodes (Fisher-Yates) and splits them into two halves.
fn random_partition(rng: &mut Rng, nodes: usize) -> Fault {
    let mut left: Vec<usize> = (1..=nodes).collect();
    for index in (1..nodes).rev() {
        left.swap(index, rng.index(index + 1));
    }

    let right = left.split_off(nodes / 2);
    Fault::Partition(left, right)
}

impl Fault {
    /// Returns the node that the fault affects, if any. A node has at most one such fault at a
    /// time.
    pub fn target(&self) -> Option<&Target> {
        match self {
            Self::KillAgent(target)
            | Self::StopAgent(target)
            | Self::PauseAgent(target)
            | Self::LinkDown(target)
            | Self::PowerOff(target)
            | Self::KillEngine(target)
            | Self::KillContainer(target) => Some(target),
            Self::DropPackets { .. } | Self::Partition(..) => None,
        }
    }

    /// Returns true if the target's agent cannot respond during the fault.
    pub fn disables_agent(&self) -> bool {
        matches!(
            self,
            Self::KillAgent(_) | Self::StopAgent(_) | Self::PauseAgent(_) | Self::PowerOff(_)
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KillAgent(_) => f.write_str("agent killed (SIGKILL)"),
            Self::StopAgent(_) => f.write_str("agent stopped (SIGTERM)"),
            Self::PauseAgent(_) => f.write_str("agent paused (SIGSTOP)"),
            Self::LinkDown(_) => f.write_str("link down"),
            Self::DropPackets {
                from,
                to,
                bidirectional: true,
            } => write!(f, "partition between n{from} and n{to}"),
            Self::DropPackets {
                from,
                to,
                bidirectional: false,
            } => write!(f, "packets from n{from} to n{to} dropped"),
            Self::Partition(left, right) => write!(f, "partition between {left:?} and {right:?}"),
            Self::PowerOff(_) => f.write_str("power cut"),
            Self::KillEngine(_) => f.write_str("engine killed with its containers"),
            Self::KillContainer(_) => f.write_str("a container killed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_is_deterministic_and_within_bounds() {
        let generate = |seed| {
            generate(
                &mut Rng::for_purpose(seed, "faults"),
                5,
                Duration::from_secs(600),
            )
        };
        assert_eq!(generate(7), generate(7));
        assert_ne!(generate(7), generate(8));
        let plan = generate(7);
        assert!(plan.len() > 100, "{}", plan.len());
        for planned in &plan {
            assert!(planned.start + planned.duration <= Duration::from_secs(600));
            match &planned.fault {
                Fault::DropPackets { from, to, .. } => {
                    assert!(from != to && (1..=5).contains(from) && (1..=5).contains(to))
                }
                Fault::Partition(left, right) => assert_eq!((left.len(), right.len()), (2, 3)),
                _ => {}
            }
        }
    }
}
