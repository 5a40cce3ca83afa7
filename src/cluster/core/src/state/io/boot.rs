//! The configuration with which a driver starts the core.

use super::RecordAllocator;
use peer_crypto::NodeSecrets;
use peer_model::ids::{ClusterId, NodeId};
use peer_model::limits;
use peer_model::networks::{NetworkSettings, NetworkSupport};
use peer_model::nodes::Availability;
use peer_model::record::{Key, Value};
use peer_model::trust::{PublicKey, Role};
use peer_model::wire::message::MemberEntry;
use peer_model::wire::version::VersionRange;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// The configuration and persisted state from which an agent generation starts.
#[derive(Debug, Clone)]
pub struct Boot {
    /// The cluster that this node belongs to.
    pub cluster: ClusterId,
    /// This node's id.
    pub node: NodeId,
    /// The role with which this node joined. It applies until the record of its join has arrived.
    pub role: Role,
    /// The public half of this node's current signing key.
    pub signing_key: PublicKey,
    /// This node's encryption key, and secure randomness for this generation.
    pub secrets: NodeSecrets,
    /// A random id for this generation. It also seeds the core's random number generators.
    pub boot_id: u64,
    /// A text that changes with each boot of the machine, and when a copy replaces the data
    /// directory. `None` if the system cannot identify a boot.
    pub machine_boot: Option<String>,
    /// This node's hostname.
    pub hostname: String,
    /// The address at which other members reach this node.
    pub addr: SocketAddr,
    /// The version of the agent program.
    pub agent_version: String,
    /// The protocol versions that this node announces. An agent uses [`VersionRange::CURRENT`].
    pub protocol: VersionRange,
    /// Protocol intervals and timeouts.
    pub timing: Timing,
    /// Whether this node takes part in the cluster network. If it does not, the core emits no
    /// [`Effect::UpdateNetwork`] and no [`Effect::AwaitNetworkDrained`].
    ///
    /// [`Effect::UpdateNetwork`]: super::effect::Effect::UpdateNetwork
    /// [`Effect::AwaitNetworkDrained`]: super::effect::Effect::AwaitNetworkDrained
    pub network: NetworkSupport,
    /// All persisted keys and their values.
    pub durable: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Set only when the node starts for the first time.
    pub first_boot: Option<FirstBoot>,
    /// Allocates stored records. Use `Arc::new`, unless many cores in one process should share
    /// equal records.
    pub alloc_record: RecordAllocator,
}

/// Settings that apply only to a node's first start.
#[derive(Debug, Clone)]
pub struct FirstBoot {
    /// The member table from the join response, or `None` to create a new cluster.
    pub members: Option<Vec<MemberEntry>>,
    /// Further values that the founder writes with the new cluster's settings. Ignored when
    /// joining.
    pub initial_values: Vec<(Key, Value)>,
    /// The network settings of the new cluster, which must be valid. Ignored when joining.
    pub network_settings: NetworkSettings,
    /// The founder's initial availability. Ignored when joining.
    pub availability: Availability,
    /// The founder's initial labels. Ignored when joining.
    pub labels: BTreeMap<String, String>,
}

/// Intervals and timeouts of the protocols. The defaults suit a LAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The interval between probes of the failure detector.
    pub probe_period: Duration,
    /// How long a direct probe waits for an ack before indirect probes are sent.
    pub probe_rtt: Duration,
    /// How long a member stays suspect before it is marked down.
    pub suspect_to_down: Duration,
    /// How long a voter's *grant* lasts: its promise to support no other leader.
    pub lease_grant_duration: Duration,
    /// How long the leader relies on a grant. Must be shorter than the grant by the margin for
    /// clock drift.
    pub lease_hold_duration: Duration,
    /// How often the leader renews its lease. Renewals are most of the idle traffic. A longer
    /// interval also delays detecting a crashed voter.
    pub lease_renew_interval: Duration,
    /// The minimum time that the record of a deletion is kept, even if all nodes have received it.
    pub tombstone_retention: Duration,
    /// How long a node must have been ready before the leader moves tasks to it by itself.
    pub rebalance_delay: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        let peer_membership::Config {
            probe_period,
            probe_rtt,
            suspect_to_down,
        } = peer_membership::Config::default();
        Self {
            probe_period,
            probe_rtt,
            suspect_to_down,
            lease_grant_duration: Duration::from_millis(3_000),
            lease_hold_duration: Duration::from_millis(2_700),
            lease_renew_interval: Duration::from_millis(1_250),
            tombstone_retention: limits::TOMBSTONE_RETENTION,
            rebalance_delay: limits::REBALANCE_DELAY,
        }
    }
}
