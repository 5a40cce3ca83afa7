//! `peer node update`, `peer node promote` and `peer node demote`.
//!
//! The tasks of a bound volume cannot leave its node during a drain.

use super::drain::{self, Drain, Goal};
use super::no_such_node;
use crate::client::{Client, node_path, update_node};
use crate::console::Console;
use crate::error::CliError;
use crate::volumes;
use clap::Args;
use peer_api_types::{Availability, DrainEffect, Node, NodeRole, NodeSpec, NodeState, Volume};
use peer_model::units::Nanos;
use std::time::Duration;

const UPDATE_EXAMPLES: &str = "\
Examples:
  peer node update --availability drain --wait node4      move its tasks to other nodes
  peer node update --availability drain --wait --move-volumes node4
  peer node update --availability active node4
  peer node update --label-add zone=east --label-rm old node4";

/// Update a node's availability, labels or role
#[derive(Debug, Args)]
#[command(after_help = UPDATE_EXAMPLES)]
pub struct Update {
    /// Hostname or ID of the node
    #[arg(value_name = "NODE")]
    pub(super) node: String,
    /// Availability of the node: active, pause (no new tasks) or drain (no tasks)
    #[arg(long, value_name = "active|pause|drain")]
    #[arg(value_parser = ["active", "pause", "drain"], hide_possible_values = true)]
    pub(super) availability: Option<String>,
    /// Before a drain, move the volumes that are bound to the node; each task stops during its copy
    #[arg(long)]
    pub(super) move_volumes: bool,
    /// Drain the node even if a task has to stay on it, or stops without a replacement
    #[arg(long, conflicts_with = "wait")]
    pub(super) force: bool,
    /// Wait until the tasks of a drained node run elsewhere
    #[arg(long)]
    pub(super) wait: bool,
    /// Fail if the drain has not finished after this time (e.g. 5m); the node stays drained
    #[arg(long, value_name = "DURATION", requires = "wait")]
    pub(super) timeout: Option<Nanos>,
    /// Role of the node: full (or manager), or worker
    #[arg(long, value_name = "full|worker")]
    #[arg(value_parser = ["full", "manager", "worker"], hide_possible_values = true)]
    pub(super) role: Option<String>,
    /// Add or update a node label
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::flag_values::parse_pair)]
    pub(super) label_add: Vec<(String, String)>,
    /// Remove a node label
    #[arg(long, value_name = "KEY")]
    pub(super) label_rm: Vec<String>,
}

impl Update {
    /// Returns true if the flags change nothing.
    fn is_empty(&self) -> bool {
        self.availability.is_none()
            && self.role.is_none()
            && self.label_add.is_empty()
            && self.label_rm.is_empty()
    }

    /// Applies the flags to `spec`. Fails if a label to remove does not exist.
    fn edit(&self, spec: &mut NodeSpec) -> Result<(), CliError> {
        if let Some(availability) = &self.availability {
            spec.availability = availability.as_str().into();
        }
        if let Some(role) = &self.role {
            spec.role = if role == "worker" {
                NodeRole::Worker
            } else {
                NodeRole::Manager
            };
        }

        spec.labels.extend(self.label_add.iter().cloned());
        for key in &self.label_rm {
            if spec.labels.remove(key).is_none() {
                return Err(CliError::new(format!(
                    "cannot remove label {key}: node {} has no such label",
                    self.node
                )));
            }
        }

        Ok(())
    }
}

/// Runs `peer node update`.
pub(super) async fn run_update(
    args: &Update,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let is_drain = args.availability.as_deref() == Some("drain");
    for (flag, is_set) in [
        ("--move-volumes", args.move_volumes),
        ("--force", args.force),
        ("--wait", args.wait),
    ] {
        if is_set && !is_drain {
            return Err(CliError::usage(format!(
                "{flag} requires --availability drain"
            )));
        }
    }

    if args.is_empty() {
        let message = format!("node update {}: no changes specified", args.node);
        return Err(CliError::usage(message).hint(
            "use one or more of --availability active|pause|drain, --label-add KEY=VALUE and \
             --label-rm KEY",
        ));
    }

    if is_drain && (args.move_volumes || !args.force) {
        return drain_completely(args, client, console).await;
    }

    update_node(&args.node, |spec| args.edit(spec), client, console).await?;
    console.line(&args.node)?;

    if is_drain {
        explain_drain(&args.node, client, console).await;
    }
    Ok(())
}

/// Drains a node whose tasks can all leave, and waits for that with `--wait`.
async fn drain_completely(
    args: &Update,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let node: Node = client.get(&node_path(&args.node)).await?;
    let name = node.hostname();

    // Neither a wrong flag nor another task may fail the command after the volumes have moved.
    args.edit(&mut node.spec.clone())?;
    let mut plan = drain::plan(&node.id, client).await?;

    // The drain of a node that is down changes nothing for its tasks.
    if args.wait || !(args.force || node.is_down()) {
        let checked = drain::check_can_finish(name, &plan, args.move_volumes);
        checked.map_err(|error| with_force_hint(error, name))?;
    }
    if args.wait && node.spec.availability == Availability::Drain {
        plan.extend(drain::already_moved(client).await?);
    }

    // Moving first keeps each task running until its own volume is copied.
    if args.move_volumes {
        check_can_copy(&node, client).await?;

        let hint = format!(
            "{} was not drained; resolve this and repeat the command",
            args.node
        );
        let moving = volumes::move_all(&node.id, client, console);
        moving.await.map_err(|error| error.hint(hint))?;
    }

    update_node(&node.id, |spec| args.edit(spec), client, console).await?;
    if !args.wait {
        console.line(&args.node)?;
        explain_drain(&args.node, client, console).await;
        return Ok(());
    }

    for tasks in plan
        .iter()
        .filter(|it| it.effect == DrainEffect::Stops && it.are_all_replicas)
    {
        console.warn(&format!("{} stops: {}", tasks.service, tasks.reason));
    }

    let drain = Drain {
        id: &node.id,
        name,
        plan: &plan,
        goal: Goal::Empty,
        timeout: args.timeout.map(|Nanos(nanos)| Duration::from_nanos(nanos)),
    };
    let waited = drain.wait(client, console).await;
    waited.map_err(|error| drain::with_drained_hint(error, name))?;
    console.line(&args.node)
}

/// Adds the way to drain the node `name` anyway, after the error's own hint.
fn with_force_hint(error: CliError, name: &str) -> CliError {
    let own = error.hint_text().unwrap_or_default().to_owned();
    error.hint(format!(
        "{own}\nto move only the other tasks: peer node update --availability drain --force {name}"
    ))
}

/// Fails if the node has volumes, but is down.
async fn check_can_copy(node: &Node, client: &Client) -> Result<(), CliError> {
    if !node.is_down() || volumes::bound_to(&node.id, client).await?.is_empty() {
        return Ok(());
    }

    let message = format!("cannot move the volumes of {}: it is down", node.hostname());
    Err(CliError::new(message).hint(
        "start it; if it is lost, run `peer volume failover --force VOLUME` for a volume with a \
         standby, and `peer volume restore --all` for the others",
    ))
}

/// Prints what happens to the tasks and the volumes of a drained node. The update has already
/// succeeded, so a failed request only omits these notes.
async fn explain_drain(name: &str, client: &Client, console: &mut Console) {
    let Ok(node) = client.get::<Node>(&node_path(name)).await else {
        return;
    };
    let Ok(nodes) = client.get::<Vec<Node>>("/nodes").await else {
        return;
    };

    console.note(&drain_notice(name, node.is_down(), &nodes));
    for volume in volumes::bound_to(&node.id, client)
        .await
        .unwrap_or_default()
    {
        console.warn(&bound_volume_warning(&volume));
    }

    for tasks in drain::plan(&node.id, client).await.unwrap_or_default() {
        if tasks.effect == DrainEffect::Stays {
            console.warn(&format!(
                "{} stays on {name}: {}",
                tasks.service, tasks.reason
            ));
        }
    }
}

/// Describes what happens to the tasks of the drained `node`. `nodes` are all nodes.
pub(super) fn drain_notice(node: &str, is_down: bool, nodes: &[Node]) -> String {
    let has_destination = nodes.iter().any(|node| {
        node.spec.availability == Availability::Active && node.status.state == NodeState::Ready
    });

    if is_down && has_destination {
        format!("{node} is down: its tasks are replaced on other nodes, as after any node failure")
    } else if is_down {
        format!(
            "{node} is down, and its tasks cannot be replaced until another node is ready and \
             active (see: peer node ls)"
        )
    } else if has_destination {
        format!(
            "Moving the node's tasks according to each service's update policy; check progress \
             with: peer node ps {node}"
        )
    } else {
        "No other node can run tasks: this node keeps its tasks until another node is ready and \
         active (see: peer node ls)"
            .to_owned()
    }
}

fn bound_volume_warning(volume: &Volume) -> String {
    let Volume {
        name,
        hostname,
        services,
        ..
    } = volume;
    let effect = if services.is_empty() {
        String::new()
    } else {
        format!(", so {} cannot run elsewhere", services.join(", "))
    };

    format!(
        "volume {name} is bound to {hostname}{effect}; {}",
        peer_model::volumes::drain_advice(name, hostname)
    )
}

/// Runs `peer node promote` or `peer node demote`.
pub(super) async fn set_role(
    nodes: &[String],
    role: NodeRole,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let (name, verb) = if role == NodeRole::Worker {
        ("a worker", "demoted")
    } else {
        ("a full node", "promoted")
    };

    for node in nodes {
        let current: Node = match client.get(&node_path(node)).await {
            Ok(current) => current,
            Err(error) if error.is_not_found() => return Err(no_such_node(node)),
            Err(error) => return Err(error.into()),
        };
        if current.spec.role == role {
            console.line(&format!("Node {node} is already {name}."))?;
            continue;
        }

        let edit = |spec: &mut NodeSpec| {
            spec.role = role.clone();
            Ok(())
        };
        update_node(node, edit, client, console).await?;
        console.line(&format!("Node {node} {verb} to {name}."))?;
    }

    Ok(())
}
