//! The wait until a new instance accepts connections from other containers.

use super::{EXPOSED_PORT_WAIT, LoadError, UNKNOWN_PORT_WAIT};
use crate::backups::command::TaskCommand;
use crate::backups::container::{Inspected, TaskContainer};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A database opens its port shortly before it accepts connections.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Waits until the instance listens for other containers, or for as long as that is likely.
///
/// The usual images initialize their database with a temporary server that accepts only local
/// clients. It can pass a health check, and it stops in the middle of a load.
pub(super) async fn wait_for_port(
    container: &TaskContainer,
    inspected: &Inspected,
) -> Result<(), LoadError> {
    let mut exposed = inspected.config.exposed_ports.iter().flatten();
    let max_wait = if exposed.any(|(port, _)| port.ends_with("/tcp")) {
        EXPOSED_PORT_WAIT
    } else {
        UNKNOWN_PORT_WAIT
    };

    let started = Instant::now();
    while started.elapsed() < max_wait {
        let script = "cat /proc/net/tcp /proc/net/tcp6 2>/dev/null || true";
        if has_public_listener(&TaskCommand::output(container, script).await?) {
            sleep(SETTLE_TIME).await;
            break;
        }
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Returns true if the kernel's table of TCP sockets has a listener on all addresses.
pub(super) fn has_public_listener(table: &str) -> bool {
    const LISTENING: &str = "0A";

    table.lines().any(|line| {
        let fields = Vec::from_iter(line.split_whitespace());
        let [_, local, _, LISTENING, ..] = fields[..] else {
            return false;
        };

        // The address in `ADDRESS:PORT` has only zeros if it stands for all addresses.
        local.trim_start_matches('0').starts_with(':')
    })
}
