//! Records for rebalancing, which evens out a service's tasks over the nodes.
//!
//! A *move* replaces one task with a *successor* in the same slot on another node.
//! [`crate::spec::ServiceSpec::is_stateless`] defines *stateless*.

use crate::ids::{NodeId, ServiceId, TaskId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Tasks to replace, each with the node for its successor.
pub type Moves = BTreeMap<TaskId, NodeId>;

/// The remaining moves of a service's latest rebalancing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebalance {
    /// The service.
    pub service: ServiceId,
    /// The leader removes a move when it is done or has become impossible.
    pub moves: Moves,
    /// True if the leader wrote this version without an operator's request.
    pub is_automatic: bool,
}

/// Selects when the leader rebalances stateless services by itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebalancePolicy {
    /// Never.
    Off,
    /// Only if all replicas of a service are on one node.
    #[default]
    Spread,
    /// Whenever moving a replica makes the distribution more even.
    Even,
}

impl RebalancePolicy {
    /// Returns the name that the CLI and the API use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Spread => "spread",
            Self::Even => "even",
        }
    }
}

/// The error for text that does not name a [`RebalancePolicy`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid rebalancing policy {0:?}: expected off, spread or even")]
pub struct ParseRebalancePolicyError(String);

impl std::str::FromStr for RebalancePolicy {
    type Err = ParseRebalancePolicyError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let policy = [Self::Off, Self::Spread, Self::Even]
            .into_iter()
            .find(|policy| policy.as_str() == text);
        policy.ok_or_else(|| ParseRebalancePolicyError(text.chars().take(64).collect()))
    }
}
