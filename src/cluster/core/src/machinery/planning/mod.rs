//! Adapters between the records and the orchestrator. The leader uses them for its plans, and any
//! node uses them for provisional replicas and to plan a rebalancing.
//!
//! A *plan* is one round of decisions about tasks.

pub mod addresses;
mod provisional;

pub use provisional::ProvisionalReplicas;

use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use peer_model::canary::CanaryCommand;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::jobs::JobRuns;
use peer_model::limits::REBALANCE_DELAY;
use peer_model::problem::ConditionKind;
use peer_model::secrets::FileRef;
use peer_model::services::Service;
use peer_model::services::progress::Progress;
use peer_model::services::rebalance::Moves;
use peer_model::services::rollout::Rollout;
use peer_model::tasks::{Task, TaskStatus};
use peer_model::volumes::{Bindings, VolumeBinding};
use peer_orchestrator::{Assessment, ReconcileInput, Records, TaskFilter};
use peer_scheduler::NodeInfo;
use std::collections::BTreeMap;

/// Returns the scheduler's view of every node that has a description.
pub fn node_infos(cluster: &ClusterState) -> BTreeMap<NodeId, NodeInfo> {
    let nodes = cluster.store.nodes().into_iter();
    nodes
        .filter_map(|id| Some((id, node_info(id, cluster)?)))
        .collect()
}

/// Returns one entry of [`node_infos`].
pub fn node_info(id: NodeId, cluster: &ClusterState) -> Option<NodeInfo> {
    let description = cluster.store.description(id)?;
    let mut problems = description.problems.iter();
    let is_data_disk_low = problems.any(|problem| problem.kind == ConditionKind::DataDiskLow);

    Some(NodeInfo {
        id,
        description: description.clone(),
        spec: cluster.store.node_spec(id),
        liveness: cluster.members.liveness(id),
        // Without workers, a constraint on the role matches every node.
        role: cluster.has_workers().then(|| cluster.role(id)),
        has_disk_pressure: is_data_disk_low || cluster.disk_pressure(id).is_some(),
    })
}

/// Returns the orchestrator's input, without the parts that only a leader knows.
pub fn reconcile_input<'a>(
    cluster: &'a ClusterState,
    nodes: &'a BTreeMap<NodeId, NodeInfo>,
) -> ReconcileInput<'a> {
    ReconcileInput {
        records: cluster,
        specs: cluster.specs.all(),
        nodes,
        history_limit: cluster.store.task_history(),
        is_inherited: Box::new(|_| false),
        address_shortage: Box::new(|_| None),
        assess_canary: Box::new(|_, _| Assessment::default()),
        rebalance_policy: cluster.store.rebalance_policy(),
        rebalance_delay: REBALANCE_DELAY,
    }
}

impl Records for ClusterState {
    fn services(&self) -> Box<dyn Iterator<Item = &Service> + '_> {
        Box::new(self.store.services())
    }

    fn service(&self, id: ServiceId) -> Option<&Service> {
        self.store.service(id)
    }

    fn rollout(&self, service: ServiceId) -> Option<&Rollout> {
        self.store.rollout(service)
    }

    fn progress(&self, service: ServiceId) -> Option<&Progress> {
        self.store.progress(service)
    }

    fn canary_command(&self, service: ServiceId) -> Option<&CanaryCommand> {
        self.store.canary_command(service)
    }

    fn moves(&self, service: ServiceId) -> Option<&Moves> {
        self.store.moves(service)
    }

    fn runs_owned_by(&self, owner: ServiceId) -> Box<dyn Iterator<Item = &JobRuns> + '_> {
        Box::new(self.store.runs_owned_by(owner))
    }

    fn tasks(&self, filter: TaskFilter) -> Box<dyn Iterator<Item = &Task> + '_> {
        match filter {
            TaskFilter::All => Box::new(self.store.tasks()),
            TaskFilter::Service(service) => Box::new(self.store.tasks_of(service)),
            TaskFilter::Slot(service, slot) => Box::new(self.store.tasks_in(service, slot)),
            TaskFilter::Node(node) => Box::new(self.store.tasks_on(node)),
        }
    }

    fn task(&self, id: TaskId) -> Option<&Task> {
        self.store.task(id)
    }

    fn status(&self, task: &Task) -> Option<&TaskStatus> {
        self.store.status_of(task)
    }

    fn volumes(&self) -> Box<dyn Iterator<Item = &VolumeBinding> + '_> {
        Box::new(self.store.volumes())
    }

    fn volume(&self, name: &str) -> Option<&VolumeBinding> {
        self.store.volume(name)
    }

    fn bindings(&self) -> &dyn Bindings {
        &self.store
    }

    fn is_template(&self, file: &FileRef) -> bool {
        Resolver::new(self.id, &self.store).is_template(file)
    }
}
