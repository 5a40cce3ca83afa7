//! Fuzz target for PROXY protocol headers. A decoded header must survive a round trip.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| peer_mesh::fuzz::proxy_header(data));
