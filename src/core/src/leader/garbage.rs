//! Garbage collection of records that nothing refers to.
//!
//! The records of a service are checked whenever an operator changes it. A periodic sweep checks
//! all records. Deleted records leave tombstones, which every node collects by itself.
//!
//! Invariant: a removed node's id is in a [`Value::RemovedNodes`] list before its removal record is
//! deleted, and a list is deleted only after its ids are in another list. Both steps are one write,
//! so a node that has the deletion also has the id.

use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::ContainerAccess;
use peer_model::ids::{NodeId, ObjectId, ServiceId};
use peer_model::limits;
use peer_model::lineage::WriteId;
use peer_model::node::NodeSpec;
use peer_model::object::ObjectKind;
use peer_model::record::{Hlc, Key, RevisionId, Term, Value};
use peer_model::task::{Slot, Task};
use peer_model::time::{MonoTime, Now};
use peer_store::Store;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long the revisions of a removed service are kept. If the removal is not committed, a
/// concurrent update on another node may override it and refer to one of these revisions.
const REVISION_RETENTION: Duration = Duration::from_secs(60 * 60);
/// How long the records of a removed node are kept, so that logs and tasks can still show its name.
const NODE_RETENTION: Duration = Duration::from_secs(60 * 60);
/// This many of the latest reads of containers, and as many other accesses, stay in a full audit log
/// like any other entry.
const MIN_ACCESS_ENTRIES: usize = 500;
/// How long an expired token is kept, so that a late user gets a precise error.
const TOKEN_RETENTION: Duration = Duration::from_secs(60 * 60);
/// How long an admitted node may take to start. A join that fails after the commit leaves an
/// admission that no machine will use.
const START_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The delay from a change to the next sweep. Lease renewals wake the leader often enough, so a sweep
/// needs no deadline of its own.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between two sweeps while no record changes. Records also become garbage with age.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// A list of removed nodes with this many ids is not extended. This bounds the size of each write.
const FULL_LIST_LEN: usize = 1_024;

/// Finds and deletes the garbage during one term.
pub struct GarbageCollector {
    node_retention: Duration,
    /// The services that have changed since the last step.
    changed_services: BTreeSet<ServiceId>,
    /// The admitted nodes that have not started, each with the time of the first sweep that saw it.
    unstarted: BTreeMap<NodeId, MonoTime>,
    has_changes: bool,
    sweep_at: MonoTime,
}

/// The result of one step.
#[derive(Default)]
struct Garbage {
    keys: BTreeSet<Key>,
    /// Removed nodes whose ids must be listed before `keys` are deleted.
    nodes: BTreeSet<NodeId>,
    /// Deleted keys whose tombstones are no longer needed.
    releases: Vec<Key>,
    /// Admitted nodes that never started, and must be removed.
    unstarted: Vec<NodeId>,
}

impl GarbageCollector {
    /// Creates a collector whose first step is a sweep.
    pub fn new(tombstone_retention: Duration) -> Self {
        Self {
            node_retention: NODE_RETENTION.min(tombstone_retention),
            changed_services: BTreeSet::new(),
            unstarted: BTreeMap::new(),
            has_changes: false,
            sweep_at: MonoTime(0),
        }
    }

    /// Notes that a record has changed.
    pub fn record_changed(&mut self, key: &Key) {
        self.has_changes = true;
        if let Key::Service(service) | Key::Revision(service, _) = key {
            self.changed_services.insert(*service);
        }
    }

    /// Deletes garbage. Returns true if it wrote records.
    ///
    /// The caller must hold the lease in `term` and must have caught up.
    pub fn step(&mut self, term: Term, cluster: &mut ClusterState, now: Now) -> bool {
        let (mut garbage, store) = (Garbage::default(), &cluster.store);
        let mut services = std::mem::take(&mut self.changed_services);
        if std::mem::take(&mut self.has_changes) {
            self.sweep_at = self.sweep_at.min(now.mono + SWEEP_INTERVAL);
        }
        if self.sweep_at <= now.mono {
            self.sweep_at = now.mono + IDLE_SWEEP_INTERVAL;
            services.extend(store.all_revisions().map(|(service, _)| service));
            services.extend(
                store
                    .rollouts()
                    .map(|r| r.service)
                    .chain(store.rebalances().map(|r| r.service)),
            );
            services.extend(store.canary_commands().map(|command| command.service));
            services.extend(store.all_canary_reports().map(|report| report.service));
            let orphaned = store
                .statuses()
                .filter(|status| store.task(status.task).is_none());
            garbage
                .keys
                .extend(orphaned.map(|status| Key::TaskStatus(status.task)));
            garbage.find_in_removed_nodes(cluster, self.node_retention, now);
            garbage.find_releases(cluster);
            garbage.find_in_audit_log(store, now);
            garbage.find_former_nodes(store, now);
            let expired = store
                .join_tokens()
                .filter(|token| !is_recent(Hlc::new(token.expires, 0), TOKEN_RETENTION, now));
            garbage
                .keys
                .extend(expired.map(|token| Key::JoinToken(token.id())));
            garbage.unstarted = self.find_unstarted(cluster, now.mono);
        }
        services
            .into_iter()
            .for_each(|service| garbage.find_in_service(service, store, now));
        garbage.delete(term, cluster, now)
    }

    /// Returns the admitted nodes that have sent neither a record nor gossip for [`START_TIMEOUT`].
    fn find_unstarted(&mut self, cluster: &ClusterState, now: MonoTime) -> Vec<NodeId> {
        let ClusterState { store, members, .. } = cluster;
        let is_unstarted = |node: &NodeId| {
            store.description(*node).is_none()
                && members.address(*node).is_none()
                && !members.is_removed(*node)
        };
        let nodes = store
            .admissions()
            .map(|admission| admission.node)
            .filter(is_unstarted);
        self.unstarted = nodes
            .map(|node| (node, self.unstarted.get(&node).copied().unwrap_or(now)))
            .collect();
        self.unstarted
            .iter()
            .filter(|(_, since)| now.since(**since) >= START_TIMEOUT)
            .map(|(node, _)| *node)
            .collect()
    }
}

impl Garbage {
    /// Finds the revisions beyond the history limit, the canary reports of deleted revisions, and the
    /// records of a removed service.
    fn find_in_service(&mut self, service: ServiceId, store: &Store, now: Now) {
        let mut revisions: Vec<RevisionId> = store
            .revisions(service)
            .map(|revision| revision.id)
            .collect();
        let latest_canary = store
            .service(service)
            .and(store.rollout(service))
            .and_then(|r| r.canary.as_ref());
        let is_listed = |id| {
            let is_own = store
                .service(service)
                .is_some_and(|s| !s.is_revision_of_predecessor(id));
            is_own && revisions.contains(&id) || latest_canary.is_some_and(|canary| canary.id == id)
        };
        let reports = store
            .canary_reports(service)
            .filter(|report| !is_listed(report.canary));
        self.keys
            .extend(reports.map(|report| Key::CanaryReport(service, report.canary)));
        let (referenced, history) = if let Some(s) = store.service(service) {
            // A revision from just before the creation can belong to a concurrent creation, which
            // the next leader may commit instead.
            let is_kept = |r: &&RevisionId| {
                !s.is_revision_of_predecessor(**r) || is_recent(r.hlc, REVISION_RETENTION, now)
            };
            let history = revisions
                .iter()
                .filter(is_kept)
                .count()
                .min(limits::MAX_REVISIONS);
            ([Some(s.current), s.previous, s.before_last_write], history)
        } else {
            self.add_existing(
                [
                    Key::Rollout(service),
                    Key::Rebalance(service),
                    Key::CanaryCommand(service),
                ],
                store,
            );
            let removal = store
                .record(&Key::Service(service))
                .filter(|removal| !store.is_settled(removal));
            if removal.is_some_and(|removal| is_recent(removal.stamp.hlc, REVISION_RETENTION, now))
            {
                return;
            }
            // A large revision is pushed before the record of its new service.
            let removed_at = store
                .record(&Key::Service(service))
                .map(|removal| removal.write_id().hlc);
            revisions
                .retain(|r| Some(r.hlc) < removed_at || !is_recent(r.hlc, REVISION_RETENTION, now));
            ([None; 3], 0)
        };
        let is_in_use = |revision: &RevisionId| {
            store
                .tasks_of(service)
                .any(|task| task.revision == *revision)
        };
        let oldest = revisions.iter().take(revisions.len() - history);
        let unused = oldest.filter(|r| !referenced.contains(&Some(**r)) && !is_in_use(r));
        self.keys
            .extend(unused.map(|revision| Key::Revision(service, *revision)));
    }

    /// Finds the records of removed nodes. They stay while a task, a volume or the voter set refers
    /// to the node.
    fn find_in_removed_nodes(&mut self, cluster: &ClusterState, retention: Duration, now: Now) {
        let store = &cluster.store;
        let listed = LazyCell::new(|| {
            store
                .removed_nodes()
                .flat_map(|(_, ids)| ids)
                .collect::<BTreeSet<_>>()
        });
        let with_volume = LazyCell::new(|| {
            let nodes = store
                .volumes()
                .flat_map(|binding| [Some(binding.node), binding.hold.map(|hold| hold.node)]);
            nodes.flatten().collect::<BTreeSet<_>>()
        });
        for node in cluster.members.removed() {
            let removal = store
                .record(&Key::NodeSpec(node))
                .filter(|record| record.value.is_some());
            if removal.is_some_and(|removal| is_recent(removal.stamp.hlc, retention, now)) {
                continue;
            }
            // The history of a node's own slot ends with the node. Without a description, the
            // orchestrator cannot detect that the node of a task was removed.
            let is_obsolete = |task: &&Task| {
                let has_ended = !task.desired.is_live() || task.is_finished(store.status_of(task));
                (has_ended && task.slot == Slot::Node(node)) || store.description(node).is_none()
            };
            let obsolete = store.tasks_on(node).filter(is_obsolete);
            self.add_existing(
                obsolete.flat_map(|task| [Key::Task(task.id), Key::TaskStatus(task.id)]),
                store,
            );
            let keys = [
                Key::NodeSpec,
                Key::NodeDescription,
                Key::NodeName,
                Key::Attachments,
                Key::DiskPressure,
                Key::Admission,
            ];
            let keys = keys.map(|key| key(node));
            let is_unused = || {
                store.tasks_on(node).next().is_none()
                    && !with_volume.contains(&node)
                    && !cluster.lease.voter_set().voters.contains(&node)
            };
            if keys.iter().any(|key| store.get(key).is_some())
                && is_unused()
                && self.nodes.len() < FULL_LIST_LEN
            {
                self.nodes
                    .extend(Some(node).filter(|node| !listed.contains(node)));
                self.add_existing(keys, store);
            }
        }
    }

    /// Finds the audit entries that are too old or too many. In a full log, the oldest reads of
    /// containers are deleted first, then other accesses to containers, and then any entries. It visits
    /// only one other entry unless the log is full.
    fn find_in_audit_log(&mut self, store: &Store, now: Now) {
        let ids = || store.audit_entries().map(|entry| entry.id);
        let mut garbage: BTreeSet<WriteId> = ids()
            .take_while(|id| !is_recent(id.hlc, limits::AUDIT_RETENTION, now))
            .collect();
        let excess = store
            .audit_count()
            .saturating_sub(limits::MAX_AUDIT_ENTRIES);
        for is_polled in [true, false] {
            if garbage.len() >= excess {
                break;
            }
            let kinds = || {
                ContainerAccess::ALL
                    .into_iter()
                    .filter(|kind| kind.is_polled() == is_polled)
            };
            let accesses = store
                .audit_entries()
                .filter(|entry| kinds().any(|kind| kind.action() == entry.action));
            let accesses: Vec<WriteId> = accesses
                .map(|entry| entry.id)
                .filter(|id| !garbage.contains(id))
                .collect();
            let count = accesses
                .len()
                .saturating_sub(MIN_ACCESS_ENTRIES)
                .min(excess - garbage.len());
            garbage.extend(accesses.into_iter().take(count));
        }
        let oldest = ids()
            .filter(|id| !garbage.contains(id))
            .take(excess.saturating_sub(garbage.len()));
        self.keys
            .extend(oldest.chain(garbage.iter().copied()).map(Key::Audit));
    }

    /// Finds the nodes from a restored backup that no node can inherit from and no volume is bound to.
    fn find_former_nodes(&mut self, store: &Store, now: Now) {
        let with_volume = LazyCell::new(|| {
            store
                .volumes()
                .map(|binding| binding.node)
                .collect::<BTreeSet<_>>()
        });
        let unused = store.former_nodes().filter(|(id, node)| {
            !super::former_nodes::is_inheritable(node, store, now) && !with_volume.contains(id)
        });
        self.keys.extend(unused.map(|(id, _)| Key::FormerNode(id)));
    }

    /// Finds the tombstones of ordered keys that no other record depends on.
    fn find_releases(&mut self, cluster: &ClusterState) {
        let store = &cluster.store;
        // A task distinguishes a removed object from one whose record has not arrived.
        let referenced = LazyCell::new(|| referenced_objects(cluster));
        let is_unused = |key: &&Key| match key {
            Key::Service(id) => {
                store.revisions(*id).next().is_none() && store.tasks_of(*id).next().is_none()
            }
            Key::Object(kind, id) => !referenced.contains(&(*kind, *id)),
            _ => true,
        };
        self.releases
            .extend(store.settled_deletions().filter(is_unused).cloned());
    }

    fn add_existing(&mut self, keys: impl IntoIterator<Item = Key>, store: &Store) {
        self.keys
            .extend(keys.into_iter().filter(|key| store.get(key).is_some()));
    }

    /// Writes the deletions. Returns true if there were any.
    fn delete(self, term: Term, cluster: &mut ClusterState, now: Now) -> bool {
        let Self {
            mut keys,
            mut nodes,
            releases,
            unstarted,
        } = self;
        if keys.is_empty() && releases.is_empty() && unstarted.is_empty() {
            return false;
        }
        let (author, store) = (cluster.me(), &mut cluster.store);
        let (mut decisions, mut others) = (Vec::new(), Vec::new());
        for node in unstarted {
            others.push((
                Key::NodeSpec(node),
                Some(Value::NodeSpec(NodeSpec {
                    removed: true,
                    ..NodeSpec::new(node)
                })),
            ));
        }
        if !nodes.is_empty() {
            for (id, listed) in store
                .removed_nodes()
                .filter(|(_, listed)| listed.len() < FULL_LIST_LEN)
            {
                nodes.extend(listed);
                keys.insert(Key::RemovedNodes(id));
            }
            let id = WriteId {
                hlc: store.next_timestamp(now),
                author,
            };
            others.push((Key::RemovedNodes(id), Some(Value::RemovedNodes(nodes))));
        }
        for key in keys.into_iter().filter(|key| store.can_propose(key)) {
            if key.is_leader_owned() {
                decisions.push((key, None))
            } else {
                others.push((key, None))
            }
        }
        let wrote = !decisions.is_empty() || !others.is_empty() || !releases.is_empty();
        store.write(decisions, term, now);
        store.propose(others, now);
        store.release(releases, now);
        wrote
    }
}

/// Returns the secrets, configs and networks that a service or a task refers to.
fn referenced_objects(cluster: &ClusterState) -> BTreeSet<(ObjectKind, ObjectId)> {
    let store = &cluster.store;
    let of_services = store
        .services()
        .flat_map(|service| [service.current, store.effective_revision(service)]);
    let of_tasks = store
        .tasks()
        .filter(|task| task.desired.is_live())
        .map(|task| task.revision);
    let revisions: BTreeSet<RevisionId> = of_services.chain(of_tasks).collect();
    let resolver = Resolver::new(cluster.id, store);
    revisions
        .into_iter()
        .filter_map(|id| cluster.specs.get(id))
        .flat_map(|spec| resolver.objects(spec))
        .collect()
}

fn is_recent(time: Hlc, retention: Duration, now: Now) -> bool {
    time.wall().0 + retention.as_millis() as u64 > now.wall.0
}
