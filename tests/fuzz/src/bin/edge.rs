//! Fuzz target for the hosts, paths, ACME tokens and forwarding headers of requests to the edge.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| peer_mesh::fuzz::edge(data));
