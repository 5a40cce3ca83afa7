//! Fuzz target for the headers, chunks and datagrams of mesh tunnels. A malicious member must not
//! reach anything but a published target.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_fuzz::RUNTIME;
use peer_mesh::fuzz;

fuzz_target!(|data: &[u8]| {
    RUNTIME.block_on(async {
        fuzz::tunnel(data).await;
        fuzz::chunks(data).await;
        fuzz::framing(data).await;
    });
});
