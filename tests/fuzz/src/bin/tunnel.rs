//! Fuzz target for the headers, chunks and datagrams of mesh tunnels. A malicious member must not
//! reach anything but a published target.
#![no_main]

use libfuzzer_sys::fuzz_target;
use peer_mesh::fuzz;
use std::sync::LazyLock;
use tokio::runtime::{Builder, Runtime};

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("failed to build the runtime")
});

fuzz_target!(|data: &[u8]| {
    RUNTIME.block_on(async {
        fuzz::tunnel(data).await;
        fuzz::chunks(data).await;
        fuzz::framing(data).await;
    });
});
