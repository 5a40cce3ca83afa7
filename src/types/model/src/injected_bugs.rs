//! Known bugs that tests can inject, one at a time, to prove that the simulator detects them.
//!
//! In a build without debug assertions, [`is_injected`] is a constant `false` and the compiler
//! removes the buggy code. In other builds, only tests and the simulator call [`inject`].
//!
//! `docs/internals/consensus.md` has the rules for a voter's promises and grants.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal),* $(,)?) => {
        /// A known bug that a test can inject.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            /// All bugs, in declaration order.
            pub const ALL: &[Bug] = &[$(Bug::$bug),*];

            /// Returns the kebab-case name that `netsim` accepts on its command line.
            pub fn name(self) -> &'static str {
                match self {
                    $(Bug::$bug => $name),*
                }
            }
        }
    };
}

bugs! {
    /// A restarted voter loses the promises of its previous generation.
    ForgottenPromise = "forgotten-promise",
    /// A restarted voter votes immediately, although a grant from its previous generation may still
    /// be valid.
    NoBootWait = "no-boot-wait",
    /// The leader keeps acting after the voters' grants have expired.
    ActsAfterLeaseExpiry = "acts-after-lease-expiry",
    // Bugs in the lease protocol. The model checker (`netsim model`) finds them.
    /// The leader's lease lasts as long as a voter's grant, which leaves no margin for clock drift.
    NoDriftMargin = "no-drift-margin",
    /// A voter makes a promise while its grant to another node is still valid.
    PromiseWhileGranted = "promise-while-granted",
    /// A voter promises and accepts under a voter set that is older than its own.
    AcceptsStaleVoterSet = "accepts-stale-voter-set",
    /// A node continues with its own ballot after it promised or accepted another node's ballot.
    NoStepDown = "no-step-down",
    /// A new leader proposes the existing voter set with the old id, not with an id from its own
    /// term.
    ReusesVoterSetId = "reuses-voter-set-id",
    /// A change of the voter set starts before the previous change is committed.
    OverlappingVoterChanges = "overlapping-voter-changes",
    /// One voter replaces another in a single step, so a majority of the new voter set may not
    /// overlap a majority of the old one.
    SingleStepVoterSwap = "single-step-voter-swap",
    // Bugs in the command log. The model checker finds them too.
    /// A voter stores entries of a leader whose term is below its promise.
    AppendIgnoresTerm = "append-ignores-term",
    /// A voter promises a candidate whose log is behind its own.
    PrepareIgnoresLog = "prepare-ignores-log",
    /// A leader commits an entry of an earlier term because a majority has copies of it.
    CommitsEarlierTerm = "commits-earlier-term",
    /// A leader changes the voter set before it has committed an entry under the current set.
    VoterChangeBeforeCommit = "voter-change-before-commit",
    /// A node applies an entry before it is committed.
    AppliesBeforeCommit = "applies-before-commit",
    /// The leader decides a repeated command again.
    NoReplyTable = "no-reply-table",
    /// The leader responds to a read barrier without confirming its term with a majority.
    UnconfirmedBarrier = "unconfirmed-barrier",
    // Bugs that the simulator finds.
    /// Promises and acknowledgements are sent before they are on disk.
    AckBeforeFsync = "ack-before-fsync",
    /// A pushed record advances the version vector although earlier records are missing.
    VersionVectorSkipsGap = "version-vector-skips-gap",
    /// A new generation continues the previous generation's log from the last number on disk.
    ReusesLogAfterRestart = "reuses-log-after-restart",
    /// The leader applies an update although it is based on an outdated version.
    LastWriterWins = "last-writer-wins",
    /// A restarted voter skips recovery and trusts its disk, which may lack its latest promises.
    NoPromiseRecovery = "no-promise-recovery",
    /// A task receives SIGTERM before all nodes have stopped routing to it.
    StopBeforeDeregister = "stop-before-deregister",
    /// A task counts as running as soon as it starts, regardless of its health check and port.
    ReadyBeforeHealthy = "ready-before-healthy",
    /// A start-first update stops the old task when the new task is created, not when it is
    /// running.
    StopsOldBeforeNewRuns = "stops-old-before-new-runs",
    /// Replacements ignore the parallelism limit.
    NoDisruptionBudget = "no-disruption-budget",
    /// A node stops announcing itself to members that are down or away.
    NoReannounce = "no-reannounce",
    /// While an update is paused, lost tasks are recreated from the failing revision.
    PausedUpdateUsesNewRevision = "paused-update-uses-new-revision",
    /// A rollout counts only the failures of tasks of exactly its target revision.
    CountsOnlyTargetFailures = "counts-only-target-failures",
    /// Tombstones are collected before the retention period ends.
    TombstoneCollectedEarly = "tombstone-collected-early",
    /// Tombstones are collected after the retention period even if some members do not have them.
    TombstoneCollectedUnacked = "tombstone-collected-unacked",
    /// A new leader resets the failure count of a rollout.
    NewLeaderResetsFailures = "new-leader-resets-failures",
    /// Replacements for a drained node ignore the parallelism limit.
    DrainIgnoresBudget = "drain-ignores-budget",
    /// When the response to a start request is lost, the executor starts a second container.
    DuplicateAfterLostReply = "duplicate-after-lost-reply",
    /// A node does not write the status of its own task again after that status was deleted.
    DeletedStatusNotRewritten = "deleted-status-not-rewritten",
    /// The hybrid logical clock accepts any remote timestamp, however far ahead it is.
    HlcUnbounded = "hlc-unbounded",
    /// The agent's monotonic clock stops while the machine is suspended. The simulator's clock
    /// implements this bug.
    ClockStopsInSuspend = "clock-stops-in-suspend",
    /// The leader starts an at-most-once task although the previous task in its slot may still be
    /// running.
    NoFencingWait = "no-fencing-wait",
    /// The leader allocates an address that a live task already has, and does not repair the clash.
    DuplicateAddress = "duplicate-address",
    /// A node confirms a deregistration before its router has removed the task from virtual IPs.
    ConfirmsBeforeNetworkApplied = "confirms-before-network-applied",
    /// The DNS server answers with names from all of the node's networks.
    DnsIgnoresNetworks = "dns-ignores-networks",
    /// The scheduler ignores the node that a volume is bound to.
    IgnoresVolumeBinding = "ignores-volume-binding",
    /// A task starts before a majority of the voters has stored the binding of its volume.
    StartsBeforeBindingCommitted = "starts-before-binding-committed",
    /// A move rebinds a volume although its hold has ended, so the copy may be outdated.
    MovesStaleVolumeCopy = "moves-stale-volume-copy",
    /// A task starts while an earlier task is still stopping on the same volume.
    SharesVolumeWithStoppingTask = "shares-volume-with-stopping-task",
    /// A partition without a leader starts no provisional replicas.
    NoProvisionalReplicas = "no-provisional-replicas",
    /// A partition without a leader also starts provisional replicas of stateful services.
    ProvisionalIgnoresState = "provisional-ignores-state",
    /// The leader keeps a provisional replica without adopting it.
    NoAdoption = "no-adoption",
    /// Automatic rebalancing moves tasks to a node that has only just become ready.
    RebalancesToUnstableNode = "rebalances-to-unstable-node",
    /// A new feature is accepted although a member does not support it.
    IgnoresOutdatedMember = "ignores-outdated-member",
    /// A node loses the last byte of a record that it cannot read.
    TruncatesUnknownRecord = "truncates-unknown-record",
    /// A token admits one node more than its limit.
    TokenLimitOffByOne = "token-limit-off-by-one",
    /// An issued token stays valid after the tokens were rotated.
    RotationKeepsIssuedTokens = "rotation-keeps-issued-tokens",
    /// Workers can become voters.
    WorkerVotes = "worker-votes",
    /// A full node sends the data keys of any task that a worker names.
    SendsAnyDataKey = "sends-any-data-key",
    /// The content of a secret is stored without encryption.
    StoresPlaintextSecret = "stores-plaintext-secret",
    /// A node does not read the older cluster keys that the current key's record contains.
    IgnoresOlderKeys = "ignores-older-keys",
    /// The demotion of a full node does not replace the cluster key.
    NoRotationAfterDemotion = "no-rotation-after-demotion",
    /// The scheduler assigns tasks to a node that is short of disk space.
    IgnoresDiskPressure = "ignores-disk-pressure",
    /// A task that has no node is never reported as a condition.
    HidesPendingTasks = "hides-pending-tasks",
    /// The rolling update continues after its canary release was aborted or rejected.
    AbortedCanarySpreads = "aborted-canary-spreads",
    /// During a canary release, a stable slot that has lost its task gets the new revision.
    StableSlotGetsCanary = "stable-slot-gets-canary",
    /// Published ports treat canary tasks as stable ones, so the replica counts decide their share.
    RoutesIgnoreCanaryShare = "routes-ignore-canary-share",
    /// An attempt to get a certificate creates a new order instead of resuming the pending one.
    ForgetsPendingOrder = "forgets-pending-order",
    /// The next attempt to get a certificate starts as soon as the previous one has failed.
    IgnoresOrderBackoff = "ignores-order-backoff",
    /// A full node sends the data keys of certificates to a worker without the label.
    SendsAnyCertificateKey = "sends-any-certificate-key",
    /// A node does not update its data plane when a certificate or an account changes.
    IgnoresNewCertificate = "ignores-new-certificate",
    /// The task of a recorded run starts without a committed grant.
    StartsBeforeGrantCommitted = "starts-before-grant-committed",
    /// A leader whose clock is behind the last recorded instant follows the schedule again.
    RepeatsScheduledInstant = "repeats-scheduled-instant",
    /// The tasks of a new revision start without waiting for the pre-start hook.
    IgnoresPreStart = "ignores-pre-start",
    /// A release continues although another command has changed one of its services.
    ReleaseIgnoresOverride = "release-ignores-override",
    /// A release writes its other services without waiting for the pre-start hooks.
    ReleaseSkipsHookWait = "release-skips-hook-wait",
    /// The leader promotes a standby while the task on the primary may still have a permit.
    FailsOverBeforeFencing = "fails-over-before-fencing",
    /// The leader promotes a standby automatically, however far behind it is.
    PromotesLaggingStandby = "promotes-lagging-standby",
    /// A standby counts as usable before its first snapshot is complete.
    PromotesIncompleteStandby = "promotes-incomplete-standby",
}

/// Whether this build contains the bugs.
pub const ENABLED: bool = cfg!(debug_assertions);

/// The discriminant of the bug that is enabled for the whole process, or `usize::MAX` for none.
static IN_PROCESS: AtomicUsize = AtomicUsize::new(usize::MAX);
thread_local!(static IN_THREAD: Cell<Option<Bug>> = const { Cell::new(None) });

/// Enables `bug` for the whole process. Call this before any core is created.
pub fn inject(bug: Option<Bug>) {
    IN_PROCESS.store(bug.map_or(usize::MAX, |bug| bug as usize), Ordering::SeqCst);
}

/// Enables `bug` for the calling thread only, so that unit tests can run in parallel.
pub fn inject_in_thread(bug: Option<Bug>) {
    IN_THREAD.set(bug);
}

/// Returns whether `bug` is enabled for this process or this thread.
#[inline]
pub fn is_injected(bug: Bug) -> bool {
    if !ENABLED {
        return false;
    }

    IN_PROCESS.load(Ordering::Relaxed) == bug as usize || IN_THREAD.get() == Some(bug)
}
