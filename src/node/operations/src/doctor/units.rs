//! The checks of the systemd units of the agent and of Docker.
//!
//! A machine without systemd, or on which `systemctl` fails, has no findings.

use peer_api_types::{Check, Finding};
use std::path::Path;

const AGENT_UNIT: &str = "peer.service";
const ENGINE_UNIT: &str = "docker.service";
/// The sockets of the engine that [`ENGINE_UNIT`] runs.
const ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
/// The `StateDirectory` of the agent's unit.
const STATE_DIRECTORY: &str = "/var/lib/peer";
/// The exit status with which systemd reports that it cannot set up a `StateDirectory`.
const EXIT_STATE_DIRECTORY: &str = "238";

/// Checks that systemd can start the agent, and starts it at boot.
pub(super) async fn check(data_dir: &Path, engine_socket: Option<&Path>) -> Vec<Finding> {
    if !peer_netd::runs_in_agent_unit() {
        let finding = check_state_directory(data_dir).await;
        return finding.into_iter().collect();
    }

    let (agent, engine) = tokio::join!(
        check_enabled(Check::Agent, AGENT_UNIT),
        check_engine_enabled(engine_socket)
    );
    agent.into_iter().chain(engine).collect()
}

/// An enabled `docker.socket` is not enough, because the agent never starts the engine through it.
async fn check_engine_enabled(socket: Option<&Path>) -> Option<Finding> {
    if !ENGINE_SOCKETS.contains(&socket?.to_str()?) {
        return None;
    }

    check_enabled(Check::Engine, ENGINE_UNIT).await
}

async fn check_enabled(check: Check, unit: &str) -> Option<Finding> {
    let state = read_property(unit, "UnitFileState").await?;
    boot_finding(check, unit, &state)
}

/// Returns a warning if a unit with the `UnitFileState` `state` does not start at boot.
fn boot_finding(check: Check, unit: &str, state: &str) -> Option<Finding> {
    // With `enabled-runtime`, the link is in /run, which a reboot empties.
    if !matches!(state, "disabled" | "enabled-runtime" | "linked") {
        return None;
    }

    Some(Finding::warning(
        check,
        format!("{unit} is not enabled, so this node will run no tasks after a reboot"),
        format!("run `systemctl enable {unit}`"),
    ))
}

/// Reports a symbolic link that has made the unit fail. The agent never runs then, so its log does
/// not name the cause.
async fn check_state_directory(data_dir: &Path) -> Option<Finding> {
    if data_dir != Path::new(STATE_DIRECTORY) {
        return None;
    }

    let target = tokio::fs::read_link(STATE_DIRECTORY).await.ok()?;
    if read_property(AGENT_UNIT, "ExecMainStatus").await? != EXIT_STATE_DIRECTORY {
        return None;
    }

    Some(Finding::error(
        Check::Agent,
        format!(
            "{STATE_DIRECTORY} is a symbolic link, so systemd cannot start the agent \
             (238/STATE_DIRECTORY)"
        ),
        format!(
            "run `systemctl stop peer`, replace the link with a bind mount of {} in /etc/fstab, \
             and start the agent again",
            target.display()
        ),
    ))
}

async fn read_property(unit: &str, property: &str) -> Option<String> {
    let arguments = ["show", "--value", "--property", property, unit];
    let output = peer_linux::tool::run("systemctl", &arguments, "").await;
    Some(output.ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unit_that_does_not_start_at_boot_is_reported() {
        for state in ["disabled", "enabled-runtime"] {
            let finding = boot_finding(Check::Agent, AGENT_UNIT, state).unwrap();
            assert_eq!(finding.fix, "run `systemctl enable peer.service`");
        }

        // The state is empty if the unit does not exist.
        for state in ["enabled", "static", ""] {
            assert_eq!(boot_finding(Check::Engine, ENGINE_UNIT, state), None);
        }
    }
}
