//! Handling of a copied data directory. Two agents then have the same node identity. The transport
//! decides which one keeps it, and the members refuse the other.
//!
//! An agent introduces itself to the members before it acts on any decision of its core, so a copy
//! normally starts no container. A refused agent stops driving its core, which would otherwise act
//! as a partitioned node. It does not exit, because it would be restarted, and would take over as
//! soon as the original restarts. Instead, it returns the reason to its clients.

use crate::event_loop::{Drivers, Inputs};
use peer_core::Core;
use peer_core::io::{Request, RequestError, WriteReceipt};
use peer_model::engine::{ContainerState, EngineEvent, EngineOp, OpId};
use peer_model::ids::NodeId;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::spec::DEFAULT_STOP_GRACE;
use peer_model::wire::message::MemberState;
use peer_operations::agent_handle::{AgentCondition, Command};
use peer_transport::{DUPLICATE_REPORT_INTERVAL, Net, Refusal};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long a starting agent waits for the first member's response. It then runs its tasks anyway.
const INTRODUCTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The id of a refused agent's engine operations. Their results are ignored.
const UNTRACKED_OP: OpId = OpId(u64::MAX);

struct OtherNode {
    addr: SocketAddr,
    /// Whether the node was last seen down.
    is_down: bool,
}

/// Returns all known nodes except this one.
fn other_nodes(core: &Core, me: NodeId) -> BTreeMap<NodeId, OtherNode> {
    let mut nodes = BTreeMap::new();

    // The member table is saved only periodically, so the nodes' descriptions complete it.
    for node in core.query().nodes() {
        if let Some(description) = node.description {
            let addr = description.addr;
            nodes.insert(
                node.id,
                OtherNode {
                    addr,
                    is_down: false,
                },
            );
        }
    }

    for member in core.query().member_table() {
        let addr = member.addr;
        let is_down = member.state == MemberState::Down;
        nodes.insert(member.node, OtherNode { addr, is_down });
    }

    nodes.remove(&me);
    nodes
}

/// Waits until a member has accepted or refused this agent, or until no member has responded.
///
/// Dials this node's neighbors, because only they are certain to have a link to an older agent.
pub(super) fn introduce(core: &Core, me: NodeId, net: Net) -> impl Future<Output = ()> + use<> {
    let mut members = other_nodes(core, me);
    members.retain(|_, member| !member.is_down);

    let neighbors = peer_core::select_neighbors(me, &Vec::from_iter(members.keys().copied()));
    members.retain(|node, _| neighbors.contains(node));
    let members = members
        .into_iter()
        .map(|(node, member)| (node, member.addr));

    async move {
        // If this agent is a duplicate, a member refuses it later.
        let _ = tokio::time::timeout(INTRODUCTION_TIMEOUT, net.introduce(members)).await;
    }
}

/// Returns a problem for each refused agent that is running.
pub(super) fn problems(core: &Core, net: &Net) -> Vec<NodeProblem> {
    let mut problems = Vec::new();
    for (node, addr) in net.duplicates() {
        let hostname = core.query().hostname(node);
        problems.push(NodeProblem::warning(
            ConditionKind::DuplicateNode,
            format!(
                "it has refused the agent at {addr}, which uses a copy of the data directory of \
                 {hostname} and runs no tasks"
            ),
            "run `peer status` on that machine for the next steps",
        ));
    }
    problems
}

/// An agent that the cluster has refused.
pub(super) struct RefusedAgent {
    /// The agents that receive reports: the other members and the original.
    recipients: Vec<(NodeId, SocketAddr)>,
    /// Whether this agent has run tasks. If not, the node's containers on its engine may belong to
    /// the original, on the same machine.
    has_run_tasks: bool,
}

impl RefusedAgent {
    /// Logs the refusal, and makes it the response to all clients.
    pub fn new(
        core: &Core,
        me: NodeId,
        refusal: Refusal,
        has_run_tasks: bool,
        condition: &AgentCondition,
    ) -> Self {
        let error = RequestError::DuplicateNode {
            active: refusal.active,
        };
        tracing::error!(by = %refusal.by, "{error}");
        condition.fail(error);

        let others = other_nodes(core, me)
            .into_iter()
            .map(|(node, other)| (node, other.addr));
        let recipients = others.chain([(me, refusal.active)]).collect();
        Self {
            recipients,
            has_run_tasks,
        }
    }

    /// Stops the tasks and the traffic of this agent, and runs until the agent is stopped.
    pub async fn run(self, drivers: &mut Drivers, inputs: &mut Inputs, stop: &CancellationToken) {
        inputs.mesh.close();
        inputs.network.close();

        // The listing arrives in the loop below, which then stops its containers.
        if self.has_run_tasks {
            drivers.engine.submit(UNTRACKED_OP, EngineOp::List);
        }

        if let Some(router) = drivers.router.take() {
            // The tunnel has the original's key, so it would attract the original's traffic.
            router.uninstall().await;
        }

        // An empty route table, with a version above all earlier ones.
        drivers.mesh.apply(u64::MAX, std::sync::Arc::default());

        let mut report = tokio::time::interval(DUPLICATE_REPORT_INTERVAL);
        report.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = report.tick() => {
                    for (node, addr) in &self.recipients {
                        drivers.net.report_duplicate(*node, *addr);
                    }
                }
                Some(event) = inputs.engine.recv() => self.stop_containers(event, drivers),
                Some(command) = inputs.commands.recv() => {
                    // The clients of all other commands receive the refusal.
                    if let Command::Request(request, _, _, reply) = command
                        && *request == Request::Stop
                    {
                        // The client may have disconnected.
                        let _ = reply.send(Ok(empty_receipt()));
                        return;
                    }
                }
            }
        }
    }

    /// Stops the running containers in a listing. They are not removed, so their data is kept.
    fn stop_containers(&self, event: EngineEvent, drivers: &Drivers) {
        if !self.has_run_tasks {
            return;
        }

        let containers = match event {
            EngineEvent::Observed(containers) => containers,
            EngineEvent::Changed(_) => {
                // Request the full list, so that a stop that has failed is repeated.
                drivers.engine.submit(UNTRACKED_OP, EngineOp::List);
                return;
            }
            _ => return,
        };

        for container in containers {
            if matches!(container.state, ContainerState::Running { .. }) {
                let stop = EngineOp::Stop {
                    name: container.name,
                    signal: None,
                    grace: DEFAULT_STOP_GRACE,
                };
                drivers.engine.submit(UNTRACKED_OP, stop);
            }
        }
    }
}

/// Returns the receipt of a request that wrote nothing.
pub(super) fn empty_receipt() -> WriteReceipt {
    WriteReceipt {
        id: String::new(),
        index: Default::default(),
        revision: None,
        warnings: Vec::new(),
    }
}
