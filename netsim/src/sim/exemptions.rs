//! Exemptions: the known limitations that a run would otherwise report as violations.
//!
//! Each use of an exemption is counted, and a sweep prints the counts. A plan can switch one
//! exemption off. `netsim/seeds/limitations` has one such plan for each, which is expected to fail.

use serde::{Deserialize, Serialize};

macro_rules! exemptions {
    ($($(#[$doc:meta])* $exemption:ident = $name:literal),* $(,)?) => {
        /// A situation that the simulator avoids, repairs or does not report.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(Serialize, Deserialize, clap::ValueEnum)]
        pub enum Exemption {
            $(
                $(#[$doc])*
                #[serde(rename = $name)]
                #[value(name = $name)]
                $exemption,
            )*
        }

        impl Exemption {
            /// All exemptions, in declaration order.
            pub const ALL: &[Exemption] = &[$(Exemption::$exemption),*];

            /// Returns the name used on the command line, in plan files and in the documentation.
            pub fn name(self) -> &'static str {
                match self {
                    $(Exemption::$exemption => $name),*
                }
            }
        }
    };
}

exemptions! {
    /// A machine is not destroyed if the quorum needs it.
    QuorumLoss = "quorum-loss",
    /// A disk is not restored if too few voters remain for the node to recover its promises.
    RestoreWithoutVoters = "restore-without-voters",
    /// A restored node does not start while it is cut off from the nodes with later state.
    RestoredNodeIsolated = "restored-node-isolated",
    /// Operators replace a machine whose clock was days ahead.
    ClockWasAhead = "clock-was-ahead",
    /// After a disk rollback, operators remove the ids of destroyed machines, or recover the
    /// cluster if it has no leader.
    LostMachinesAfterRestore = "lost-machines-after-restore",
    /// Operators power off a removed node that has no member left to contact.
    StrandedNode = "stranded-node",
    /// Operators use `--join` on a worker that has missed the promotion of every full node.
    StrandedWorker = "stranded-worker",
    /// A fault and a planned stop together may exceed the disruption budget.
    BudgetDuringFault = "budget-during-fault",
    /// A node whose machine, engine or disk is stalled cannot stop an at-most-once task.
    FrozenMachine = "frozen-machine",
    /// A machine whose clocks stood still relies on its lease and its run permits for too long.
    StoppedClocks = "stopped-clocks",
    /// A node with a restored disk may report an earlier status of a task again.
    StatusAfterRestore = "status-after-restore",
}
