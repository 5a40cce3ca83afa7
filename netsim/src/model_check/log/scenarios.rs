//! The scenarios for the log's model.
//!
//! A scenario that starts with a leader has one more term than its budget has elections.

use super::{Budget, Goal, Scenario, Start};

/// A budget that allows nothing.
const NOTHING: Budget = Budget {
    elections: 0,
    renewals: 0,
    commands: 0,
    retries: 0,
    barriers: 0,
    restarts: 0,
    delays: 0,
    partitions: 0,
};

/// Three fixed voters, of which node 0 leads and has the clients, and node 1 may take over.
const THREE_VOTERS: Scenario = Scenario {
    name: "",
    description: "",
    nodes: 3,
    voters: 3,
    start: Start::Leader,
    candidates: &[1],
    clients: &[0],
    retiring: &[],
    changes_per_term: 0,
    forces_snapshots: false,
    loses_any_message: false,
    is_asynchronous: false,
    budget: NOTHING,
    goals: &[],
};

/// Returns the scenarios whose exhaustive search takes seconds.
pub fn quick() -> Vec<Scenario> {
    vec![
        Scenario {
            name: "log-failover",
            description: "a command and a barrier on a leader that is deposed",
            loses_any_message: true,
            budget: Budget {
                elections: 1,
                commands: 1,
                barriers: 1,
                ..NOTHING
            },
            goals: &[
                Goal::LeasesOverlap,
                Goal::InheritedEntryCommitted,
                Goal::BarrierPassed,
            ],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-three-terms",
            description: "a command, two further elections and a partition",
            candidates: &[0, 1],
            budget: Budget {
                elections: 2,
                commands: 1,
                partitions: 1,
                ..NOTHING
            },
            goals: &[Goal::LeasesOverlap, Goal::ReplyAcrossTerms],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-conflicting-entries",
            description: "two former leaders with different uncommitted entries campaign again",
            start: Start::ConflictingEntries,
            candidates: &[0, 1],
            budget: Budget {
                elections: 2,
                partitions: 2,
                ..NOTHING
            },
            goals: &[Goal::InheritedEntryCommitted],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-restart",
            description: "two commands, an election and a restart that may lose writes",
            candidates: &[0],
            budget: Budget {
                elections: 1,
                commands: 2,
                restarts: 1,
                ..NOTHING
            },
            goals: &[Goal::CommandRefused, Goal::RestartedNodeLeads],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-retry",
            description: "a client repeats its command, on any of two nodes, across an election",
            clients: &[0, 2],
            budget: Budget {
                elections: 1,
                commands: 1,
                retries: 1,
                partitions: 2,
                ..NOTHING
            },
            goals: &[Goal::ReplyAcrossTerms],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-snapshot",
            description: "nodes that are behind need a snapshot of two pages, across an election",
            clients: &[2],
            forces_snapshots: true,
            budget: Budget {
                elections: 1,
                commands: 1,
                partitions: 2,
                ..NOTHING
            },
            goals: &[Goal::SnapshotInstalled],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-grow-and-shrink",
            description: "one voter becomes three, and then one again when a voter retires",
            voters: 1,
            start: Start::NoLeader,
            candidates: &[0],
            retiring: &[2],
            changes_per_term: 4,
            loses_any_message: true,
            budget: Budget {
                elections: 1,
                renewals: 1,
                ..NOTHING
            },
            goals: &[Goal::ShrunkToOneVoter, Goal::RevertCommitted],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-growth-failover",
            description: "one voter becomes three, and a new voter campaigns",
            voters: 1,
            start: Start::NoLeader,
            candidates: &[0, 1],
            changes_per_term: 2,
            loses_any_message: true,
            budget: Budget {
                elections: 2,
                ..NOTHING
            },
            goals: &[Goal::LeasesOverlap],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-sole-voter-handover",
            description: "the sole voter of two nodes retires during a command",
            nodes: 2,
            voters: 1,
            clients: &[0, 1],
            retiring: &[0],
            changes_per_term: 2,
            loses_any_message: true,
            budget: Budget {
                elections: 1,
                renewals: 1,
                commands: 1,
                ..NOTHING
            },
            goals: &[Goal::FirstLeaderRetired, Goal::ShrunkToOneVoter],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-handover",
            description: "the leader of three voters retires during a command",
            candidates: &[1, 2],
            retiring: &[0],
            changes_per_term: 2,
            budget: Budget {
                elections: 1,
                commands: 1,
                partitions: 1,
                ..NOTHING
            },
            goals: &[Goal::FirstLeaderRetired, Goal::ShrunkToOneVoter],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-revert",
            description: "a fourth voter is added and the change is reverted, across two terms",
            nodes: 4,
            retiring: &[2],
            changes_per_term: 1,
            budget: Budget {
                elections: 1,
                renewals: 1,
                partitions: 1,
                ..NOTHING
            },
            goals: &[Goal::RevertCommitted, Goal::LeasesOverlap],
            ..THREE_VOTERS
        },
    ]
}

/// Returns the scenarios whose exhaustive search takes up to a few minutes.
pub fn long() -> Vec<Scenario> {
    vec![
        Scenario {
            name: "log-three-terms-restart",
            description: "two commands, two further elections and a restart that may lose writes",
            candidates: &[0, 1],
            budget: Budget {
                elections: 2,
                commands: 2,
                restarts: 1,
                ..NOTHING
            },
            goals: &[
                Goal::CommandRefused,
                Goal::ReplyAcrossTerms,
                Goal::RestartedNodeLeads,
            ],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-partition-restart",
            description: "a command, an election, a partition and a restart that may lose writes",
            budget: Budget {
                elections: 1,
                commands: 1,
                restarts: 1,
                partitions: 1,
                ..NOTHING
            },
            goals: &[Goal::LeasesOverlap, Goal::RestartedNodeLeads],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-delay",
            description: "a command and an election, with one delayed or duplicated message",
            loses_any_message: true,
            budget: Budget {
                elections: 1,
                commands: 1,
                delays: 1,
                ..NOTHING
            },
            goals: &[Goal::LeasesOverlap, Goal::ReplyAcrossTerms],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-lossy-snapshot",
            description: "as log-snapshot, but any message may be lost",
            clients: &[2],
            forces_snapshots: true,
            loses_any_message: true,
            budget: Budget {
                elections: 1,
                commands: 1,
                ..NOTHING
            },
            goals: &[Goal::SnapshotInstalled],
            ..THREE_VOTERS
        },
        Scenario {
            name: "log-replacement",
            description: "a spare replaces a retiring voter, with a revert, across two terms",
            nodes: 4,
            retiring: &[2],
            changes_per_term: 2,
            budget: Budget {
                elections: 1,
                renewals: 1,
                partitions: 1,
                ..NOTHING
            },
            goals: &[Goal::RevertCommitted, Goal::LeasesOverlap],
            ..THREE_VOTERS
        },
    ]
}

/// Returns the scenarios for random walks. They are far too large to search.
pub fn walks() -> Vec<Scenario> {
    let wide = Scenario {
        start: Start::NoLeader,
        candidates: &[0, 1, 2, 3, 4, 5],
        clients: &[0, 1, 2],
        is_asynchronous: true,
        loses_any_message: true,
        budget: Budget {
            elections: 40,
            renewals: 40,
            commands: 20,
            retries: 10,
            barriers: 20,
            restarts: 6,
            delays: 60,
            partitions: 10,
        },
        ..THREE_VOTERS
    };

    vec![
        Scenario {
            name: "log-walk-three-voters",
            description: "three voters and every kind of event",
            ..wide
        },
        Scenario {
            name: "log-walk-five-voters",
            description: "five voters and every kind of event",
            nodes: 5,
            voters: 5,
            ..wide
        },
        Scenario {
            name: "log-walk-three-nodes",
            description: "three nodes that join the voter set and retire, with snapshots",
            voters: 1,
            retiring: &[0, 1, 2],
            changes_per_term: 8,
            forces_snapshots: true,
            ..wide
        },
        Scenario {
            name: "log-walk-six-nodes",
            description: "six nodes that join the voter set and retire",
            nodes: 6,
            retiring: &[0, 2, 4],
            changes_per_term: 8,
            ..wide
        },
    ]
}

/// Returns the scenario with this name.
pub fn named(name: &str) -> Option<Scenario> {
    let mut all = quick().into_iter().chain(long()).chain(walks());
    all.find(|scenario| scenario.name == name)
}
