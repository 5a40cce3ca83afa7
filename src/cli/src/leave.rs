//! `peer leave`: drains the local node and removes it from the cluster.
//!
//! The agent then exits or returns to standby.

use super::client::{Answer, ApiError, Client, with_query};
use super::console::Console;
use super::error::CliError;
use super::units::Nanos;
use super::json::{items, number, put, text};
use super::{node, progress, service};
use clap::Args;
use peer_api_types::ON_STANDBY;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const EXAMPLES: &str = "\
Examples:
  peer leave                              drain the node, then leave
  peer leave --timeout 2m                 fail after 2 minutes; the node stays drained
  peer leave --force                      leave immediately, even as the last node";

/// Remove this node from the cluster
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LeaveArgs {
    /// Leave without draining, even if this is the last node
    #[arg(short, long)]
    force: bool,
    /// Maximum time to wait for the tasks to move (default: no limit)
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Nanos>,
}

/// How long to wait for the agent to exit. It exits once its containers have stopped, or after 30 s
/// at the latest.
const END_TIMEOUT: Duration = Duration::from_secs(40);
/// If no task has moved for this long, the command prints why the replacements are pending.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// How long to wait for a node that has just joined to discover the other nodes.
const HEARS_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `peer leave`.
pub async fn leave(args: &LeaveArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let status = status(client).await?;
    let (id, name) = (text(&status, "/Node/ID"), text(&status, "/Node/Hostname"));
    if number(&status, "/Nodes/Total") <= 1 && !args.force {
        return Err(CliError::new(format!(
            "{name} is the last node: leaving deletes the cluster and all its services"
        ))
        .hint("to leave anyway: peer leave --force"));
    }
    if !args.force {
        drain(id, name, args, client, console).await?;
    }
    let removal = client.delete(&with_query(&node::path(id), &[("force", "1")])).await;
    let in_doubt = match removal {
        Ok(answer) => {
            service::tell_warnings(&answer, console);
            None
        }
        // The agent may have exited before it could respond.
        Err(error @ (ApiError::Unreachable { sent: true, .. } | ApiError::Refused { status: 503, .. })) => Some(error),
        Err(error) => return Err(error.into()),
    };
    let now = ended(client).await;
    match (now, in_doubt) {
        (Now::Ended | Now::OnStandby, _) => {}
        (Now::Answers, Some(error)) => return Err(error.into()),
        (Now::Answers, None) => {
            console.warn(
                "the node has left, but its agent is still running; if it does not exit soon: systemctl stop peer",
            );
        }
    }
    console.line(&format!("Node {name} left the cluster."))?;
    let last = number(&status, "/Nodes/Total") <= 1;
    console.note(match (now, last) {
        (Now::OnStandby, _) => "The agent is now on standby. Use docker swarm join or docker swarm init to make it a cluster member again.",
        (_, true) => "To create a new cluster on this machine: peer start --data-dir DIR, with an empty DIR.",
        (_, false) => "To rejoin: peer start --join HOST --token TOKEN --data-dir DIR, with an empty DIR.\nRun `peer token` on another node to get HOST and TOKEN.\nThe old data directory belongs to the removed node and can be deleted.",
    });
    Ok(())
}

/// Returns the agent's status once it has discovered its cluster, or after [`DISCOVERY_TIMEOUT`].
///
/// A node that has just joined lists only itself and no voters. The real last node of a cluster
/// also lists only itself, but is a voter.
async fn status(client: &Client) -> Answer<Value> {
    let began = Instant::now();
    loop {
        let status = client.get("/peer/status").await?;
        let votes = items(&status["Voters"]).iter().any(|voter| text(voter, "/ID") == text(&status, "/Node/ID"));
        let knows = votes || number(&status, "/Nodes/Total") > 1;
        if knows || began.elapsed() >= HEARS_TIMEOUT {
            return Ok(status);
        }
        tokio::time::sleep(progress::POLL).await;
    }
}

/// The state of the agent after its node was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Now {
    Ended,
    /// The agent is waiting to create or join another cluster.
    OnStandby,
    Answers,
}

async fn drain(id: &str, name: &str, args: &LeaveArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    node::update(
        id,
        |spec| {
            put(spec, "Availability", "drain");
            Ok(())
        },
        client,
        console,
    )
    .await?;
    let stays = format!("the node stays drained; reactivate it with: peer node update --availability active {name}");
    let moved = tokio::select! {
        moved = empty(id, args.timeout, client, console) => moved?,
        _ = tokio::signal::ctrl_c() => {
            console.note(&stays);
            return Err(CliError::interrupted());
        }
    };
    if moved {
        return Ok(());
    }
    Err(CliError::new(format!("timed out: {name} still runs tasks and has not left the cluster")).hint(stays))
}

/// Waits until no task runs on the node. Returns false on timeout.
async fn empty(id: &str, timeout: Option<Nanos>, client: &Client, console: &mut Console) -> Result<bool, CliError> {
    let began = Instant::now();
    let (mut said, mut since, mut told) = (None, began, false);
    loop {
        let left = running(id, client).await?;
        if said != Some(left) {
            let tasks = if left == 1 { "1 task".to_owned() } else { format!("{left} tasks") };
            console.line(&format!("draining: {tasks} remaining"))?;
            (said, since) = (Some(left), Instant::now());
        }
        if left == 0 {
            return Ok(true);
        }
        if !told && since.elapsed() >= STUCK_AFTER {
            told = true;
            let waiting = waiting(client).await?;
            waiting.iter().for_each(|why| console.note(why));
            if !waiting.is_empty() {
                console.note(
                    "these tasks stay on this node until another node can run them; to leave without waiting: peer leave --force",
                );
            }
        }
        if timeout.is_some_and(|timeout| began.elapsed() >= Duration::from_nanos(timeout.0)) {
            return Ok(false);
        }
        tokio::time::sleep(progress::POLL).await;
    }
}

async fn running(id: &str, client: &Client) -> Answer<usize> {
    let filters = json!({ "node": { id: true } }).to_string();
    let tasks = client.get(&with_query("/tasks", &[("filters", &filters)])).await?;
    const ENDED: [&str; 6] = ["complete", "shutdown", "failed", "rejected", "remove", "orphaned"];
    Ok(items(&tasks).iter().filter(|task| !ENDED.contains(&text(task, "/Status/State"))).count())
}

/// Returns the reasons why tasks have not been assigned to a node.
async fn waiting(client: &Client) -> Answer<BTreeSet<String>> {
    let filters = json!({ "desired-state": { "running": true, "ready": true } }).to_string();
    let tasks = client.get(&with_query("/tasks", &[("filters", &filters)])).await?;
    let homeless = items(&tasks).iter().filter(|task| text(task, "/NodeID").is_empty());
    let why = homeless.map(|task| match text(task, "/Status/Err") {
        "" => text(task, "/Status/Message").to_owned(),
        why => why.to_owned(),
    });
    Ok(why.filter(|why| !why.is_empty()).collect())
}

async fn ended(client: &Client) -> Now {
    let began = Instant::now();
    while began.elapsed() < END_TIMEOUT {
        match client.get("/peer/status").await {
            Err(ApiError::Unreachable { .. }) => return Now::Ended,
            Err(ApiError::Refused { message, .. }) if message.starts_with(ON_STANDBY) => return Now::OnStandby,
            _ => {}
        }
        tokio::time::sleep(progress::POLL).await;
    }
    Now::Answers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console};

    fn args(force: bool) -> LeaveArgs {
        LeaveArgs { force, timeout: None }
    }

    #[tokio::test]
    async fn the_last_node_leaves_only_by_force() {
        let agent = FakeAgent::start(|_| {
            let me = json!({ "ID": "n1", "Hostname": "node1" });
            (200, json!({ "Node": me, "Nodes": { "Total": 1 }, "Voters": [me] }))
        });
        let (mut console, _, _) = console(false);
        let error = leave(&args(false), &agent.client(), &mut console).await.unwrap_err();
        assert_eq!(error.hint_text(), Some("to leave anyway: peer leave --force"));
        assert_eq!(agent.asked(), ["GET /peer/status"]);
    }

    /// Regression test for a failure in `lab faults joins`.
    #[tokio::test]
    async fn a_node_that_has_just_joined_is_not_taken_for_the_last_one() {
        let mut asked = 0;
        let agent = FakeAgent::start(move |request| {
            asked += 1;
            let known = if asked < 3 { 1 } else { 4 };
            match request.path.as_str() {
                "/peer/status" => (200, json!({ "Node": { "ID": "n1" }, "Nodes": { "Total": known }, "Voters": [] })),
                _ => (500, json!({ "message": "end of test" })),
            }
        });
        let (mut console, _, _) = console(false);
        let error = leave(&args(false), &agent.client(), &mut console).await.unwrap_err();
        assert!(error.to_string().contains("end of test"), "{error}");
        assert_eq!(agent.asked(), ["GET /peer/status", "GET /peer/status", "GET /peer/status", "GET /nodes/n1"]);
    }

    #[tokio::test]
    async fn tasks_move_before_the_node_goes() {
        let mut polls = 0;
        let mut gone = false;
        let agent = FakeAgent::start(move |request| match (request.method.as_str(), request.path.as_str()) {
            ("GET", "/peer/status") if gone => (503, json!({ "message": "stopping" })),
            ("GET", "/peer/status") => {
                (200, json!({ "Node": { "ID": "n1", "Hostname": "node1" }, "Nodes": { "Total": 3 } }))
            }
            ("GET", "/nodes/n1") => {
                (200, json!({ "ID": "n1", "Version": { "Index": 3 }, "Spec": { "Availability": "active" } }))
            }
            ("POST", "/nodes/n1/update?version=3") => {
                assert_eq!(request.body["Availability"], "drain");
                (200, json!({}))
            }
            ("GET", r#"/tasks?filters={"node":{"n1":true}}"#) => {
                polls += 1;
                let state = if polls == 1 { "running" } else { "shutdown" };
                (200, json!([{ "Status": { "State": state } }, { "Status": { "State": "failed" } }]))
            }
            ("DELETE", "/nodes/n1?force=1") => {
                gone = true;
                // The agent sometimes stops before it can confirm the removal.
                (503, json!({ "message": "the agent is stopping" }))
            }
            other => panic!("{other:?}"),
        });
        let (mut console, out, err) = console(false);
        let (client, args) = (agent.client(), args(false));
        // Simulate the agent exiting after the removal.
        let ends = async {
            while !agent.asked().iter().any(|asked| asked.starts_with("DELETE")) {
                tokio::task::yield_now().await;
            }
            std::fs::remove_file(agent.socket()).unwrap();
        };
        let (result, ()) = tokio::join!(leave(&args, &client, &mut console), ends);
        result.unwrap();
        assert!(err.text().contains("peer start --join HOST --token TOKEN --data-dir DIR"), "{}", err.text());
        assert_eq!(
            out.text(),
            "draining: 1 task remaining\ndraining: 0 tasks remaining\nNode node1 left the cluster.\n"
        );
    }
}
