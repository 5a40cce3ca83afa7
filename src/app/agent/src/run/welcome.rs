//! The next steps that an agent prints after its first start.

use crate::Agent;
use std::io::IsTerminal;

/// Returns the next steps to print after a first start, or an empty string.
pub(super) async fn welcome_message(agent: &Agent) -> anyhow::Result<String> {
    if !agent.first_start {
        return Ok(String::new());
    }
    if !agent.created_cluster {
        return Ok(
            "This node has joined the cluster. See its nodes with: peer node ls\n".to_owned(),
        );
    }

    let addr = agent.addr;
    if !std::io::stdout().is_terminal() {
        // Redirected output may end up in a log, so it must not contain the token.
        return Ok(format!(
            "A new cluster of one node, {addr}, is up.\n\
             To add a node, get the join command with: peer token\n\
             To see the cluster: peer dashboard\n"
        ));
    }

    let token = agent.token().await?;
    let dashboard_hint = match &agent.dashboard_url {
        Some(link) => format!("To see the cluster, open:\n\n    {link}\n\n"),
        None => String::new(),
    };
    Ok(format!(
        "A new cluster of one node, {addr}, is up.\n\n\
         To add a node within the next hour, run on it:\n\n    \
         peer start --join {addr} --token {token}\n\n\
         {dashboard_hint}"
    ))
}

/// Returns the instructions for a new cluster with autolock, or an empty string.
pub(super) async fn autolock_message(agent: &Agent) -> anyhow::Result<String> {
    if !agent.created_cluster {
        return Ok(String::new());
    }
    let autolock = agent.handle.query(|core| core.query().autolock()).await?;
    let Some(key) = autolock.key() else {
        return Ok(String::new());
    };

    let advice = "Store it outside the cluster. Without it, a restarted node cannot start.";
    if !std::io::stdout().is_terminal() {
        // Redirected output may end up in a log, so it must not contain the key.
        return Ok(format!(
            "Autolock is on. Get the unlock key now with: peer unlock-key\n{advice}\n"
        ));
    }
    Ok(format!(
        "Autolock is on. The unlock key is:\n\n    {}\n\n{advice}\n",
        key.to_text()
    ))
}
