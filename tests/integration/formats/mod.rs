//! Tests that the formats on the network and on the disk do not change.
//!
//! The expected bytes are in `tests/golden`. Formats with private types are tested in their own
//! crates. After adding a sample, add its line with:
//!
//! ```console
//! $ GOLDEN_ADD=1 cargo nextest run --workspace golden
//! ```
//!
//! Within a sample, fields of the same type have different values, so that swapping them changes
//! the bytes. Samples do not use constants or defaults of the program, because those may change.

mod cluster_backup;
mod credentials;
mod data_dir;
mod deletion;
mod https;
mod messages;
mod reasons;
mod records;
mod schema;
mod stacks;
mod standby;

use peer_model::command_log::{LeaderTerm, LogPosition};
use peer_model::ids::{NodeId, TaskId};
use peer_model::record::{Hlc, Stamp, Term};
use peer_model::time::WallTime;
use peer_model::voter_set::{Epoch, VoterSet, VoterSetId};

/// Returns an id whose bytes differ from each other, so that a changed byte order shows.
const fn id(first_byte: u8) -> u128 {
    (first_byte as u128) << 120 | 0x01_0203_0405_0607_0809_0a0b_0c0d_0e0f
}

const NODE: NodeId = NodeId::from_u128(id(0xa1));
const OTHER_NODE: NodeId = NodeId::from_u128(id(0xa2));
const TASK: TaskId = TaskId::from_u128(id(0xb1));
const OTHER_TASK: TaskId = TaskId::from_u128(id(0xb2));
const TERM: Term = Term {
    round: 301,
    node: OTHER_NODE,
};
const EPOCH: Epoch = Epoch {
    number: 2,
    node: NODE,
};
const LEADER_TERM: LeaderTerm = LeaderTerm {
    epoch: EPOCH,
    ballot: TERM,
};
const STAMP: Stamp = Stamp {
    term: TERM,
    hlc: hlc(1),
    author: NODE,
};

const fn wall(offset_ms: u64) -> WallTime {
    WallTime(1_700_000_000_000 + offset_ms)
}

const fn hlc(offset_ms: u64) -> Hlc {
    Hlc(wall(offset_ms).0 << 16 | 7)
}

fn position(index: u64) -> LogPosition {
    LogPosition {
        term: LEADER_TERM,
        index,
    }
}

fn voter_set() -> VoterSet {
    let id = VoterSetId {
        epoch: EPOCH,
        term: Term {
            round: 300,
            node: NODE,
        },
        version: 3,
    };
    VoterSet {
        id,
        voters: [NODE, OTHER_NODE].into(),
    }
}
