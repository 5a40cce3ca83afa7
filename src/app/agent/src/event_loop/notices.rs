//! The core's notices: occurrences on this node that the agent counts and writes to its log.

use super::EventLoop;
use peer_core::io::Notice;
use peer_io_util::log_names;
use peer_model::ids::{NodeId, TaskId};

impl EventLoop {
    /// Counts and logs a notice.
    pub(super) fn on_notice(&mut self, notice: Notice) {
        self.observers.counters.count(&notice);

        match notice {
            Notice::NodeUp(node) => {
                self.name_new_member(node);
                tracing::info!(%node, "node is up");
            }
            Notice::NodeDown(node) if self.core.query().is_removed(node) => {
                tracing::info!(%node, "node was removed")
            }
            Notice::NodeDown(node) => tracing::warn!(%node, "node is down"),
            Notice::LeaseAcquired { term } => tracing::info!(term, "this node holds the lease"),
            Notice::LeaseLost { term } => {
                tracing::info!(term, "this node no longer holds the lease")
            }
            Notice::VoterSetChanged { voters } => {
                let voters: Vec<String> = voters.iter().map(NodeId::to_string).collect();
                tracing::info!(voters = voters.join(", "), "voter set changed");
            }
            Notice::TaskStatus { task, phase, error } => {
                let change = self.name_task(task);
                if error.is_empty() {
                    tracing::info!(%task, change, phase, "task");
                } else {
                    tracing::warn!(%task, change, phase, error, "task");
                }
            }
            Notice::RolloutState {
                service,
                state,
                message,
            } => {
                let (service, change) = self.core.query().change_of_service(service).unzip();
                // The field name `message` is taken by the log line's own text.
                tracing::info!(service, change, state, detail = message, "rollout");
            }
            Notice::RebalanceStarted { service, moves } => {
                let service = self
                    .core
                    .query()
                    .change_of_service(service)
                    .map(|(name, _)| name);
                tracing::info!(
                    service,
                    moves,
                    "rebalancing automatically; see `peer cluster settings`"
                );
            }
            Notice::Removed => self.on_removed(),
            Notice::RecordsDiscarded { count, reason } => tracing::warn!(
                "replaced {count} records with the leader's, because {}",
                reason.as_str()
            ),
            Notice::Warning(text) => tracing::warn!("{text}"),
            Notice::Info(text) => tracing::info!("{text}"),
        }
    }

    /// Records that this node is no longer a member, and stops listening on its published ports.
    fn on_removed(&mut self) {
        self.removed = true;

        // The other nodes now reject this one. A client tries another address after a
        // refused connection, but not after a TLS alert or an HTTP error.
        self.drivers.mesh.stop_listening();

        // The notice can precede the reply to this node's own request to leave.
        let mut requests = self.pending_requests.values();
        if requests.any(|request| request.removes_this_node) {
            self.leaving = true;
        }

        if self.leaving {
            tracing::info!(
                "this node is leaving the cluster: stopping its containers and erasing its \
                 keys and state"
            );
        } else {
            tracing::error!(
                "this node was removed from the cluster: stopping its containers and \
                 erasing its keys and state"
            );
        }
    }

    /// Registers a task's name for the log, and returns the id of the change that created the task.
    pub(super) fn name_task(&self, task: TaskId) -> Option<String> {
        log_names::insert(task, &self.core.query().task_name(task)?);
        self.core.query().change_of_task(task)
    }

    /// Registers a member's address as its name for the log, until its hostname is known.
    fn name_new_member(&self, node: NodeId) {
        if !log_names::contains(node)
            && let Some(addr) = self.core.query().member_address(node)
        {
            log_names::insert(node, &addr.to_string());
        }
    }
}
