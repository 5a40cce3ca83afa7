//! The groups of replicas of a port whose service has a canary release.

use super::rules::dnat_target;
use peer_model::ids::TaskId;
use peer_model::spec::Protocol;
use peer_routing::{Backends, Port, Split};
use std::net::SocketAddrV4;

/// The stable or the canary replicas of one port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    /// True for the canary replicas.
    pub is_canary: bool,
    /// The group's percentage of the connections. `None` if it receives all that are left.
    pub percent: Option<u8>,
    /// The DNAT targets, in round-robin order. The list is not empty.
    pub targets: Vec<SocketAddrV4>,
    /// The group's first reachable task. The kernel counts per group, so the counts of the whole
    /// group are attributed to this task.
    pub task: TaskId,
}

/// The names of a group's nftables counters.
pub struct CounterNames {
    /// Counts the connection attempts.
    pub attempts: String,
    /// Counts the attempts that a replica refused.
    pub refused: String,
    /// Counts the connections that a replica reset, or that ended without a response.
    pub unfinished: String,
}

impl Group {
    /// Returns the groups that receive connections, in the order of their rules.
    ///
    /// A target is never another node's published port. That node would select a replica again, and
    /// could not tell which group this node selected.
    pub fn from_split(split: &Split) -> Vec<Self> {
        let stable = Self::new(&split.stable, false);
        if split.percent == 0 {
            return Vec::from_iter(stable);
        }

        // A group that the kernel cannot reach leaves all connections to the other one.
        match (Self::new(&split.canary, true), stable) {
            (Some(canary), Some(_)) if split.percent >= 100 => vec![canary],
            (Some(mut canary), Some(stable)) => {
                canary.percent = Some(split.percent);
                vec![canary, stable]
            }
            (Some(only), None) | (None, Some(only)) => vec![only],
            (None, None) => Vec::new(),
        }
    }

    /// Returns a group that receives all connections, or `None` if the kernel can reach none of
    /// `backends`.
    fn new(backends: &Backends, is_canary: bool) -> Option<Self> {
        let first_reachable = backends
            .iter()
            .find(|backend| dnat_target(backend).is_some())?;
        Some(Self {
            is_canary,
            percent: None,
            targets: backends.iter().filter_map(dnat_target).collect(),
            task: first_reachable.task,
        })
    }

    /// Returns the group's counters on `port`. UDP has none, because it has no handshake that could
    /// fail.
    pub fn counters(&self, port: Port) -> Option<CounterNames> {
        let (protocol, number) = port;
        if protocol != Protocol::Tcp {
            return None;
        }

        let group = if self.is_canary { "canary" } else { "stable" };
        Some(CounterNames {
            attempts: format!("tcp_{number}_{group}_attempts"),
            refused: format!("tcp_{number}_{group}_refused"),
            unfinished: format!("tcp_{number}_{group}_unfinished"),
        })
    }
}
