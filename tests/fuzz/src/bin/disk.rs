//! Fuzz target for booting from arbitrary disk contents. The node must reject the disk or run
//! without a panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_fuzz::{Disk, Node, boot, frames};
use std::time::Duration;

fuzz_target!(|data: &[u8]| {
    let mut disk = Disk::new();
    for (tag, body) in frames(data) {
        // The tag is the length of the key.
        let (key, value) = body.split_at(usize::from(tag).min(body.len()));
        disk.insert(key.to_vec(), value.to_vec());
    }

    if let Some(mut node) = Node::start(boot(1, disk, None)) {
        node.wait(Duration::from_secs(10));
    }
});
