//! `peer leave`: drains the local node and removes it from the cluster.
//!
//! The agent then erases the node's keys and state. It exits, or returns to *standby*, where it
//! waits to create or join another cluster.

mod drain;

use super::client::{ApiError, ApiResult, Client, POLL_INTERVAL, node_path, with_query};
use super::console::Console;
use super::error::CliError;
use clap::Args;
use drain::{check_other_node_is_up, check_quorum, drain, drained_hint};
use peer_api_types::{ClusterStatus, ErrorCode, NodeRole, UpdateResponse};
use peer_model::units::Nanos;
use std::time::{Duration, Instant};

const EXAMPLES: &str = "\
Examples:
  peer leave                              drain the node, then leave
  peer leave --timeout 2m                 fail after 2 minutes; the node stays drained
  peer leave --force                      leave immediately, even as the last node";

/// Remove this node from the cluster
///
/// The agent stops the node's tasks and erases its keys and its copy of the cluster state. Volumes
/// are kept. Without a quorum, only --force works, and the node stays listed in the cluster until
/// you remove it there with `peer node rm`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LeaveArgs {
    /// Leave without draining, even if this is the last node or there is no quorum
    #[arg(short, long)]
    force: bool,
    /// Maximum time to wait for the tasks to move (default: no limit)
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Nanos>,
}

/// How long to wait for the agent to exit. It exits once its containers have stopped, or after 30 s
/// at the latest.
const EXIT_TIMEOUT: Duration = Duration::from_secs(40);
/// How long to wait for a node that has just joined to discover the other nodes.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of the agent after its node was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AgentState {
    Exited,
    /// The agent is waiting to create or join another cluster.
    OnStandby,
    Running,
}

/// Runs `peer leave`.
pub async fn leave(
    args: &LeaveArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let status = status_after_discovery(client).await?;
    let id = &status.node.id;
    let name = &status.node.hostname;
    if !args.force {
        check_may_leave(&status)?;
    }

    // The agent exits after the removal, so a retry could not reach it.
    let without_retries = client.without_retries();

    // A worker cannot change its own availability, so it is never drained.
    let skips_drain = args.force || status.role == NodeRole::Worker;
    let removal = if skips_drain {
        without_retries.post_empty("/swarm/leave?force=1").await
    } else {
        check_quorum(&status)?;
        check_other_node_is_up(&status)?;
        let version = drain(id, name, args, client, console).await?.to_string();

        // Unlike the request above, this one fails if the node has been reactivated or has become
        // the last node meanwhile.
        let query = [("force", "1"), ("version", &version)];
        without_retries
            .delete(&with_query(&node_path(id), &query))
            .await
    };

    // Another client has changed the node since the drain, and may have reactivated it.
    if let Err(error) = &removal
        && error.is(ErrorCode::OutOfSequence)
    {
        let message = format!("{name} has not left the cluster: another client changed the node");
        return Err(CliError::new(message).hint("to try again: peer leave"));
    }

    let agent_state = match confirm_removal(removal, client, console).await {
        Ok(agent_state) => agent_state,
        Err(error) if skips_drain || error.hint_text().is_some() => return Err(error),
        Err(error) => return Err(error.hint(drained_hint(name))),
    };

    console.line(&format!("Node {name} left the cluster."))?;
    console.note(next_steps(agent_state, &status));
    Ok(())
}

fn is_last_node(status: &ClusterStatus) -> bool {
    status.nodes.total <= 1
}

/// Fails if this node can leave only with `--force`.
fn check_may_leave(status: &ClusterStatus) -> Result<(), CliError> {
    let name = &status.node.hostname;

    if is_last_node(status) {
        return Err(CliError::new(format!(
            "{name} is the last node: leaving deletes the cluster and all its services"
        ))
        .hint("to leave anyway: peer leave --force"));
    }

    if status.role == NodeRole::Worker && status.tasks_running_here > 0 {
        let message = format!("{name} still runs tasks, and a worker cannot drain itself");
        return Err(CliError::new(message).hint(format!(
            "on a full node, run: peer node update --availability drain {name}\n\
             to leave immediately: peer leave --force"
        )));
    }

    Ok(())
}

/// Checks the result of the request that removes the node, and waits for its agent to exit.
async fn confirm_removal(
    removal: ApiResult<UpdateResponse>,
    client: &Client,
    console: &mut Console,
) -> Result<AgentState, CliError> {
    let response = match removal {
        Ok(response) => response,
        Err(error) => return confirm_despite_error(error, client).await,
    };

    // Without a quorum, a warning reports that the cluster still lists the node.
    console.print_warnings(&response.warnings);

    let agent_state = wait_for_exit(client).await;
    if agent_state == AgentState::Running {
        console.warn(
            "the node has left, but its agent is still running; if it does not exit soon: \
             systemctl stop peer",
        );
    }

    Ok(agent_state)
}

/// Returns the agent's state if the request has failed only because the agent left the cluster
/// before it could respond. Otherwise fails with `error`.
async fn confirm_despite_error(error: ApiError, client: &Client) -> Result<AgentState, CliError> {
    // An agent that still responds has refused the removal, unless the outcome is unknown.
    let is_refusal = error.body().is_some() && !error.is(ErrorCode::OutcomeUnknown);
    if is_refusal && client.get_text("/peer/status").await.is_ok() {
        return Err(error.into());
    }

    let may_have_exited = matches!(
        error,
        ApiError::Unreachable { sent: true, .. } | ApiError::Rejected { status: 503, .. }
    );
    if !may_have_exited {
        return Err(error.into());
    }

    match wait_for_exit(client).await {
        AgentState::Running => Err(error.for_single_attempt().into()),
        agent_state => Ok(agent_state),
    }
}

/// Explains how the machine can become a node again. `status` is from before it left.
fn next_steps(agent_state: AgentState, status: &ClusterStatus) -> &'static str {
    if agent_state == AgentState::OnStandby {
        "The agent is now on standby. Use docker swarm join or docker swarm init to make it a \
         cluster member again."
    } else if is_last_node(status) {
        "To create a new cluster on this machine, delete the file left-cluster in the data \
         directory and run: peer start"
    } else {
        "To rejoin, delete the file left-cluster in the data directory and run: \
         peer start --join HOST --token TOKEN\n\
         Run `peer token` on another node to get HOST and TOKEN."
    }
}

/// Returns the agent's status once it has discovered its cluster, or after [`DISCOVERY_TIMEOUT`].
///
/// A node that has just joined lists only itself, and no voters (the nodes that elect the leader).
/// The real last node of a cluster also lists only itself, but is a voter.
async fn status_after_discovery(client: &Client) -> ApiResult<ClusterStatus> {
    let started = Instant::now();
    loop {
        let status: ClusterStatus = client.get("/peer/status").await?;
        let is_voter = status.voters.iter().any(|voter| voter.id == status.node.id);
        let discovered = is_voter || status.nodes.total > 1;
        if discovered || started.elapsed() >= DISCOVERY_TIMEOUT {
            return Ok(status);
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Polls the agent until it has exited or is on standby, for at most [`EXIT_TIMEOUT`].
async fn wait_for_exit(client: &Client) -> AgentState {
    let started = Instant::now();
    while started.elapsed() < EXIT_TIMEOUT {
        match client.get_text("/peer/status").await {
            Err(ApiError::Unreachable { .. }) => return AgentState::Exited,
            Err(error) if error.is(ErrorCode::Standby) => return AgentState::OnStandby,
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    AgentState::Running
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console, error_response};
    use peer_api_types::ErrorBody;
    use serde_json::json;

    fn args(force: bool) -> LeaveArgs {
        LeaveArgs {
            force,
            timeout: None,
        }
    }

    #[tokio::test]
    async fn last_node_requires_force() {
        let agent = FakeAgent::start(|_| {
            let node = json!({ "ID": "n1", "Hostname": "node1" });
            (
                200,
                json!({ "Node": node, "Nodes": { "Total": 1 }, "Voters": [node] }),
            )
        });
        let (mut console, _, _) = console(false);
        let error = leave(&args(false), &agent.client(), &mut console)
            .await
            .unwrap_err();
        assert_eq!(
            error.hint_text(),
            Some("to leave anyway: peer leave --force")
        );
        assert_eq!(agent.requests(), ["GET /peer/status"]);
    }

    #[tokio::test]
    async fn leave_of_only_live_node_fails_before_drain() {
        let agent = FakeAgent::start(|_| {
            let nodes = json!({ "Total": 2, "Ready": 1, "Down": 1 });
            let voters = json!([{ "ID": "n1" }]);
            let status = json!({ "Nodes": nodes, "Voters": voters, "Quorum": true });
            (200, status)
        });
        let (mut console, _, _) = console(false);

        let error = leave(&args(false), &agent.client(), &mut console)
            .await
            .unwrap_err();

        assert!(error.message().ends_with("no other node is up"), "{error}");
        assert_eq!(agent.requests(), ["GET /peer/status"]);
    }

    #[tokio::test]
    async fn leave_without_quorum_fails_at_once() {
        let agent = FakeAgent::start(|request| match request.path.as_str() {
            "/peer/status" => (
                200,
                json!({ "Nodes": { "Total": 3 }, "Voters": [{ "ID": "n2" }], "Quorum": false }),
            ),
            _ => (503, json!({ "message": "too few voters" })),
        });
        let (mut console, _, _) = console(false);
        let error = leave(&args(false), &agent.client(), &mut console)
            .await
            .unwrap_err();
        assert!(
            error.message().ends_with("the cluster has no quorum"),
            "{error}"
        );
        let error = leave(&args(true), &agent.client(), &mut console)
            .await
            .unwrap_err();
        assert!(error.message().contains("too few voters"), "{error}");
        let status = "GET /peer/status";
        assert_eq!(
            agent.requests(),
            [status, status, "POST /swarm/leave?force=1", status]
        );
    }

    #[tokio::test]
    async fn standby_agent_is_recognized_by_error_code() {
        let agent = FakeAgent::start(|_| {
            error_response(503, ErrorBody::new(ErrorCode::Standby, "any text"))
        });
        assert_eq!(wait_for_exit(&agent.client()).await, AgentState::OnStandby);
    }

    /// Regression test: a node that has just joined lists only itself. `lab faults joins`
    /// found this case.
    #[tokio::test]
    async fn new_node_is_not_mistaken_for_last_node() {
        let mut request_count = 0;
        let agent = FakeAgent::start(move |request| {
            request_count += 1;
            let node_count = if request_count < 3 { 1 } else { 4 };
            match request.path.as_str() {
                "/peer/status" => (
                    200,
                    json!({ "Node": { "ID": "n1" }, "Nodes": { "Total": node_count }, "Voters": [] }),
                ),
                _ => (500, json!({ "message": "end of test" })),
            }
        });
        let (mut console, _, _) = console(false);
        let error = leave(&args(false), &agent.client(), &mut console)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("end of test"), "{error}");
        assert_eq!(
            agent.requests(),
            [
                "GET /peer/status",
                "GET /peer/status",
                "GET /peer/status",
                "GET /peer/nodes/n1/drain-plan"
            ]
        );
    }

    #[tokio::test]
    async fn leave_drains_node_before_removing_it() {
        let mut polls = 0;
        let mut availability = "active";
        let mut removed = false;
        let agent = FakeAgent::start(move |request| {
            match (request.method.as_str(), request.path.as_str()) {
                ("GET", "/peer/status") if removed => (503, json!({ "message": "stopping" })),
                ("GET", "/peer/status") => (
                    200,
                    json!({ "Node": { "ID": "n1", "Hostname": "node1" }, "Nodes": { "Total": 3 } }),
                ),
                ("GET", "/nodes/n1") => (
                    200,
                    json!({ "ID": "n1", "Version": { "Index": 3 }, "Spec": { "Availability": availability } }),
                ),
                ("POST", "/nodes/n1/update?force=1&version=3") => {
                    assert_eq!(request.body["Availability"], "drain");
                    availability = "drain";
                    (200, json!({}))
                }
                ("GET", "/peer/nodes/n1/drain-plan") => {
                    polls += 1;
                    let tasks = json!({ "Service": "web", "Tasks": 1, "Effect": "stops" });
                    (200, json!(Vec::from_iter((polls <= 2).then_some(tasks))))
                }
                ("DELETE", "/nodes/n1?force=1&version=3") => {
                    removed = true;
                    // The agent sometimes stops before it can confirm the removal.
                    (503, json!({ "message": "the agent is stopping" }))
                }
                other => panic!("{other:?}"),
            }
        });
        let (mut console, out, err) = console(false);
        let client = agent.client();
        let args = args(false);
        // Simulate the agent exiting after the removal.
        let agent_exit = async {
            while !agent
                .requests()
                .iter()
                .any(|request| request.starts_with("DELETE"))
            {
                tokio::task::yield_now().await;
            }
            std::fs::remove_file(agent.socket()).unwrap();
        };
        let (result, ()) = tokio::join!(leave(&args, &client, &mut console), agent_exit);
        result.unwrap();
        assert!(
            err.text().contains("peer start --join HOST --token TOKEN"),
            "{}",
            err.text()
        );
        assert_eq!(out.text(), "Node node1 left the cluster.\n");
        assert!(
            err.text()
                .starts_with("node1: draining, 1 task remaining\n")
        );
    }
}
