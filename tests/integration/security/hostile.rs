//! Building blocks of a member that sends arbitrary messages.

use crate::support::net::{self, Node};
use peer_identity::Identity;
use peer_model::nodes::disk::DiskSpace;
use peer_model::record::{Hlc, Key, LogId, Record, Stamp, Term, Value};
use std::sync::Arc;

/// Starts a member's transport without a core, so that a test can send arbitrary messages.
pub fn start_transport_only(identity: Identity) -> Node {
    net::start(&Arc::new(identity))
}

/// Builds record `number` of `log`: a report of disk pressure, which the log's author may write.
/// Once a node has stored it, that node has processed the whole message that carried it.
pub fn marker_record(log: LogId, number: u32, hlc: Hlc) -> Record {
    let space = DiskSpace {
        available_bytes: number.into(),
        total_bytes: 1 << 30,
    };
    Record {
        key: Key::DiskPressure(log.author),
        value: Some(Value::DiskPressure(space)),
        stamp: Stamp {
            term: Term::ZERO,
            hlc,
            author: log.author,
        },
        seq: log.seq(number),
        extension: None,
    }
}

/// Encodes a command as a node forwards it to the leader: a request without an actor, a
/// fingerprint or pins.
pub fn encode_command(request: peer_core::io::Request) -> Vec<u8> {
    let command = (request, None::<()>, None::<()>, Vec::<()>::new());
    peer_model::wire::codec::encode(&command)
}
