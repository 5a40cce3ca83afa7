//! Fuzz target for forwarding headers. A client must not be able to forge its address.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| peer_mesh::fuzz::forwarded(data));
