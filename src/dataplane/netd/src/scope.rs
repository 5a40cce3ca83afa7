//! The daemon's systemd scope.
//!
//! The daemon outlives the agent. In the agent's unit, systemd would report it as a left-over
//! process at every restart. A scope is a unit for a process that is already running. It ends with
//! that process, so nothing has to remove it.
//!
//! The move needs D-Bus. Without it, the daemon stays in the agent's unit.

use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The same weight as in `deploy/peer.service`.
const CPU_WEIGHT: u32 = 500;
/// How long systemd may take to accept the scope.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Moves the daemon to a scope of its own, if this process runs in the agent's unit. After a
/// failure, the daemon stays in that unit.
///
/// Reap `daemon` only afterwards, so that no other process can have its id.
pub async fn move_daemon(daemon: &Child) {
    let Some(pid) = daemon.id() else { return };
    if !runs_in_agent_unit() {
        return;
    }

    if let Err(error) = start_scope(pid).await {
        tracing::warn!(
            "cannot move the network daemon to its own systemd scope, so systemd will report it \
             as a left-over process, which is harmless: {error}"
        );
    }
}

/// Returns true if this process runs in the system's unit `peer.service`.
pub fn runs_in_agent_unit() -> bool {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    is_agent_unit(&cgroups)
}

/// Returns true if the contents of `/proc/self/cgroup` name the system's unit `peer.service`.
///
/// systemd's environment variables would not show that, because a shell or a test inherits them
/// from any service.
fn is_agent_unit(cgroups: &str) -> bool {
    cgroups
        .lines()
        .any(|line| line.ends_with("/peer.service") && !line.contains("/user@"))
}

async fn start_scope(pid: u32) -> io::Result<()> {
    let call = Command::new("busctl")
        .args(call_arguments(pid))
        .env_remove("PEER_TOKEN")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = timeout(CALL_TIMEOUT, call)
        .await
        .map_err(|_| io::Error::other("busctl did not respond"))?
        .map_err(|error| io::Error::other(format!("cannot run busctl: {error}")))?;

    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("busctl: {}", error.trim())));
    }
    Ok(())
}

/// Returns the arguments for `busctl`. See org.freedesktop.systemd1(5).
fn call_arguments(pid: u32) -> Vec<String> {
    // The scope of the previous daemon may still exist, so each daemon needs its own name.
    let name = format!("peer-net-{pid}.scope");
    let pid = pid.to_string();
    let weight = CPU_WEIGHT.to_string();

    let properties: [&[&str]; 5] = [
        &["Description", "s", "peer network daemon"],
        &["PIDs", "au", "1", pid.as_str()],
        // A shutdown then ends the daemon only after all services, so the containers keep their
        // network while they stop.
        &["DefaultDependencies", "b", "false"],
        &["CollectMode", "s", "inactive-or-failed"],
        &["CPUWeight", "t", weight.as_str()],
    ];
    let property_count = properties.len().to_string();

    let mut arguments = vec![
        "call",
        "org.freedesktop.systemd1",
        "/org/freedesktop/systemd1",
        "org.freedesktop.systemd1.Manager",
        "StartTransientUnit",
        "ssa(sv)a(sa(sv))",
        name.as_str(),
        "fail",
        property_count.as_str(),
    ];
    for property in properties {
        arguments.extend_from_slice(property);
    }

    // The number of auxiliary units.
    arguments.push("0");
    arguments.into_iter().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_agents_system_unit_gets_a_scope() {
        assert!(is_agent_unit("0::/system.slice/peer.service\n"));
        assert!(is_agent_unit(
            "2:cpu:/\n1:name=systemd:/system.slice/peer.service\n"
        ));

        assert!(!is_agent_unit("0::/\n"));
        assert!(!is_agent_unit("0::/system.slice/runner.service\n"));
        assert!(!is_agent_unit(
            "0::/user.slice/user-0.slice/user@0.service/app.slice/peer.service\n"
        ));
    }

    #[test]
    fn scope_has_the_daemon_and_the_weight_of_the_unit() {
        let call = call_arguments(42).join(" ");
        assert!(call.contains(" peer-net-42.scope fail 5 "), "{call}");
        assert!(call.contains(" PIDs au 1 42 "), "{call}");

        let unit = include_str!("../../../../deploy/peer.service");
        assert!(unit.contains(&format!("\nCPUWeight={CPU_WEIGHT}\n")));
    }
}
