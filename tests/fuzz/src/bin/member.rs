//! Fuzz target for messages from a malicious full node (2) or worker (3). The receiving node must
//! survive any messages with any timing, and must be able to restart from its disk afterwards.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_core::io::Event;
use peer_fuzz::{Node, boot, frames, id};
use std::time::Duration;

/// Limits the events per input. Exhausting memory through input length alone would not indicate a
/// bug.
const MAX_EVENTS: usize = 200;

fuzz_target!(|data: &[u8]| {
    let mut node = Node::founder();
    for (tag, body) in frames(data).take(MAX_EVENTS) {
        // The tag selects the event. For a wait, the length of the body is the duration.
        match tag & 7 {
            0 => node.feed(Event::LinkLost { node: id(2) }),
            1 => node.wait(Duration::from_millis(body.len() as u64)),
            2 => node.wait(Duration::from_secs(body.len() as u64 & 63)),
            3 => node.feed(Event::Message {
                from: id(3),
                bytes: body.to_vec(),
            }),
            _ => node.feed(Event::Message {
                from: id(2),
                bytes: body.to_vec(),
            }),
        }
    }

    Node::start(boot(1, node.disk, None)).expect("the node must boot from the disk that it wrote");
});
