//! The steps on one host: the operator's command, the reboot, and the return of its agent.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::hosts::members::STABLE_FOR;
use crate::hosts::shell::HostShell;
use crate::hosts::{proof, wait_until_healthy};
use peer_api_types::{Node, NodeRole, UnlockKeyResponse};
use ring::rand::SystemRandom;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How long a host may take to stop its tasks, to boot, and to start its agent.
const BOOT_TIMEOUT: Duration = Duration::from_mins(20);

/// The pause between two logins. It stays below the rate that `ufw limit` permits.
const LOGIN_INTERVAL: Duration = Duration::from_secs(7);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the id of this machine's boot, if it runs Linux.
pub fn own_boot_id() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned())
}

/// Runs `command` as root, and prints its output. Fails unless it exits with 0.
pub async fn run_command(
    shell: &mut HostShell,
    command: &str,
    console: &mut Console,
) -> Result<(), CliError> {
    console.note(&format!("{}: running the command", shell.name));
    shell
        .upload("command", command.len() as u64, command.as_bytes())
        .await?;
    shell.step("start_command", &[]).await?;

    let mut next_line = 1;
    loop {
        let output = shell
            .step("command_output", &[&next_line.to_string()])
            .await?;
        let mut lines = output.split('\n');
        let status = lines.next().unwrap_or_default();

        let first_line = next_line;
        for line in lines {
            console.note(&format!("{} {}", shell.name, line.replacen('|', "| ", 1)));
            next_line += 1;
        }

        match status {
            _ if next_line > first_line => {}
            "running" => sleep(POLL_INTERVAL).await,
            "0" => return Ok(()),
            status => {
                let reason = format!("the command has failed with the exit status {status}");
                return Err(shell.error(&reason));
            }
        }
    }
}

/// Reboots the host of the node `id`, replaces `shell`, and waits until the node is healthy.
pub async fn reboot(
    shell: &mut HostShell,
    id: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    // A locked agent cannot prove its identity, and the cluster may have no quorum without it. The
    // key is read before the node's record, so that it is not newer than the role.
    let UnlockKeyResponse { unlock_key } = client.get("/swarm/unlockkey").await?;
    let node: Node = proof::verify_host(shell, id, client).await?;

    let secret = ring::rand::generate::<[u8; 32]>(&SystemRandom::new());
    let secret = secret.map_err(|_| CliError::new("the system has no source of random numbers"))?;
    let secret = hex::encode(secret.expose());

    console.note(&format!("{}: rebooting", shell.name));
    let old_boot = shell.step("boot_id", &[]).await?;
    let starting = shell.step("start_reboot", &[&secret]).await;
    starting.map_err(|error| error.hint("if --exec reboots the machine, remove that from it"))?;
    shell.end_input();

    let deadline = Instant::now() + BOOT_TIMEOUT;
    *shell = open_after_boot(shell, &old_boot, deadline).await?;
    if shell.step("take_reboot_secret", &[]).await? != secret {
        return Err(shell.error("another machine responds at its address"));
    }

    // A worker is not trusted with the key.
    if !unlock_key.is_empty() && node.spec.role == NodeRole::Manager {
        shell.set_unlock_key(&unlock_key).await?;
    }

    while shell.step("adopt_agent", &[]).await?.is_empty() {
        if Instant::now() >= deadline {
            let hint = "read its log on that host: journalctl -b -u peer -u docker";
            return Err(shell
                .error("its agent has not started after the boot")
                .hint(hint));
        }
        sleep(POLL_INTERVAL).await;
    }

    let status = wait_until_healthy(shell, Some(client), STABLE_FOR, console).await?;
    if status.node.id != id {
        return Err(shell.error("the host reports another node than before the reboot"));
    }
    Ok(())
}

/// Opens a shell on the host of `old`, once it has booted again.
async fn open_after_boot(
    old: &HostShell,
    old_boot: &str,
    deadline: Instant,
) -> Result<HostShell, CliError> {
    let destination = old.session.as_ref().map(|session| session.destination());

    loop {
        sleep(LOGIN_INTERVAL).await;

        let reason = match HostShell::open(old.name.clone(), destination.cloned()).await {
            Ok(mut shell) => match shell.step("boot_id", &[]).await {
                Ok(boot) if boot != old_boot => return Ok(shell),
                _ => "it has not shut down".to_owned(),
            },
            Err(error) => error.message().to_owned(),
        };

        if Instant::now() >= deadline {
            let minutes = BOOT_TIMEOUT.as_secs() / 60;
            return Err(old.error(&format!(
                "the host is not back after {minutes} minutes: {reason}"
            )));
        }
    }
}
