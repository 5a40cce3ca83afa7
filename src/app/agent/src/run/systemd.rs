//! Detection of a machine's shutdown, which the agent handles differently from its own stop.

use anyhow::Context;
use std::time::Duration;

/// How long systemd may take to report whether the machine is shutting down.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true if systemd is shutting the machine down, or rebooting it.
pub(super) async fn is_machine_shutting_down() -> bool {
    if !std::path::Path::new("/run/systemd/system").exists() {
        return false;
    }

    match query_system_shutdown().await {
        Ok(is_shutting_down) => is_shutting_down,
        Err(error) => {
            tracing::warn!(
                "cannot check whether the machine is shutting down, so its tasks are neither \
                 moved nor stopped: {error:#}"
            );
            false
        }
    }
}

async fn query_system_shutdown() -> anyhow::Result<bool> {
    let command = tokio::process::Command::new("systemctl")
        .arg("is-system-running")
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(SYSTEMCTL_TIMEOUT, command)
        .await
        .context("systemctl did not respond")?
        .context("cannot run systemctl")?;

    is_stopping_state(&output.stdout).with_context(|| {
        let error = String::from_utf8_lossy(&output.stderr);
        format!("systemctl reported no state: {}", error.trim())
    })
}

/// Interprets the output of `systemctl is-system-running`. Returns `None` if the command has
/// failed. Its exit status does not show that, because it is zero only for the state `running`.
fn is_stopping_state(output: &[u8]) -> Option<bool> {
    match output.trim_ascii() {
        b"" | b"unknown" | b"offline" => None,
        state => Some(state == b"stopping"),
    }
}

#[cfg(test)]
mod tests {
    use super::is_stopping_state;

    #[test]
    fn failure_of_systemctl_differs_from_a_running_system() {
        assert_eq!(is_stopping_state(b"stopping\n"), Some(true));
        assert_eq!(is_stopping_state(b"degraded\n"), Some(false));
        assert_eq!(is_stopping_state(b"unknown\n"), None);
        assert_eq!(is_stopping_state(b""), None);
    }
}
