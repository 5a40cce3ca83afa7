//! The faults of a plan.

use serde::{Deserialize, Serialize};

/// A fault and its start time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PlannedFault {
    /// Time since the start of the run.
    pub at_ms: u64,
    /// The fault.
    #[serde(flatten)]
    pub fault: Fault,
}

/// A fault. Each one includes its duration, so shrinking a plan cannot separate a fault from its
/// repair.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Fault {
    /// Kills the agent's process and starts it again later.
    Crash {
        /// Index of the affected node.
        node: usize,
        /// Downtime before the next start.
        down_ms: u64,
        /// Whether the whole machine loses power, which also kills its containers.
        power_loss: bool,
    },
    /// Starts a fault on the node that has a copy of a standby volume at that time, if any.
    VolumeCopy {
        /// The volume's name.
        volume: String,
        /// The fault and its node.
        effect: CopyFault,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Kills the current leader's process and starts it again later.
    CrashLeader {
        /// Downtime before the next start.
        down_ms: u64,
    },
    /// Cuts the power of all machines except the survivors.
    PowerOffOthers {
        /// Indexes of the machines that keep running.
        survivors: Vec<usize>,
        /// Downtime before the next start.
        down_ms: u64,
    },
    /// Stops the agent gracefully, as SIGTERM does, and starts it again later.
    Restart {
        /// Index of the affected node.
        node: usize,
        /// Downtime before the next start.
        down_ms: u64,
    },
    /// Installs the next release, and restarts the agent gracefully if it is running.
    Upgrade {
        /// Index of the affected node.
        node: usize,
        /// Downtime before the next start.
        down_ms: u64,
    },
    /// Installs the current release, and restarts the agent gracefully if it is running.
    Downgrade {
        /// Index of the affected node.
        node: usize,
        /// Downtime before the next start.
        down_ms: u64,
    },
    /// Blocks traffic from one group of nodes to another.
    Partition {
        /// Indexes of the sending nodes.
        from: Vec<usize>,
        /// Indexes of the receiving nodes.
        to: Vec<usize>,
        /// Whether the opposite direction is blocked too.
        bidirectional: bool,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Isolates the leader, and meanwhile crashes and restarts all other agents.
    IsolateLeaderCrashOthers {
        /// How long the fault lasts.
        duration_ms: u64,
        /// Downtime before the next start.
        down_ms: u64,
    },
    /// Blocks traffic from the current leader to all other nodes.
    IsolateLeader {
        /// How long the fault lasts.
        duration_ms: u64,
        /// Whether traffic to the leader is blocked too.
        bidirectional: bool,
    },
    /// Sets the packet loss rate of all links.
    PacketLoss {
        /// Loss rate in permille.
        permille: u32,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Adds latency to all links.
    Latency {
        /// Extra one-way latency.
        extra_ms: u64,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Freezes the agent's process, as SIGSTOP does.
    Pause {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Freezes the current leader's process.
    PauseLeader {
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Slows the agent's process down.
    SlowProcess {
        /// Index of the affected node.
        node: usize,
        /// Processing time of each event.
        cost_us: u64,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Moves a wall clock permanently.
    ClockJump {
        /// Index of the affected node.
        node: usize,
        /// Size of the jump. Negative values move the clock back.
        offset_ms: i64,
    },
    /// Moves a wall clock by days, and corrects it later.
    ///
    /// After a forward jump, other nodes keep rejecting the node's timestamps for days, even once
    /// its clock is correct. The machine is therefore replaced.
    LargeClockJump {
        /// Index of the affected node.
        node: usize,
        /// Size of the jump. Negative values move the clock back.
        offset_ms: i64,
        /// How long the fault lasts.
        duration_ms: u64,
        /// Time from the correction until the machine is replaced, after a forward jump.
        replace_after_ms: u64,
    },
    /// Slows down a node's disk writes.
    DiskSlow {
        /// Index of the affected node.
        node: usize,
        /// Mean extra latency of a write.
        extra_ms: u64,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Fails a node's disk writes.
    DiskFull {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Nearly fills the file system of a node's engine, which causes disk pressure.
    DiskPressure {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Powers a machine off, restores its disk from an older snapshot, and starts it again.
    DiskRollback {
        /// Index of the affected node.
        node: usize,
        /// Minimum age of the snapshot.
        snapshot_age_ms: u64,
        /// Downtime before the next start.
        down_ms: u64,
    },
    /// Makes the Docker Engine unreachable. Its containers keep running.
    EngineDown {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Restarts the Docker Engine, which kills its containers.
    EngineRestart {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Makes the Docker Engine stop responding.
    EngineHang {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Fails pulls of images that the node does not have yet.
    PullsFail {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Fails most container starts.
    StartsFail {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Loses half of the engine's responses. The operations still take effect.
    EngineResponsesLost {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Loses the engine's change events, so that only the periodic container list shows changes.
    EngineEventsLost {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Kills one running container.
    KillContainer {
        /// Index of the affected node.
        node: usize,
        /// Index among the node's running containers. Wraps around.
        nth: usize,
    },
    /// Delays all traffic to and from a node until the fault ends.
    NetworkStall {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Stalls the network of several nodes, each with its own start and end.
    StaggeredStalls {
        /// The individual stalls.
        stalls: Vec<Stall>,
    },
    /// Limits the bandwidth of all links. A long queue drops datagrams and delays reliable
    /// messages.
    BandwidthLimit {
        /// Bandwidth of each link. Values below 1000 are raised to 1000.
        bytes_per_s: u64,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Arranges the nodes in a ring in which each reaches only its nearest neighbours. Every node
    /// sees a majority, but a different one.
    RingPartition {
        /// Node indexes in ring order.
        order: Vec<usize>,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Delivers some messages a second time, up to several seconds later.
    Redeliver {
        /// Probability in permille that a message is redelivered.
        permille: u32,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Suspends the whole machine, including its engine. Its clock keeps running, as
    /// `CLOCK_BOOTTIME` does.
    Suspend {
        /// Index of the affected node.
        node: usize,
        /// How long the fault lasts.
        duration_ms: u64,
    },
    /// Pauses the whole machine as a hypervisor does. Its clocks stand still, so it cannot detect
    /// the pause, and its packets are dropped.
    VmPause {
        /// Index of the affected node, or `None` for the current leader.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        node: Option<usize>,
        /// How long the machine is paused.
        pause_ms: u64,
        /// How much longer its packets are dropped. Until then, it runs with its outdated state.
        offline_ms: u64,
    },
    /// Destroys a machine and its disk. A new machine joins in its place under a new node id.
    ReplaceMachine {
        /// Index of the affected node.
        node: usize,
        /// Downtime before the next start.
        down_ms: u64,
    },
    /// Destroys a majority of the voters. An operator then runs `peer cluster recover`, and new
    /// machines join.
    DestroyQuorum {
        /// Index of the node on which the operator recovers the cluster.
        survivor: usize,
        /// Time until the operator does so.
        down_ms: u64,
    },
}

/// One stall of a [`Fault::StaggeredStalls`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stall {
    /// Index of the stalled node.
    pub node: usize,
    /// Start of the stall, relative to the start of the fault.
    pub from_ms: u64,
    /// End of the stall, relative to the start of the fault.
    pub until_ms: u64,
}

/// A fault that is aimed at the copies of a standby volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopyFault {
    /// The primary's machine loses power.
    PowerOffPrimary,
    /// The primary's agent is killed, and its containers keep running.
    KillPrimaryAgent,
    /// A partition separates the primary from all other nodes.
    IsolatePrimary,
    /// A partition separates the primary only from the standby.
    SeparateCopies,
    /// The standby's machine loses power.
    PowerOffStandby,
    /// The standby's disk is full.
    FillStandby,
}

impl Fault {
    /// Returns whether the fault can keep nodes from communicating in time. Disk faults count,
    /// because an agent must persist a new generation before it sends messages.
    pub fn disrupts_communication(&self) -> bool {
        use Fault::*;
        matches!(
            self,
            Partition { .. }
                | IsolateLeader { .. }
                | IsolateLeaderCrashOthers { .. }
                | PacketLoss { .. }
                | Latency { .. }
                | Pause { .. }
                | PauseLeader { .. }
                | SlowProcess { .. }
                | DiskFull { .. }
                | DiskSlow { .. }
                | NetworkStall { .. }
                | StaggeredStalls { .. }
                | BandwidthLimit { .. }
                | RingPartition { .. }
                | Suspend { .. }
                | VmPause { .. }
        )
    }

    /// Returns the indexes of the nodes that the fault names. Empty if it affects all nodes or the
    /// current leader.
    pub fn nodes(&self) -> Vec<usize> {
        use Fault::*;
        match self {
            Partition { from, to, .. } => from.iter().chain(to).copied().collect(),
            StaggeredStalls { stalls } => stalls.iter().map(|stall| stall.node).collect(),
            PowerOffOthers { survivors, .. } => survivors.clone(),
            VmPause { node, .. } => node.iter().copied().collect(),
            Crash { node, .. }
            | Restart { node, .. }
            | Upgrade { node, .. }
            | Downgrade { node, .. }
            | Pause { node, .. }
            | SlowProcess { node, .. }
            | ClockJump { node, .. }
            | LargeClockJump { node, .. }
            | DiskSlow { node, .. }
            | DiskFull { node, .. }
            | DiskPressure { node, .. }
            | DiskRollback { node, .. }
            | EngineDown { node, .. }
            | EngineRestart { node, .. }
            | EngineHang { node, .. }
            | PullsFail { node, .. }
            | StartsFail { node, .. }
            | EngineResponsesLost { node, .. }
            | EngineEventsLost { node, .. }
            | KillContainer { node, .. }
            | NetworkStall { node, .. }
            | Suspend { node, .. }
            | ReplaceMachine { node, .. } => vec![*node],
            // These affect the leader.
            CrashLeader { .. }
            | IsolateLeader { .. }
            | IsolateLeaderCrashOthers { .. }
            | PauseLeader { .. } => Vec::new(),
            // Its node depends on the state of the cluster.
            VolumeCopy { .. } => Vec::new(),
            // These affect all nodes.
            PacketLoss { .. }
            | Latency { .. }
            | BandwidthLimit { .. }
            | RingPartition { .. }
            | DestroyQuorum { .. }
            | Redeliver { .. } => Vec::new(),
        }
    }

    /// Returns the duration of the fault, or 0 if it is instantaneous.
    pub fn duration_ms(&self) -> u64 {
        use Fault::*;
        match self {
            Crash { down_ms, .. }
            | CrashLeader { down_ms }
            | PowerOffOthers { down_ms, .. }
            | Restart { down_ms, .. }
            | Upgrade { down_ms, .. }
            | Downgrade { down_ms, .. }
            | DiskRollback { down_ms, .. }
            | DestroyQuorum { down_ms, .. }
            | ReplaceMachine { down_ms, .. } => *down_ms,
            IsolateLeaderCrashOthers { duration_ms, .. }
            | Partition { duration_ms, .. }
            | IsolateLeader { duration_ms, .. }
            | PacketLoss { duration_ms, .. }
            | Latency { duration_ms, .. }
            | Pause { duration_ms, .. }
            | PauseLeader { duration_ms }
            | SlowProcess { duration_ms, .. }
            | LargeClockJump { duration_ms, .. }
            | DiskSlow { duration_ms, .. }
            | DiskFull { duration_ms, .. }
            | DiskPressure { duration_ms, .. }
            | EngineDown { duration_ms, .. }
            | EngineRestart { duration_ms, .. }
            | EngineHang { duration_ms, .. }
            | PullsFail { duration_ms, .. }
            | StartsFail { duration_ms, .. }
            | EngineResponsesLost { duration_ms, .. }
            | EngineEventsLost { duration_ms, .. }
            | NetworkStall { duration_ms, .. }
            | BandwidthLimit { duration_ms, .. }
            | RingPartition { duration_ms, .. }
            | Redeliver { duration_ms, .. }
            | VolumeCopy { duration_ms, .. }
            | Suspend { duration_ms, .. } => *duration_ms,
            VmPause {
                pause_ms,
                offline_ms,
                ..
            } => pause_ms + offline_ms,
            ClockJump { .. } | KillContainer { .. } => 0,
            StaggeredStalls { stalls } => {
                stalls.iter().map(|stall| stall.until_ms).max().unwrap_or(0)
            }
        }
    }
}
