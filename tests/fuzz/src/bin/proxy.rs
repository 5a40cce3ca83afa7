//! Fuzz target for PROXY protocol headers. The edge must agree with a reference decoder.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| peer_mesh::fuzz::proxy_header(data));
