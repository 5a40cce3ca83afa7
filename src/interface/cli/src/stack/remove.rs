//! `peer stack rm`.

use super::target::{name_in_folder, parse_environment, parse_stack_name};
use super::{stack_error, stack_path, with_stack_filter};
use crate::client::{Client, POLL_INTERVAL, with_optional_query};
use crate::console::Console;
use crate::deletion::Scope;
use crate::error::{CliError, combine_errors};
use clap::Args;
use peer_api_types::{
    ErrorCode, Network, Node, NodeState, Object, ResourceKind, Service, Task, UpdateResponse,
    WarningCode,
};

/// Arguments of `peer stack rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    /// Names of the stacks, unless --environment selects one
    #[arg(
        value_name = "STACK",
        required_unless_present = "environment",
        conflicts_with = "environment",
        value_parser = parse_stack_name
    )]
    stacks: Vec<String>,
    /// Use the stack of this environment of the project in this folder, such as staging
    #[arg(short, long, value_name = "ENV", value_parser = parse_environment)]
    environment: Option<String>,
    /// Exit immediately; with --detach=false, wait until the tasks have stopped
    #[arg(
        short,
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = true
    )]
    detach: bool,
    /// Also delete the volumes, pushed images and variables, and wait for that
    #[arg(short, long)]
    volumes: bool,
    /// Do not ask for a confirmation
    #[arg(short, long, requires = "volumes")]
    yes: bool,
}

pub async fn rm(args: &RmArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut stacks = args.stacks.clone();
    if stacks.is_empty() {
        stacks.push(name_in_folder(args.environment.as_deref())?);
    }

    if args.volumes {
        for stack in &stacks {
            Scope::Stack(stack)
                .confirm(args.yes, client, console)
                .await?;
        }
    }

    let mut removed = Vec::new();
    let mut errors = Vec::new();
    for stack in &stacks {
        let objects = list_objects(stack, client).await?;

        let volumes = args.volumes.then_some("1");
        let path = with_optional_query(&stack_path(stack), &[("volumes", volumes)]);
        match client.delete(&path).await {
            Ok(response) => {
                removed.push(stack);
                let kept = list_objects(stack, client).await?;
                for object in objects.iter().filter(|it| !kept.contains(it)) {
                    console.line(&format!("Removing {object}"))?;
                }
                errors.extend(report_warnings(&response, stack, console));
            }
            Err(error) => {
                // Only a refusal concerns one stack. Any other failure would affect all.
                let affects_all = error.body().is_none() || error.is(ErrorCode::NoQuorum);
                errors.push(stack_error(error, stack));
                if affects_all {
                    return combine_errors(errors);
                }
            }
        }
    }

    if args.volumes {
        for stack in &removed {
            let result = Scope::Stack(stack).wait(client).await;
            errors.extend(result.err().map(|error| error.about(stack)));
        }
    }
    if !args.detach {
        for stack in removed {
            errors.extend(wait_until_stopped(stack, client, console).await.err());
        }
    }
    combine_errors(errors)
}

/// Returns the kind and the name of each object of a stack.
async fn list_objects(stack: &str, client: &Client) -> Result<Vec<String>, CliError> {
    let mut objects = Vec::new();
    for kind in [
        ResourceKind::Service,
        ResourceKind::Secret,
        ResourceKind::Config,
        ResourceKind::Network,
    ] {
        for name in names_of(&kind, stack, client).await? {
            objects.push(format!("{kind} {name}"));
        }
    }
    Ok(objects)
}

/// Prints the warnings of a removal. Returns an error for each object that remains in use.
fn report_warnings(response: &UpdateResponse, stack: &str, console: &mut Console) -> Vec<CliError> {
    let mut in_use = Vec::new();
    for warning in response.warnings.to_vec() {
        if warning.code == WarningCode::InUse {
            let hint = format!("remove what uses it, and then repeat: peer stack rm {stack}");
            in_use.push(CliError::new(warning.message).hint(hint));
        } else {
            console.warn(&warning.message);
        }
    }
    in_use
}

/// Returns the names of the stack's services, networks, secrets or configs.
async fn names_of(
    kind: &ResourceKind,
    stack: &str,
    client: &Client,
) -> Result<Vec<String>, CliError> {
    let path = with_stack_filter(&format!("/{kind}s"), stack);

    Ok(match kind {
        ResourceKind::Service => {
            let services: Vec<Service> = client.get(&path).await?;
            services.iter().map(|it| it.name().to_owned()).collect()
        }
        ResourceKind::Network => {
            let networks: Vec<Network> = client.get(&path).await?;
            networks.into_iter().map(|network| network.name).collect()
        }
        _ => {
            let objects: Vec<Object> = client.get(&path).await?;
            objects.iter().map(|it| it.name().to_owned()).collect()
        }
    })
}

/// Waits until the tasks of a removed stack have ended. Fails if only tasks on nodes that are not
/// ready remain, because those may never be reported as ended.
async fn wait_until_stopped(
    stack: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let path = with_stack_filter("/tasks", stack);

    loop {
        let mut tasks: Vec<Task> = client.get(&path).await?;
        tasks.retain(|task| !task.status.state.is_terminal());
        if tasks.is_empty() {
            return Ok(());
        }

        let nodes: Vec<Node> = client.get("/nodes").await?;
        if tasks.iter().all(|task| is_on_unready_node(task, &nodes)) {
            let message = format!(
                "stack {stack} was removed, but its tasks may still run on nodes that are not ready"
            );
            return Err(CliError::new(message)
                .hint("they stop when these nodes return; list the nodes with: peer node ls"));
        }

        let remaining = tasks.len();
        console.note_once(&format!(
            "Waiting for the tasks of stack {stack} to stop: {remaining} left"
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_on_unready_node(task: &Task, nodes: &[Node]) -> bool {
    nodes
        .iter()
        .any(|node| node.id == task.node_id && node.status.state != NodeState::Ready)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console, error_response, run_command};
    use peer_api_types::ErrorBody;
    use serde_json::json;

    #[tokio::test]
    async fn rm_prints_warnings_and_fails_for_object_in_use() {
        let agent = FakeAgent::start(|request| {
            if request.method == "GET" {
                return (200, json!([]));
            }

            let open = json!({ "Code": "general", "Message": "the port is open on node2" });
            let in_use = json!({ "Code": "in_use", "Message": "network n is in use" });
            (200, json!({ "PeerWarnings": [in_use, open] }))
        });

        let output = run_command("stack rm st", &agent).await;

        assert_eq!(output.err, "warning: the port is open on node2\n");
        assert_eq!(output.result.unwrap_err().message(), "network n is in use");
    }

    #[tokio::test]
    async fn rm_without_quorum_stops_at_first_stack() {
        let agent = FakeAgent::start(|request| match request.method.as_str() {
            "GET" => (200, json!([])),
            _ => error_response(503, ErrorBody::new(ErrorCode::NoQuorum, "no quorum")),
        });

        let output = run_command("stack rm a b", &agent).await;

        assert_eq!(output.result.unwrap_err().message(), "no quorum");
        assert_eq!(agent.requests().last().unwrap(), "DELETE /peer/stacks/a");
    }

    #[tokio::test]
    async fn attached_rm_waits_until_tasks_have_stopped() {
        let mut states = ["running", "running", "shutdown"].into_iter();
        let agent = FakeAgent::start(move |request| {
            if request.path.starts_with("/tasks") {
                return (200, json!([{ "Status": { "State": states.next() } }]));
            }
            match request.method.as_str() {
                "GET" => (200, json!([{ "ID": "a" }])),
                _ => (200, json!({})),
            }
        });

        let output = run_command("stack rm --detach=false st", &agent).await;

        let requests = agent.requests();
        let polls = requests.iter().filter(|line| line.contains("/tasks"));
        assert_eq!((output.result, polls.count()), (Ok(()), 3));
        assert_eq!(output.err.matches("to stop: 1 left").count(), 1);
    }

    #[tokio::test]
    async fn wait_for_task_on_down_node_fails() {
        let agent = FakeAgent::start(|request| {
            let task = json!({ "NodeID": "n", "Status": { "State": "running" } });
            let node = json!({ "ID": "n", "Status": { "State": "down" } });
            match request.path.as_str() {
                "/nodes" => (200, json!([node])),
                _ => (200, json!([task])),
            }
        });

        let error = wait_until_stopped("st", &agent.client(), &mut console(false).0)
            .await
            .unwrap_err();

        assert!(error.message().contains("may still run"));
    }
}
