//! Garbage collection of records that nothing refers to.
//!
//! The records of a service are checked shortly after an operator changes it. A periodic sweep
//! checks all records.
//!
//! # Terms
//!
//! - An *ordered* record is deleted by an entry of the command log. Any other record is replaced by
//!   a *tombstone*, which every node collects by itself.
//! - A service's id is derived from its name, so a removed service of the same name, its
//!   *predecessor*, had the same id.
//! - A *former node* is a node in a restored backup (see [`super::former_nodes`]).
//!
//! # Invariants
//!
//! - A removed node stays banned forever. Its id is in a [`Value::RemovedNodes`] list before its
//!   removal record is deleted, and a list is deleted only after its ids are in another list. Both
//!   steps are one entry, so a node that has the deletion also has the id.
//! - A revision is kept while a task or its service's record refers to it.

use crate::cluster::{Changes, ClusterState, StoreExt};
use crate::controller::{Context, Controller};
use crate::io::ContainerAccess;
use crate::nodes::commands::removal_changes;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::limits;
use peer_model::record::{Hlc, Key, RevisionId, Term, Value, WriteId};
use peer_model::services::Service;
use peer_model::tasks::{Slot, Task};
use peer_model::time::{MonoTime, Now};
use peer_store::Store;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The delay from a change of a service to the check of its records. A series of updates then
/// shares one entry for its garbage.
const SERVICE_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of deletions in one entry. Each takes about 100 bytes.
const MAX_DELETIONS: usize = 16_384;
/// How long the records of a removed node are kept, so that logs and tasks can still show its name.
const NODE_RETENTION: Duration = Duration::from_secs(60 * 60);
/// The number of the latest container accesses of each [`AccessClass`] that a full audit log treats
/// like any other entry. Older ones are deleted first.
const MIN_ACCESS_ENTRIES: usize = 500;
/// How long an expired token is kept, so that a late user gets a precise error.
const TOKEN_RETENTION: Duration = Duration::from_secs(60 * 60);
/// How long an admitted node may take to start. A join that fails after the commit leaves an
/// admission that no machine will use.
const START_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The delay from a change to the next sweep. Lease renewals wake the leader often enough, so a
/// sweep needs no deadline of its own.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between two sweeps while no record changes. Records also become garbage with age.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// A list of removed nodes with this many ids is not extended. This bounds the size of each write.
const FULL_LIST_LEN: usize = 1_024;

/// Finds and deletes the garbage during one term.
pub struct GarbageCollector {
    /// How long the records of a removed node are kept.
    node_retention: Duration,
    /// The services that have changed since the last step.
    changed_services: BTreeSet<ServiceId>,
    /// When to check those services. `None` if there are none, or if the check is due.
    check_services_at: Option<MonoTime>,
    is_service_check_due: bool,
    /// The admitted nodes that have not started, each with the time of the first sweep that saw it.
    unstarted: BTreeMap<NodeId, MonoTime>,
    /// True if any record has changed since the last step.
    has_changes: bool,
    sweep_at: MonoTime,
}

/// The result of [`GarbageCollector::collect`].
#[derive(Default)]
struct Collection {
    /// True if the step has written tombstones.
    has_written: bool,
    /// The changes of ordered records, which the caller must append as one entry.
    ordered: Changes,
}

/// The garbage that one step has found.
#[derive(Default)]
struct Garbage {
    /// The records to delete.
    keys: BTreeSet<Key>,
    /// Removed nodes whose ids must be listed before `keys` are deleted.
    nodes: BTreeSet<NodeId>,
    /// Admitted nodes that never started, and must be removed.
    unstarted: Vec<NodeId>,
    /// True if this step also rotates the cluster key in case a full node has a new encryption key.
    /// Only a sweep does so, so that the new keys of many nodes share one rotation.
    checks_keys: bool,
}

/// The two classes of audit entries about containers, in the order in which a full log drops them.
#[derive(Clone, Copy, PartialEq)]
enum AccessClass {
    /// The reads that monitoring tools repeat.
    Polled,
    Other,
}

impl GarbageCollector {
    /// Creates a collector whose first step is a sweep.
    pub fn new(tombstone_retention: Duration) -> Self {
        Self {
            node_retention: NODE_RETENTION.min(tombstone_retention),
            changed_services: BTreeSet::new(),
            check_services_at: None,
            is_service_check_due: false,
            unstarted: BTreeMap::new(),
            has_changes: false,
            sweep_at: MonoTime(0),
        }
    }

    /// Starts and ends the delays that follow a change.
    fn schedule(&mut self, now: MonoTime) {
        if std::mem::take(&mut self.has_changes) {
            self.sweep_at = self.sweep_at.min(now + SWEEP_INTERVAL);
        }
        if self.changed_services.is_empty() || self.is_service_check_due {
            return;
        }

        let check_at = *self.check_services_at.get_or_insert(now + SERVICE_DELAY);
        if check_at <= now {
            self.check_services_at = None;
            self.is_service_check_due = true;
        }
    }

    /// Deletes the garbage that is due.
    ///
    /// The caller must lead in `term`, and the log must have no uncommitted entry.
    fn collect(&mut self, term: Term, cluster: &mut ClusterState, now: Now) -> Collection {
        let mut garbage = Garbage::default();
        let mut services = BTreeSet::new();
        if std::mem::take(&mut self.is_service_check_due) {
            services = std::mem::take(&mut self.changed_services);
        }
        if self.sweep_at <= now.mono {
            self.sweep_at = now.mono + IDLE_SWEEP_INTERVAL;
            services.extend(services_with_records(&cluster.store));
            self.sweep(&mut garbage, cluster, now);
        }
        for service in services {
            garbage.find_in_service(service, &cluster.store);
        }

        garbage.delete(term, cluster, now)
    }

    /// Finds all garbage other than the records of services.
    fn sweep(&mut self, garbage: &mut Garbage, cluster: &ClusterState, now: Now) {
        let store = &cluster.store;
        garbage.find_orphaned_statuses(store);
        garbage.find_in_removed_nodes(cluster, self.node_retention, now);
        garbage.find_in_audit_log(store, now);
        garbage.find_former_nodes(store, now);
        garbage.find_expired_tokens(store, now);
        garbage.unstarted = self.track_unstarted(cluster, now.mono);
        garbage.checks_keys = true;
    }

    /// Updates `unstarted`. Returns the admitted nodes that have sent neither a record nor gossip
    /// for [`START_TIMEOUT`].
    fn track_unstarted(&mut self, cluster: &ClusterState, now: MonoTime) -> Vec<NodeId> {
        let previous = std::mem::take(&mut self.unstarted);
        for admission in cluster.store.admissions() {
            let node = admission.node;
            let is_voter = cluster.lease.voter_set().voters.contains(&node);
            if !is_voter && !has_started(node, cluster) && !cluster.members.is_removed(node) {
                let since = previous.get(&node).copied().unwrap_or(now);
                self.unstarted.insert(node, since);
            }
        }

        self.unstarted
            .iter()
            .filter(|(_, since)| now.since(**since) >= START_TIMEOUT)
            .map(|(node, _)| *node)
            .collect()
    }
}

impl Controller for GarbageCollector {
    fn record_changed(&mut self, key: &Key) {
        self.has_changes = true;
        if let Key::Service(service) | Key::Revision(service, _) = key {
            self.changed_services.insert(*service);
        }
    }

    fn deadline(&self) -> Option<MonoTime> {
        self.check_services_at
    }

    fn step(&mut self, context: &mut Context<'_>) -> bool {
        self.schedule(context.now.mono);
        false
    }

    fn append_entry(&mut self, context: &mut Context<'_>) -> bool {
        let collection = self.collect(context.term, context.cluster, context.now);
        let has_appended = context.append(collection.ordered);
        has_appended || collection.has_written
    }
}

impl Garbage {
    /// Finds the garbage among the records that belong to a service, which may have been removed.
    fn find_in_service(&mut self, id: ServiceId, store: &Store) {
        for report in store.canary_reports(id) {
            if !is_report_needed(id, report.canary, store) {
                self.keys.insert(Key::CanaryReport(id, report.canary));
            }
        }

        let old_revisions = match store.service(id) {
            Some(service) => revisions_beyond_history(service, store),
            None => {
                let keys = [
                    Key::Rollout(id),
                    Key::Progress(id),
                    Key::Rebalance(id),
                    Key::CanaryCommand(id),
                ];
                self.add_existing(keys, store);
                store.revisions(id).map(|revision| revision.id).collect()
            }
        };
        for revision in old_revisions {
            let is_in_use = store.tasks_of(id).any(|task| task.revision == revision);
            if !is_in_use {
                self.keys.insert(Key::Revision(id, revision));
            }
        }
    }

    /// Finds the statuses that have no task.
    fn find_orphaned_statuses(&mut self, store: &Store) {
        for status in store.statuses() {
            if store.task(status.task).is_none() {
                self.keys.insert(Key::TaskStatus(status.task));
            }
        }
    }

    /// Finds the join tokens that expired more than [`TOKEN_RETENTION`] ago.
    fn find_expired_tokens(&mut self, store: &Store, now: Now) {
        for token in store.join_tokens() {
            if !is_recent(Hlc::new(token.expires, 0), TOKEN_RETENTION, now) {
                self.keys.insert(Key::JoinToken(token.id()));
            }
        }
    }

    /// Finds the records of the nodes that were removed more than `retention` ago.
    fn find_in_removed_nodes(&mut self, cluster: &ClusterState, retention: Duration, now: Now) {
        let store = &cluster.store;
        let listed = LazyCell::new(|| listed_removed_nodes(store));
        let with_volume = LazyCell::new(|| nodes_with_volume_or_hold(store));

        for node in cluster.members.removed() {
            if is_recently_removed(node, store, retention, now) {
                continue;
            }

            for task in store.tasks_on(node) {
                if is_obsolete_task(task, node, store) {
                    self.add_existing([Key::Task(task.id), Key::TaskStatus(task.id)], store);
                }
            }

            let keys = node_keys(node);
            if keys.iter().all(|key| store.get(key).is_none()) {
                continue;
            }

            // The node's records stay while a task, a volume or the voter set refers to the node.
            let is_referenced = store.tasks_on(node).next().is_some()
                || with_volume.contains(&node)
                || cluster.lease.voter_set().voters.contains(&node);
            if is_referenced {
                continue;
            }

            // The new list of removed nodes is full, so this node waits for the next sweep.
            if self.nodes.len() >= FULL_LIST_LEN {
                continue;
            }

            if !listed.contains(&node) {
                self.nodes.insert(node);
            }
            self.add_existing(keys, store);
        }
    }

    /// Finds the audit entries that are too old or too many. Unless the log is full, this visits
    /// only the expired entries and the one after them.
    fn find_in_audit_log(&mut self, store: &Store, now: Now) {
        let mut garbage: BTreeSet<WriteId> = store
            .audit_entries()
            .map(|entry| entry.id)
            .take_while(|id| !is_recent(id.hlc, limits::AUDIT_RETENTION, now))
            .collect();
        let excess = store
            .audit_count()
            .saturating_sub(limits::MAX_AUDIT_ENTRIES);

        // Accesses to containers are dropped first, so that they cannot displace the changes.
        for class in [AccessClass::Polled, AccessClass::Other] {
            if garbage.len() >= excess {
                break;
            }

            let accesses: Vec<WriteId> = store
                .audit_entries()
                .filter(|entry| access_class(&entry.action) == Some(class))
                .map(|entry| entry.id)
                .filter(|id| !garbage.contains(id))
                .collect();
            let droppable = accesses.len().saturating_sub(MIN_ACCESS_ENTRIES);
            let still_needed = excess - garbage.len();
            garbage.extend(accesses.into_iter().take(droppable.min(still_needed)));
        }

        // If that was not enough, the oldest entries of any kind follow.
        let oldest = store
            .audit_entries()
            .map(|entry| entry.id)
            .filter(|id| !garbage.contains(id))
            .take(excess.saturating_sub(garbage.len()));
        for id in oldest.chain(garbage.iter().copied()) {
            self.add_existing([Key::Audit(id), Key::AccessAudit(id)], store);
        }
    }

    /// Finds the nodes from a restored backup that no node can inherit from and that no volume is
    /// bound to.
    fn find_former_nodes(&mut self, store: &Store, now: Now) {
        let with_volume = LazyCell::new(|| {
            store
                .volumes()
                .map(|binding| binding.node)
                .collect::<BTreeSet<_>>()
        });

        for (id, node) in store.former_nodes() {
            if !super::former_nodes::is_inheritable(node, store, now) && !with_volume.contains(&id)
            {
                self.keys.insert(Key::FormerNode(id));
            }
        }
    }

    /// Marks those of `keys` for deletion that have a value.
    fn add_existing(&mut self, keys: impl IntoIterator<Item = Key>, store: &Store) {
        self.keys
            .extend(keys.into_iter().filter(|key| store.get(key).is_some()));
    }

    /// Writes the tombstones, and returns the changes of ordered records.
    fn delete(mut self, term: Term, cluster: &mut ClusterState, now: Now) -> Collection {
        let mut ordered = Changes::new();

        // An entry rotates the cluster key at most once, and each removal of a full node does so.
        // The other unstarted nodes and the check of the keys wait for a later sweep.
        if let Some(node) = self.unstarted.first() {
            ordered.extend(removal_changes(*node, cluster));
        } else if self.checks_keys {
            ordered.extend(cluster.follow_encryption_keys());
        }
        if !self.nodes.is_empty() {
            ordered.push(self.merge_removed_node_lists(cluster, now));
        }

        // Only the leader's own records are deleted under its term.
        let mut own = Changes::new();
        let mut foreign = Changes::new();
        for key in self.keys {
            if key.is_leader_owned() {
                own.push((key, None));
            } else if !key.is_ordered() {
                foreign.push((key, None));
            } else if ordered.len() < MAX_DELETIONS {
                ordered.push((key, None));
            }
        }

        let has_written = !own.is_empty() || !foreign.is_empty();
        cluster.store.write(own, term, now);
        cluster.store.write(foreign, Term::ZERO, now);
        Collection {
            has_written,
            ordered,
        }
    }

    /// Returns the write of a new list with `self.nodes` and the ids of all lists that are not
    /// full. Marks those lists for deletion.
    fn merge_removed_node_lists(
        &mut self,
        cluster: &mut ClusterState,
        now: Now,
    ) -> (Key, Option<Value>) {
        let mut nodes = std::mem::take(&mut self.nodes);
        for (id, listed) in cluster.store.removed_nodes() {
            if listed.len() < FULL_LIST_LEN {
                nodes.extend(listed);
                self.keys.insert(Key::RemovedNodes(id));
            }
        }

        let id = WriteId {
            hlc: cluster.store.next_version(now),
            author: cluster.me(),
        };
        (Key::RemovedNodes(id), Some(Value::RemovedNodes(nodes)))
    }
}

/// Returns the services that any record belongs to, including removed services.
fn services_with_records(store: &Store) -> BTreeSet<ServiceId> {
    let mut services = BTreeSet::new();
    services.extend(store.all_revisions().map(|(service, _)| service));
    services.extend(store.rollouts().map(|rollout| rollout.service));
    services.extend(store.all_progress().map(|progress| progress.service));
    services.extend(store.rebalances().map(|rebalance| rebalance.service));
    services.extend(store.canary_commands().map(|command| command.service));
    services.extend(store.all_canary_reports().map(|report| report.service));
    services
}

/// Returns true if the report about the canary release of revision `release` must be kept.
fn is_report_needed(id: ServiceId, release: RevisionId, store: &Store) -> bool {
    let Some(service) = store.service(id) else {
        return false;
    };

    // The report of the latest release outlives its revision.
    let latest = store
        .rollout(id)
        .and_then(|rollout| rollout.canary.as_ref());
    if latest.is_some_and(|canary| canary.id == release) {
        return true;
    }

    !service.is_revision_of_predecessor(release) && store.revision(id, release).is_some()
}

/// Returns the revisions that are older than the service's history, except for those that the
/// service's record or an unfinished run refers to.
fn revisions_beyond_history(service: &Service, store: &Store) -> Vec<RevisionId> {
    let mut revisions: Vec<RevisionId> = store
        .revisions(service.id)
        .map(|revision| revision.id)
        .collect();

    // The revisions from before the service's creation belong to a removed service of the same
    // name, and are no part of the history.
    let history_len = revisions
        .iter()
        .filter(|id| !service.is_revision_of_predecessor(**id))
        .count()
        .min(limits::MAX_REVISIONS);
    revisions.truncate(revisions.len() - history_len);

    let referenced = [
        Some(service.current),
        Some(service.requested()),
        service.previous,
        service.before_last_write,
    ];
    revisions.retain(|id| !referenced.contains(&Some(*id)));

    if let Some(runs) = store.job_runs(service) {
        revisions.retain(|id| runs.unfinished().all(|run| run.revision != *id));
    }
    revisions
}

/// Returns true if this node has received a description or gossip from `node`.
fn has_started(node: NodeId, cluster: &ClusterState) -> bool {
    cluster.store.description(node).is_some() || cluster.members.address(node).is_some()
}

/// Returns true if the node's removal record exists and is younger than `retention`.
fn is_recently_removed(node: NodeId, store: &Store, retention: Duration, now: Now) -> bool {
    let Some(removal) = store.record(&Key::NodeSpec(node)) else {
        return false;
    };

    is_recent(removal.stamp.hlc, retention, now)
}

/// Returns true for a task on the removed `node` that the orchestrator would never delete.
fn is_obsolete_task(task: &Task, node: NodeId, store: &Store) -> bool {
    // Without a description, the orchestrator cannot detect that the task's node was removed.
    if store.description(node).is_none() {
        return true;
    }

    // A global service has one slot for each node. That slot's history ends with the node.
    let has_ended = !task.desired.is_live() || task.is_finished(store.status_of(task));
    has_ended && task.slot == Slot::Node(node)
}

/// Returns the keys of the records that describe a node.
fn node_keys(node: NodeId) -> [Key; 6] {
    [
        Key::NodeSpec(node),
        Key::NodeDescription(node),
        Key::NodeName(node),
        Key::Attachments(node),
        Key::DiskPressure(node),
        Key::Admission(node),
    ]
}

/// Returns the ids in all lists of removed nodes.
fn listed_removed_nodes(store: &Store) -> BTreeSet<NodeId> {
    store
        .removed_nodes()
        .flat_map(|(_, ids)| ids)
        .copied()
        .collect()
}

/// Returns the nodes that have a volume's data, or that hold a volume while it is copied.
fn nodes_with_volume_or_hold(store: &Store) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    for binding in store.volumes() {
        nodes.insert(binding.node);
        if let Some(hold) = binding.hold {
            nodes.insert(hold.node);
        }
    }
    nodes
}

/// Returns the class of an audit entry's action, or `None` if it is not an access to a container.
fn access_class(action: &str) -> Option<AccessClass> {
    let access = ContainerAccess::ALL
        .into_iter()
        .find(|access| access.action() == action)?;
    if access.is_polled() {
        Some(AccessClass::Polled)
    } else {
        Some(AccessClass::Other)
    }
}

/// Returns true if less than `retention` has passed since `time`, by this node's wall clock.
fn is_recent(time: Hlc, retention: Duration, now: Now) -> bool {
    time.wall().0 + retention.as_millis() as u64 > now.wall.0
}
