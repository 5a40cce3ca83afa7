//! A service that runs `backend.py`, for the tests that need more than the greeter.

use super::pebble::MockDns;
use super::site::{HOST, Site};
use netsim_lab::busybox_image;
use std::path::Path;

/// Debian's interpreter, which has Debian's libraries.
pub const PYTHON: &str = "/usr/bin/python3";
/// The directory of the Python programs.
pub const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/https");

/// Creates the service `backend` on node 2, and waits until every node serves it. [`HOST`] has its
/// HTTP server at `/`, its WebSocket server at `/ws`, and its gRPC service.
pub fn create_backend(site: &Site) {
    let dns = MockDns::start(site.lab);
    dns.point_at(2);

    // The container borrows the host's interpreter, so that the test needs no further image.
    let mut mounts = format!("--mount type=bind,src={SCRIPTS},dst=/scripts,readonly");
    for dir in ["/usr", "/lib", "/lib64"] {
        if Path::new(dir).exists() {
            mounts += &format!(" --mount type=bind,src={dir},dst={dir},readonly");
        }
    }

    site.peer(&format!(
        "service create -q --name backend --constraint node.hostname==node2 {mounts} \
         --update-monitor 500ms \
         --route host={HOST},target=8001 \
         --route host={HOST},path=/ws,target=8002 \
         --route host={HOST},path=/test.Echo,target=8003,protocol=h2c \
         {} {PYTHON} /scripts/backend.py",
        busybox_image()
    ));
    site.wait_served(HOST);
}
