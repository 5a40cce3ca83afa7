//! Read-only queries that the API uses. Their result types are in [`view`].

mod access;
mod audit;
mod canary;
mod disk;
mod images;
mod keys;
mod trust;
pub mod view;

use crate::cluster::references::Resolver;
use crate::cluster::sealing;
use crate::cluster::{ClusterState, StoreExt, describe};
use crate::cluster_events::{self, ChangeTracker};
use crate::outbox::Outbox;
use crate::planning::{node_infos, reconcile_input};
use crate::routing::Routes;
use peer_executor::Worker;
use peer_model::engine::OpId;
use peer_model::ids::{ID_TEXT_LEN, NodeId, ObjectId, PublicId, ServiceId, TaskId};
use peer_model::network::{INGRESS_NETWORK, NetworkSupport, OverlayAttachment};
use peer_model::node::EngineState;
use peer_model::object::{Object, ObjectKind};
use peer_model::rebalance::Moves;
use peer_model::record::{Key, Record, RevisionId, Term, Value};
use peer_model::service::{Revision, Service};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::{Now, WallTime};
use peer_model::volume::{VolumeBinding, waiting_reason};
use peer_model::wire::message::MemberEntry;
use peer_network::NetworkTable;
use peer_network::allocator::SubnetPlan;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use view::{
    ClusterView, HealthView, MemberHealth, NetworkStatusView, NetworkView, NodeView, ObjectView,
    PendingNote, RebalanceError, RevisionView, ServiceView, StartTime, TaskView, VolumeView,
};

/// How long after its admission a node without a description is left out of the list of nodes.
const START_GRACE: Duration = Duration::from_secs(5);

/// A read-only view of the cluster as this node sees it, returned by [`crate::Core::query`].
#[derive(Clone, Copy)]
pub struct Query<'a> {
    pub(crate) cluster: &'a ClusterState,
    pub(crate) routes: &'a Routes,
    pub(crate) worker: &'a Worker,
    pub(crate) disk_space: Option<peer_model::disk::DiskSpace>,
    pub(crate) outbox: &'a Outbox,
    pub(crate) changes: &'a ChangeTracker,
    /// True if this node holds the lease and has caught up.
    pub(crate) is_leading: bool,
    /// The time of the core's latest event.
    pub(crate) now: Now,
}

/// Task counts of one service.
#[derive(Default)]
struct TaskCounts {
    running: u32,
    /// The number of desired tasks that have not ended permanently.
    unfinished: u32,
    completed: BTreeSet<(RevisionId, Slot)>,
    /// The reason why a task is still unscheduled, or an empty string.
    unscheduled_reason: String,
}

impl TaskCounts {
    fn completed_of(&self, run: RevisionId) -> u32 {
        let of_run = self
            .completed
            .iter()
            .filter(|(revision, _)| *revision == run);
        u32::try_from(of_run.count()).unwrap_or(u32::MAX)
    }
}

/// Returns true if `text` can be the start of an id, but is not a whole id.
fn is_id_prefix(text: &str) -> bool {
    (1..ID_TEXT_LEN).contains(&text.len())
        && text
            .bytes()
            .all(|c| c.is_ascii_digit() || c.is_ascii_lowercase())
}

impl<'a> Query<'a> {
    /// Returns all services whose effective revision has arrived.
    pub fn services(&self) -> Vec<ServiceView> {
        self.cluster
            .store
            .services()
            .filter_map(|service| self.service(service.id))
            .collect()
    }

    /// Returns a service, or `None` if it does not exist or its effective revision has not arrived.
    pub fn service(&self, id: ServiceId) -> Option<ServiceView> {
        let service = self.cluster.store.service(id)?;
        let mut counts = TaskCounts::default();
        self.cluster
            .store
            .tasks_of(id)
            .for_each(|task| self.count_task(&mut counts, task));
        self.service_view(service, &counts)
    }

    /// Returns the ids of the services that satisfy `matches`, given their effective spec.
    pub fn filter_services(
        &self,
        matches: impl Fn(&Service, &ServiceSpec) -> bool,
    ) -> Vec<ServiceId> {
        let ClusterState { store, specs, .. } = self.cluster;
        let is_match = |s: &&Service| {
            specs
                .get(store.effective_revision(s))
                .is_some_and(|spec| matches(s, spec))
        };
        store
            .services()
            .filter(is_match)
            .map(|service| service.id)
            .collect()
    }

    /// Returns the ids of the services that an id, a name or an id prefix can refer to. The result
    /// can include the id of a removed service, whose tasks may still exist.
    pub fn find_services(&self, reference: &str) -> Vec<ServiceId> {
        let (store, by_name) = (
            &self.cluster.store,
            ServiceId::from_name(self.cluster.id, reference),
        );
        let mut ids: Vec<ServiceId> = reference.parse().into_iter().chain([by_name]).collect();
        if store.service(by_name).is_none() && is_id_prefix(reference) {
            let has_prefix =
                |service: &&Service| service.public_id().to_string().starts_with(reference);
            ids.extend(
                store
                    .services()
                    .filter(has_prefix)
                    .map(|service| service.id),
            );
        }
        ids
    }

    fn count_task(&self, counts: &mut TaskCounts, task: &Task) {
        let status = self.cluster.store.status_of(task);
        let live = task.desired.is_live();
        counts.running += u32::from(live && self.is_task_running(task));
        if live && counts.unscheduled_reason.is_empty() {
            counts.unscheduled_reason = if task.node.is_none() {
                task.message.clone()
            } else {
                self.data_wait_reason(task).unwrap_or_default()
            };
        }
        counts.unfinished +=
            u32::from(live && !status.is_some_and(|s| s.has_ended() && s.will_not_restart));
        if task.desired < DesiredState::Remove
            && status.is_some_and(|s| s.phase == TaskPhase::Complete)
        {
            counts.completed.insert((task.revision, task.slot));
        }
    }

    /// Returns true if the task is running on a node that is not down. Swarm also counts tasks on
    /// nodes that are down.
    fn is_task_running(&self, task: &Task) -> bool {
        task.node
            .is_some_and(|node| self.cluster.members.is_present(node))
            && self
                .cluster
                .store
                .status_of(task)
                .is_some_and(|s| s.phase == TaskPhase::Running)
    }

    /// Returns why a task's status may be stale. The status of a finished task is final, so it is
    /// never stale.
    fn stale_reason(&self, task: &Task) -> Option<String> {
        if let Some(reason) = self.data_wait_reason(task) {
            return Some(reason);
        }
        let node = task
            .node
            .filter(|node| !self.cluster.members.is_present(*node))?;
        let has_ended = self
            .cluster
            .store
            .status_of(task)
            .is_some_and(TaskStatus::has_ended);
        (!has_ended).then(|| format!("node {} is down", self.cluster.store.hostname(node)))
    }

    /// Returns why a task is not replaced although its node cannot run it.
    fn data_wait_reason(&self, task: &Task) -> Option<String> {
        let store = &self.cluster.store;
        let claims = self.cluster.specs.claims(task, store);
        let binding = claims.iter().find_map(|claim| store.volume(&claim.name))?;
        let is_waiting = task.node == Some(binding.node)
            && task.desired.is_live()
            && !task.is_finished(store.status_of(task));
        let problem = self.unavailability(binding.node).filter(|_| is_waiting)?;
        Some(waiting_reason(
            &binding.name,
            &store.hostname(binding.node),
            problem,
            false,
        ))
    }

    fn unavailability(&self, node: NodeId) -> Option<&'static str> {
        if !self.cluster.members.is_present(node) {
            return Some("node down");
        }
        let engine = &self.cluster.store.description(node)?.engine;
        matches!(engine, EngineState::Unreachable(_)).then_some("engine unreachable")
    }

    /// Returns all bound volumes, sorted by name.
    pub fn volumes(&self) -> Vec<VolumeView> {
        let (store, specs) = (&self.cluster.store, &self.cluster.specs);
        let view = |binding: &VolumeBinding| VolumeView {
            binding: binding.clone(),
            index: store
                .index(&Key::Volume(binding.name.clone()))
                .unwrap_or_default(),
            hostname: store.hostname(binding.node),
            is_available: self.unavailability(binding.node).is_none(),
            services: BTreeSet::new(),
            tasks: Vec::new(),
        };
        let mut views: BTreeMap<&str, VolumeView> = store
            .volumes()
            .map(|b| (b.name.as_str(), view(b)))
            .collect();
        if views.is_empty() {
            return Vec::new();
        }
        for task in store
            .tasks()
            .filter(|task| !task.is_finished(store.status_of(task)))
        {
            for claim in specs.claims(task, store) {
                let Some(view) = views.get_mut(claim.name.as_str()) else {
                    continue;
                };
                view.tasks.extend(
                    task.node
                        .filter(|node| *node == view.binding.node)
                        .map(|_| task.id),
                );
                view.services.extend(
                    store
                        .service(task.service)
                        .map(|service| service.name.clone()),
                );
            }
        }
        for service in store.services() {
            let Some(spec) = specs.get(store.effective_revision(service)) else {
                continue;
            };
            for claim in spec.volume_claims(spec, service.public_id(), Slot::Replica(1)) {
                if let Some(view) = views.get_mut(claim.name.as_str()) {
                    view.services.insert(service.name.clone());
                }
            }
        }
        views.into_values().collect()
    }

    /// Returns the moves that would even out each of `services`, if they are rebalanced in this
    /// order. For a service that is being rebalanced, returns the remaining moves.
    pub fn rebalance_plan(&self, services: &[ServiceId]) -> Vec<Result<Moves, RebalanceError>> {
        peer_orchestrator::plan_rebalance(
            &reconcile_input(self.cluster, &node_infos(self.cluster)),
            services,
        )
    }

    /// Builds a service's view. Returns `None` until the revision's record has arrived.
    fn service_view(&self, service: &Service, counts: &TaskCounts) -> Option<ServiceView> {
        let effective = self.cluster.store.effective_revision(service);
        let revision = self.cluster.store.revision(service.id, effective)?;
        let spec = self.cluster.specs.get(effective)?.clone();
        let record = self.cluster.store.record(&Key::Service(service.id))?;
        let mut rollout = self
            .cluster
            .store
            .rollout(service.id)
            .filter(|r| r.to == service.current)
            .cloned();
        if let Some(rollout) = rollout
            .as_mut()
            .filter(|r| r.state.is_active() && !counts.unscheduled_reason.is_empty())
        {
            rollout.message = format!(
                "{}; waiting: {}",
                rollout.message, counts.unscheduled_reason
            );
        }
        let spec_of = |id| Some(self.spec_json(self.cluster.store.revision(service.id, id)?));
        let previous = service
            .before_last_write
            .filter(|_| effective == service.current);
        let pending = self.pending_note(record);
        Some(ServiceView {
            index: record.write_id().hlc,
            effective,
            spec_json: self.spec_json(revision),
            previous: previous.and_then(|id| Some((id, spec_of(id)?))),
            rollback_json: service
                .previous
                .filter(|id| Some(*id) != previous)
                .and_then(spec_of),
            rollout,
            running: counts.running,
            desired: match spec.mode {
                Mode::Replicated(replicas) => replicas,
                Mode::ReplicatedJob { concurrent, .. } => concurrent,
                Mode::Global | Mode::GlobalJob => counts.unfinished,
            },
            completed: if spec.mode.is_job() {
                counts.completed_of(effective)
            } else {
                0
            },
            spec,
            awaits_quorum: pending.is_some() && !self.cluster.has_quorum(),
            pending,
            port_conflicts: self
                .routes
                .port_conflicts_of(service.id, &self.cluster.store),
            virtual_ips: self
                .cluster
                .store
                .virtual_ips(service.id)
                .map(|v| v.addresses.clone())
                .unwrap_or_default(),
            remaining_moves: self.cluster.store.moves(service.id).map_or(0, Moves::len),
            canary: self
                .latest_canary(service)
                .and_then(|id| self.canary_status(service, id)),
            service: Service {
                ports: self.cluster.specs.ports_of(service, effective).into_owned(),
                ..service.clone()
            },
        })
    }

    /// Returns the "pending" note for a record, unless it is confirmed and a majority of the voters
    /// is known to have it. Returns `None` for confirmed writes from before this agent started,
    /// because their acknowledgements are unknown.
    fn pending_note(&self, record: &Record) -> Option<PendingNote> {
        let (author, seq) = (record.stamp.author, record.seq);
        if !record.is_proposal() && record.stamp.hlc.wall() < self.changes.started() {
            return None;
        }
        let has_record = |node: &NodeId| {
            *node == author || self.cluster.store.peer_has_writes(*node, author, seq)
        };
        let voter_set = self.cluster.lease.voter_set();
        let stored_on: Vec<NodeId> = voter_set
            .voters
            .iter()
            .copied()
            .filter(has_record)
            .collect();
        // Acknowledgements of another node's write may simply not have arrived here yet. Report
        // such a write only if there is no quorum.
        let is_reportable = author == self.cluster.me() || !self.cluster.has_quorum();
        if (voter_set.is_majority(&stored_on) && !record.is_proposal()) || !is_reportable {
            return None;
        }
        let stored_count = self.cluster.members.ids().filter(has_record).count();
        Some(PendingNote {
            stored_on: stored_count,
            nodes: self.cluster.members.ids().count(),
        })
    }

    /// Returns the pending operator changes while there is no quorum, each with a description such
    /// as "secret key". Pending changes to existing services are in [`ServiceView`] instead.
    pub fn pending_changes(&self) -> Vec<(String, PendingNote)> {
        if self.cluster.has_quorum() {
            return Vec::new();
        }
        let describe = |record: &Record| match (&record.key, &record.value) {
            (Key::Service(_), Some(_)) => None,
            (key, _) if !key.is_ordered() || record.is_automatic() => None,
            (_, None) if record.is_final() || record.is_release() => None,
            (Key::NodeSpec(node), _) => Some(format!(
                "availability and labels of {}",
                self.cluster.store.hostname(*node)
            )),
            (Key::Volume(name), None) => Some(format!("release of volume {name}")),
            (_, None) => Some(format!(
                "removal of {}",
                describe(record, &self.cluster.store)
            )),
            (_, Some(_)) => Some(describe(record, &self.cluster.store)),
        };
        let pending = |record: &Record| Some((describe(record)?, self.pending_note(record)?));
        self.cluster.store.records().filter_map(pending).collect()
    }

    /// Returns a service's history, oldest first. Empty if the service does not exist.
    pub fn revisions(&self, id: ServiceId) -> Vec<RevisionView> {
        let Some(service) = self.cluster.store.service(id) else {
            return Vec::new();
        };
        let effective = self.cluster.store.effective_revision(service);
        let (rolled_back_from, fallback) = (self.rolled_back_from(service), self.fallback(service));
        let replaced = service
            .previous
            .filter(|_| !service.rolled_back && service.current == effective);
        let view = |r: &Revision| RevisionView {
            revision: Revision {
                spec_json: self.spec_json(r),
                ..r.clone()
            },
            current: r.id == effective,
            rolled_back_from: rolled_back_from == Some(r.id) && r.id != effective,
            fallback: fallback == Some(r.id) && r.id != effective,
            replaced: replaced == Some(r.id),
            canary: self.canary_status(service, r.id),
        };
        self.cluster
            .store
            .revisions(id)
            .filter(|r| !service.is_revision_of_predecessor(r.id))
            .map(view)
            .collect()
    }

    /// Returns the revision that a manual or automatic rollback moved away from, until the next
    /// update.
    fn rolled_back_from(&self, service: &Service) -> Option<RevisionId> {
        if service.rolled_back {
            return service.previous;
        }
        let rollout = self
            .cluster
            .store
            .rollout(service.id)
            .filter(|r| r.to == service.current);
        rollout.filter(|r| r.state.is_rollback()).map(|r| r.to)
    }

    /// Returns the revision that an unfinished rollout started from, if its tasks still run. Uses
    /// the rollout's `from`, because the preceding revision may never have run.
    fn fallback(&self, service: &Service) -> Option<RevisionId> {
        let rollout = self
            .cluster
            .store
            .rollout(service.id)
            .filter(|r| r.to == service.current)?;
        let from = rollout
            .from
            .filter(|_| rollout.state.is_active() || rollout.state.is_paused())?;
        let from_spec = self.cluster.specs.get(from)?;
        let same = |task: &Task| {
            let task_spec = self.cluster.specs.get(task.revision);
            task.revision == from
                || task_spec.is_some_and(|task_spec| !from_spec.needs_replacement(task_spec))
        };
        let mut live_tasks = self
            .cluster
            .store
            .tasks_of(service.id)
            .filter(|t| t.desired.is_live());
        live_tasks
            .any(|task| self.is_task_running(task) && same(task))
            .then_some(from)
    }

    /// Returns all tasks in the cluster, including finished ones.
    pub fn tasks(&self) -> Vec<TaskView> {
        self.task_views(self.cluster.store.tasks())
    }

    /// Returns those of the tasks that exist.
    pub fn tasks_by_id(&self, ids: impl IntoIterator<Item = TaskId>) -> Vec<TaskView> {
        self.task_views(ids.into_iter().filter_map(|id| self.cluster.store.task(id)))
    }

    /// Returns the ids of a service's tasks.
    pub fn task_ids_of(&self, service: ServiceId) -> impl Iterator<Item = TaskId> + use<'a> {
        self.cluster.store.tasks_of(service).map(|task| task.id)
    }

    /// Returns the ids of the tasks that are assigned to a node.
    pub fn task_ids_on(&self, node: NodeId) -> impl Iterator<Item = TaskId> + use<'a> {
        self.cluster.store.tasks_on(node).map(|task| task.id)
    }

    /// Returns the service, the container id and the main process of each task that has a process on
    /// a node.
    pub fn running_containers(&self, node: NodeId) -> Vec<(PublicId, String, i64)> {
        let store = &self.cluster.store;
        let container = |task| {
            let status = store
                .status_of(task)
                .filter(|status| status.exit_code.is_none())?;
            Some((
                store.public_service_id(task),
                status.container_id.clone()?,
                status.pid?,
            ))
        };
        store.tasks_on(node).filter_map(container).collect()
    }

    /// Returns the ids of the tasks that satisfy `matches`. Visits all tasks, but copies none.
    pub fn filter_tasks(
        &self,
        matches: impl Fn(TaskId, Option<&TaskStatus>) -> bool,
    ) -> Vec<TaskId> {
        let store = &self.cluster.store;
        store
            .tasks()
            .filter(|task| matches(task.id, store.status_of(task)))
            .map(|task| task.id)
            .collect()
    }

    /// Returns the tasks that have changed since [`crate::Core::change_count`] returned `count`.
    /// Returns `None` if anything else has changed too, or if the changes are too many.
    pub fn tasks_changed_since(&self, count: u64) -> Option<BTreeSet<TaskId>> {
        self.changes.tasks_changed_since(count)
    }

    fn task_views(&self, tasks: impl Iterator<Item = &'a Task>) -> Vec<TaskView> {
        let store = &self.cluster.store;
        // A spec can be large, so copy it once for each revision and not for each task.
        let mut revisions = BTreeMap::new();
        let view = |task: &Task| {
            let (effective, spec_json) = revisions
                .entry((task.service, task.revision))
                .or_insert_with(|| {
                    let text = store
                        .revision(task.service, task.revision)
                        .map(|r| Arc::<str>::from(self.spec_json(r)));
                    (
                        store
                            .service(task.service)
                            .map(|service| store.effective_revision(service)),
                        text,
                    )
                });
            self.task_view(task, *effective, spec_json.clone())
        };
        tasks.map(view).collect()
    }

    fn task_view(
        &self,
        task: &Task,
        effective: Option<RevisionId>,
        spec_json: Option<Arc<str>>,
    ) -> TaskView {
        let spec = self.cluster.specs.get(task.revision).cloned();
        let desired_spec = effective.and_then(|id| self.cluster.specs.get(id));
        // A job's task from an earlier run is outdated even if the spec is equal. Only the leader
        // evaluates placement, so a task with different placement rules counts as outdated until
        // the rollout ends.
        let is_rolling_out = self
            .cluster
            .store
            .rollout(task.service)
            .is_some_and(|r| r.state.is_active());
        let is_same = |desired_spec: &ServiceSpec, spec: &ServiceSpec| {
            let placement_matches =
                !is_rolling_out || desired_spec.task.placement == spec.task.placement;
            !spec.mode.is_job() && !desired_spec.needs_replacement(spec) && placement_matches
        };
        let up_to_date = Some(task.revision) == effective
            || matches!((desired_spec, &spec), (Some(desired_spec), Some(spec)) if is_same(desired_spec, spec));
        let name =
            self.cluster
                .specs
                .service_name(task.service, task.revision, &self.cluster.store);
        TaskView {
            index: self
                .cluster
                .store
                .index(&Key::Task(task.id))
                .unwrap_or_default(),
            status: self.cluster.store.status_of(task).cloned(),
            service_id: self.cluster.store.public_service_id(task),
            service_name: name.unwrap_or_default().to_owned(),
            spec_json,
            spec,
            up_to_date,
            stale_reason: self.stale_reason(task),
            task: task.clone(),
        }
    }

    /// Returns a service's name and the change id of its current revision.
    pub fn change_of_service(&self, id: ServiceId) -> Option<(String, String)> {
        self.cluster.store.service(id).map(|service| {
            (
                service.name.clone(),
                cluster_events::change_id(service.current),
            )
        })
    }

    /// Returns the id of the change that created a task.
    pub fn change_of_task(&self, id: TaskId) -> Option<String> {
        self.cluster
            .store
            .task(id)
            .map(|task| cluster_events::change_id(task.revision))
    }

    /// Returns a node's hostname, or its id if its description has not arrived.
    pub fn hostname(&self, node: NodeId) -> String {
        self.cluster.store.hostname(node)
    }

    /// Returns true if the node was removed from the cluster.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.cluster.members.is_removed(node)
    }

    /// Returns a task's short name, such as `web.1`.
    pub fn task_name(&self, id: TaskId) -> Option<String> {
        let (store, task) = (&self.cluster.store, self.cluster.store.task(id)?);
        let service = self
            .cluster
            .specs
            .service_name(task.service, task.revision, store)?;
        Some(match task.slot {
            Slot::Replica(slot) => format!("{service}.{slot}"),
            Slot::Node(node) => format!("{service}.{}", store.hostname(node)),
        })
    }

    /// Returns the ids and names of all nodes and services, and of this node's tasks.
    pub fn names(&self) -> Vec<(String, String)> {
        let store = &self.cluster.store;
        let hostname =
            |node: NodeId| Some((node.to_string(), store.description(node)?.hostname.clone()));
        let services = store.services().flat_map(|service| {
            [service.id.to_string(), service.public_id().to_string()]
                .map(|id| (id, service.name.clone()))
        });
        let task_name = |task: &Task| Some((task.id.to_string(), self.task_name(task.id)?));
        let tasks = store.tasks_on(self.cluster.me()).filter_map(task_name);
        store
            .nodes()
            .into_iter()
            .filter_map(hostname)
            .chain(services)
            .chain(tasks)
            .collect()
    }

    /// Returns the task that an engine operation belongs to.
    pub fn task_of(&self, op: OpId) -> Option<TaskId> {
        self.worker.task_of(op)
    }

    /// Returns all objects of one kind.
    pub fn objects(&self, kind: ObjectKind) -> Vec<ObjectView> {
        let store = &self.cluster.store;
        let view = |object: &Object| ObjectView {
            object: Object {
                data: sealing::open_content(object, self.cluster.keys.keyring())
                    .unwrap_or_default(),
                ..object.clone()
            },
            index: store
                .index(&Key::Object(object.kind, object.id))
                .unwrap_or_default(),
        };
        store.objects(kind).map(view).collect()
    }

    /// Returns all cluster networks. The ingress network comes first, unless it was removed.
    pub fn networks(&self) -> Vec<NetworkView> {
        self.network_views(self.cluster.store.objects(ObjectKind::Network))
    }

    /// Returns the ingress network and the networks that these services and tasks use.
    pub fn networks_of(&self, services: &[ServiceView], tasks: &[TaskView]) -> Vec<NetworkView> {
        let store = &self.cluster.store;
        let resolver = Resolver::new(self.cluster.id, store);
        let task_specs: BTreeMap<_, _> = tasks
            .iter()
            .filter_map(|t| Some((t.task.revision, t.spec.as_ref()?)))
            .collect();
        let specs = services
            .iter()
            .map(|view| &view.spec)
            .chain(task_specs.into_values());
        let named = specs
            .flat_map(|spec| &spec.task.container.networks)
            .map(|network| resolver.network_id(network));
        let addresses = services
            .iter()
            .map(|view| &view.virtual_ips)
            .chain(tasks.iter().map(|t| &t.task.addresses));
        let ids: BTreeSet<ObjectId> = addresses
            .flat_map(|addresses| addresses.keys().copied())
            .chain(named)
            .collect();
        self.network_views(
            ids.into_iter()
                .filter_map(|id| store.object(ObjectKind::Network, id)),
        )
    }

    fn network_views(&self, networks: impl Iterator<Item = &'a Object>) -> Vec<NetworkView> {
        let (store, ingress_id) = (&self.cluster.store, ObjectId::ingress(self.cluster.id));
        let subnet_of = |object: &Object| {
            let is_current = |created| object.id == ingress_id || created == object.created;
            store
                .subnet(object.id)
                .filter(|subnet| is_current(subnet.network_created))
                .cloned()
        };
        let errors =
            std::cell::LazyCell::new(|| SubnetPlan::new(&self.cluster.allocator_input()).errors);
        let blocks: Vec<_> = store.all_node_blocks().collect();
        let view = |object: &Object| {
            let subnet = subnet_of(object);
            NetworkView {
                object: object.clone(),
                index: store
                    .index(&Key::Object(object.kind, object.id))
                    .unwrap_or_default(),
                subnet_error: subnet
                    .is_none()
                    .then(|| errors.get(&object.id).map(ToString::to_string))
                    .flatten(),
                subnet,
                blocks: blocks
                    .iter()
                    .filter_map(|b| Some((b.node, (*b.blocks.get(&object.id)?)?)))
                    .collect(),
                is_ingress: object.id == ingress_id,
            }
        };
        let created = store
            .cluster_settings()
            .map_or(WallTime(0), |settings| settings.created);
        let built_in = Object {
            id: ingress_id,
            kind: ObjectKind::Network,
            name: INGRESS_NETWORK.to_owned(),
            labels: BTreeMap::new(),
            spec_json: format!(
                r#"{{"Name":"{INGRESS_NETWORK}","Driver":"overlay","Ingress":true}}"#
            ),
            data: Vec::new(),
            created,
            updated: created,
        };
        let ingress =
            (!store.is_ingress_removed()).then(|| store.custom_ingress().unwrap_or(&built_in));
        ingress
            .map(&view)
            .into_iter()
            .chain(networks.map(&view))
            .collect()
    }

    /// Returns how a standalone container on this node joins an attachable network. Returns `None`
    /// until the leader has responded to this node's [`crate::io::Event::Attachments`].
    pub fn standalone_attachment(&self, network: ObjectId) -> Option<OverlayAttachment> {
        Resolver::new(self.cluster.id, &self.cluster.store).overlay(
            network,
            self.cluster.me(),
            None,
        )
    }

    /// Returns the state of the cluster network on this node.
    pub fn network_status(&self) -> NetworkStatusView {
        let support = self
            .cluster
            .store
            .description(self.cluster.me())
            .map(|description| description.network.clone());
        NetworkStatusView {
            ingress: ObjectId::ingress(self.cluster.id),
            settings: self.cluster.store.network_settings(),
            support: support.unwrap_or(NetworkSupport::Unavailable(String::new())),
            unreachable: self
                .routes
                .unreachable
                .iter()
                .copied()
                .filter(|node| self.cluster.members.is_present(*node))
                .collect(),
            failure: self.routes.network_failure.clone(),
            direct_port_warnings: self.routes.direct_port_warnings(self.cluster),
        }
    }

    /// Returns this node's network table, if it takes part in the cluster network.
    pub fn network_table(&self) -> Option<&'a NetworkTable> {
        self.routes.network_table()
    }

    /// Returns all nodes that have not been removed.
    pub fn nodes(&self) -> Vec<NodeView> {
        let store = &self.cluster.store;
        // Scripts wait for a node to be listed, and then use its hostname.
        let is_starting = |node: &NodeId| {
            let age =
                |admitted: WallTime| Duration::from_millis(self.now.wall.0.abs_diff(admitted.0));
            store.description(*node).is_none()
                && store
                    .admission(*node)
                    .is_some_and(|a| age(a.admitted) < START_GRACE)
        };
        self.nodes_by_id(store.nodes().into_iter().filter(|node| !is_starting(node)))
    }

    /// Returns the ids of the nodes that an id, a hostname, an id prefix or `self` can refer to. The
    /// result can include the id of a removed node, whose tasks may still exist.
    pub fn find_nodes(&self, reference: &str) -> Vec<NodeId> {
        let store = &self.cluster.store;
        let is_match = |node: &NodeId| {
            (reference == "self" && *node == self.cluster.me())
                || store
                    .description(*node)
                    .is_some_and(|description| description.hostname == reference)
                || (is_id_prefix(reference) && node.to_string().starts_with(reference))
        };
        store
            .nodes()
            .into_iter()
            .filter(is_match)
            .chain(reference.parse())
            .collect()
    }

    /// Returns those of the nodes that exist and have not been removed.
    pub fn nodes_by_id(&self, ids: impl IntoIterator<Item = NodeId>) -> Vec<NodeView> {
        let leader = self.cluster.leader(self.now.mono).map(|(node, _)| node);
        let last_seen: BTreeMap<NodeId, WallTime> = self
            .cluster
            .members
            .detector
            .member_health()
            .filter_map(|member| Some((member.node, self.wall_ago(member.last_seen_ago?))))
            .collect();
        let view = |id: NodeId| NodeView {
            id,
            role: self.cluster.role(id),
            description: self.cluster.store.description(id).cloned(),
            spec: self.cluster.store.node_spec(id),
            admission: self.admission(id),
            name: self.cluster.store.node_name(id).to_owned(),
            index: self
                .cluster
                .store
                .index(&Key::NodeSpec(id))
                .unwrap_or_default(),
            liveness: self.cluster.members.liveness(id),
            last_seen: last_seen.get(&id).copied(),
            is_self: id == self.cluster.me(),
            is_leader: leader == Some(id),
            disk_pressure: self.cluster.disk_pressure(id),
            is_voter: self.cluster.lease.voter_set().voters.contains(&id),
        };
        ids.into_iter()
            .filter(|node| self.cluster.is_member(*node))
            .map(view)
            .collect()
    }

    /// Returns a node, or `None` if it is unknown or removed.
    pub fn node(&self, id: NodeId) -> Option<NodeView> {
        self.nodes_by_id([id]).pop()
    }

    /// Returns the encoded removal record of each other node that was removed from the cluster.
    pub fn removal_records(&self) -> BTreeMap<NodeId, Vec<u8>> {
        self.cluster.members.removal_records(&self.cluster.store)
    }

    /// Returns the nodes to which the driver should keep its links open: the neighbors and, on a
    /// voter, the other voters, so that an election needs no handshake.
    pub fn regular_peers(&self) -> BTreeSet<NodeId> {
        let (me, voters) = (self.cluster.me(), &self.cluster.lease.voter_set().voters);
        let other_voters = voters
            .iter()
            .copied()
            .filter(|voter| *voter != me && voters.contains(&me));
        self.cluster
            .members
            .detector
            .neighbors()
            .into_iter()
            .chain(other_voters)
            .collect()
    }

    /// Returns statistics on failure detection and replication.
    pub fn health(&self) -> HealthView {
        // Only the nodes that receive this node's pushes acknowledge them.
        let present = self
            .regular_peers()
            .into_iter()
            .filter(|node| self.cluster.members.is_present(*node));
        HealthView {
            suspicions: self.cluster.members.suspicions(),
            refuted: self.cluster.members.refuted(),
            local_health_multiplier: self.cluster.members.detector.local_health_multiplier(),
            replication_lags: present
                .map(|node| (node, self.cluster.store.replication_lag(node)))
                .collect(),
        }
    }

    /// Returns the failure detector's view of all other members that have not been removed.
    pub fn member_health(&self) -> Vec<MemberHealth> {
        self.cluster.members.detector.member_health().collect()
    }

    fn wall_ago(&self, ago: Duration) -> WallTime {
        WallTime(
            self.now
                .wall
                .0
                .saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)),
        )
    }

    /// Returns the member table that is sent to a joining node.
    pub fn member_table(&self) -> Vec<MemberEntry> {
        self.cluster.members.detector.snapshot()
    }

    /// Returns a member's last known address.
    pub fn member_address(&self, node: NodeId) -> Option<std::net::SocketAddr> {
        self.cluster.members.address(node)
    }

    /// Returns true if this node has neighbors and all of them have stored its latest description.
    /// In a small cluster, all other live members are neighbors. Workers count only if no neighbor is
    /// a full node.
    pub fn is_description_replicated(&self) -> bool {
        let Some(description) = self
            .cluster
            .store
            .record(&Key::NodeDescription(self.cluster.me()))
        else {
            return false;
        };
        let neighbors = self.cluster.members.detector.preferred_neighbors();
        !neighbors.is_empty()
            && neighbors
                .into_iter()
                .all(|node| self.cluster.is_stored_on(node, description.seq))
    }

    /// Returns the cluster-wide settings and state.
    pub fn cluster(&self) -> ClusterView {
        let settings = self.cluster.store.cluster_settings();
        let voter_set = self.cluster.lease.voter_set();
        let leader = self.cluster.leader(self.now.mono);
        ClusterView {
            id: self.cluster.id,
            node: self.cluster.me(),
            created: settings.map_or(WallTime(0), |settings| settings.created),
            key_generation: self.key_generation(),
            index: self.cluster.store.swarm_index(),
            trust_root: self
                .cluster
                .store
                .api_ca()
                .map(|ca| ca.cert_pem.clone())
                .unwrap_or_default(),
            autolock: self.autolock(),
            swarm_settings: match self.cluster.store.get(&Key::SwarmSettings) {
                Some(Value::SwarmSettings(settings)) => Some(settings.clone()),
                _ => None,
            },
            role: self.cluster.role(self.cluster.me()),
            role_warning: self.role_warning(),
            voters: voter_set.voters.iter().copied().collect(),
            voter_set_epoch: voter_set.id.epoch,
            leader,
            leader_since: leader.and_then(|(_, term)| self.leader_since(term)),
            has_quorum: self.cluster.has_quorum(),
            task_history: self.cluster.store.task_history(),
            rebalance_policy: self.cluster.store.rebalance_policy(),
            records: self.cluster.store.len() - self.cluster.store.tombstone_count(),
            tombstones: self.cluster.store.tombstone_count(),
            unknown_records: self.cluster.store.unknown_count(),
            disk_error: self.outbox.disk_error().map(str::to_owned),
            conflicts: self.cluster.conflicts.messages(self.now.mono),
            rejected_records: self.cluster.store.rejected_count(),
        }
    }

    /// Returns when `term` began, according to the leader's first voter set record. Falls back to
    /// when this node first saw the leader.
    fn leader_since(&self, term: Term) -> Option<StartTime> {
        let observed = || self.changes.leader_since(term);
        self.cluster
            .store
            .lease_acquired_at(term)
            .map(|at| StartTime { at, is_exact: true })
            .or_else(observed)
    }
}
