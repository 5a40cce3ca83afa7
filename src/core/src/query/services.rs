//! Queries for services, their history and their pending changes.

use super::Query;
use super::is_id_prefix;
use super::view::{PendingNote, RebalanceError, RevisionView, ServiceView};
use crate::cluster::{ClusterState, StoreExt, describe};
use crate::cluster_events;
use crate::planning::{node_infos, reconcile_input};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::rebalance::Moves;
use peer_model::record::{Key, Record, RevisionId};
use peer_model::service::{Revision, Service};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase};
use std::collections::BTreeSet;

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

impl Query<'_> {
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

    /// Returns a service's name and the change id of its current revision.
    pub fn change_of_service(&self, id: ServiceId) -> Option<(String, String)> {
        self.cluster.store.service(id).map(|service| {
            (
                service.name.clone(),
                cluster_events::change_id(service.current),
            )
        })
    }
}
