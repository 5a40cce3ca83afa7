//! The tunnel on the kernel's WireGuard, which the host may lack.

use crate::machines::REPOSITORY;
use std::process::Command;

/// The prefixes of the variables that describe this test's package. Build scripts depend on some of
/// them, so the script's Cargo would rebuild the workspace if it inherited them.
const PACKAGE_VARIABLES: [&str; 2] = ["CARGO_PKG_", "CARGO_MANIFEST_"];

/// Runs the ignored tests of `peer-tunnel` on one small machine, which is not part of the cluster.
#[test]
fn tunnel_tests_pass_on_kernel_wireguard() {
    let mut script = Command::new(format!("{REPOSITORY}/scripts/test-kernel-wireguard"));
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if PACKAGE_VARIABLES
            .iter()
            .any(|prefix| text.starts_with(prefix))
        {
            script.env_remove(&name);
        }
    }

    let status = script.status().unwrap();
    assert!(status.success(), "{status}");
}
