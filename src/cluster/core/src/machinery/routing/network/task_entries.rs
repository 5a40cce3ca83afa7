//! The network table's entries for tasks: their addresses on the cluster's networks, their own DNS
//! names, and whether they get traffic.

use super::hostnames::hostname;
use super::{NetworkRoutes, stack_of};
use crate::machinery::routing::endpoints::status_for_routing;
use crate::machinery::routing::{liveness_of, routing_rank, task_liveness};
use crate::state::cluster::ClusterState;
use peer_model::ids::NodeId;
use peer_model::tasks::{Task, TaskStatus};
use peer_network::builder::TaskInput;
use peer_network::table::DnsClient;
use std::collections::BTreeSet;

/// The length of the id prefix that the engine uses as a container's default hostname.
const SHORT_ID_LEN: usize = 12;

impl NetworkRoutes {
    /// Recomputes the dirty tasks, and removes those that no longer have addresses.
    pub(super) fn update_tasks(&mut self, cluster: &ClusterState, unreachable: &BTreeSet<NodeId>) {
        for (service, id) in std::mem::take(&mut self.dirty_tasks) {
            let task = cluster
                .store
                .task(id)
                .or_else(|| self.local_records.get(&id))
                .filter(|task| task.service == service && self.tasks.contains_key(&id));
            let input = task.and_then(|task| self.task_input(task, cluster, unreachable));
            self.builder.update_task(service, id, input.as_ref());
        }
    }

    /// Returns the table builder's view of a task, or `None` if the task has no node.
    fn task_input<'a>(
        &self,
        task: &'a Task,
        cluster: &ClusterState,
        unreachable: &BTreeSet<NodeId>,
    ) -> Option<TaskInput<'a>> {
        let store = &cluster.store;
        let node = task.node?;
        let status = store.status_of(task);
        let liveness = liveness_of(node, cluster, unreachable);
        let liveness = task_liveness(liveness, task, store);
        let routed_status = status_for_routing(task, store);
        let is_routable = peer_routing::is_routable(task, routed_status, liveness);
        let awaits_ports =
            !is_routable && peer_routing::open_ports(task, routed_status, liveness).is_some();

        let mut input = TaskInput {
            task,
            node,
            name: String::new(),
            hostname: None,
            container_names: Vec::new(),
            stack: None,
            is_routable,
            awaits_ports,
            awaits_health: peer_routing::awaits_health(task, routed_status, liveness),
            canary_percent: self.canary_percent(task),
            liveness: routing_rank(liveness, routed_status, store.description(node)),
            dns: DnsClient::default(),
        };

        // Names are needed only on the networks that this node uses.
        let connected = &self.table().networks;
        if !task.addresses.keys().any(|id| connected.contains_key(id)) {
            return Some(input);
        }

        let spec = cluster.specs.get(task.revision);
        let service_name = cluster
            .specs
            .service_name(task.service, task.revision, store);
        input.name = task.name(service_name.unwrap_or_default());
        input.hostname = spec.and_then(|spec| hostname(task, node, spec, store));
        if let Some(status) = status {
            input.container_names = container_names(&input.name, status);
        }
        input.stack = spec.and_then(|spec| stack_of(spec)).map(str::to_owned);

        // Only local tasks send their queries to this node's DNS server.
        if node == self.me
            && let Some(spec) = spec
        {
            input.dns = self.dns_client(task, spec, cluster);
        }
        Some(input)
    }

    /// Returns the canary's share of the traffic, if the task is in a canary slot.
    fn canary_percent(&self, task: &Task) -> Option<u8> {
        let split = self.canaries.get(&task.service)?;
        split.canary.has_slot(task.slot).then_some(split.percent)
    }
}

/// Returns the further names that the engine would resolve for a task's container.
fn container_names(task_name: &str, status: &TaskStatus) -> Vec<String> {
    let mut names = Vec::new();

    let container_id = status.container_id.as_deref().unwrap_or_default();
    if let Some(short_id) = container_id.get(..SHORT_ID_LEN) {
        names.push(short_id.to_owned());
    }

    // The container of a restart has the attempt as a suffix.
    if status.attempt > 0 {
        names.push(format!("{task_name}.{}", status.attempt));
    }
    names
}
