//! Fuzz target for the request with which a worker relays a TLS connection.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_fuzz::RUNTIME;

fuzz_target!(|data: &[u8]| RUNTIME.block_on(peer_mesh::fuzz::relay(data)));
