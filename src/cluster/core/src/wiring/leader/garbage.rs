//! Garbage collection of records that nothing refers to.
//!
//! The records of a service are checked shortly after an operator changes it. A periodic sweep
//! checks all records. It also removes the nodes that were admitted but never started, and rotates
//! the cluster key if a node that holds it has a new encryption key.
//!
//! # Two kinds of deletion
//!
//! - An ordered record changes only through the command log, so an entry of that log deletes it.
//! - Any other record is replaced by a tombstone, which spreads by gossip. Each node later drops
//!   the tombstone by itself.

mod audit;
mod nodes;
mod services;

use crate::features::nodes::commands::removal_changes;
use crate::machinery::controller::{Context, Controller};
use crate::state::cluster::{Changes, ClusterState};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::record::{Hlc, Key, Term};
use peer_model::time::{MonoTime, Now};
use peer_store::Store;
use services::services_with_records;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The delay from a change of a service to the check of its records. A series of updates then
/// shares one entry for its garbage.
const SERVICE_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of deletions in one entry. Each takes about 100 bytes.
const MAX_DELETIONS: usize = 16_384;
/// How long the records of a removed node are kept, so that logs and tasks can still show its name.
const NODE_RETENTION: Duration = Duration::from_secs(60 * 60);
/// How long an expired token is kept, so that a late user gets a precise error.
const TOKEN_RETENTION: Duration = Duration::from_secs(60 * 60);
/// How far from the leader's time the position of a removed job's schedule is still kept.
const SCHEDULE_RETENTION: Duration = Duration::from_secs(2 * 60 * 60);
/// How long an admitted node may take to start. A join that fails after the commit leaves an
/// admission that no machine will use.
const START_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The delay from a change to the next sweep. Lease renewals wake the leader often enough, so a
/// sweep needs no deadline of its own.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between two sweeps while no record changes. Records also become garbage with age.
const IDLE_SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Finds and deletes the garbage during one term.
pub struct GarbageCollector {
    /// How long the records of a removed node are kept.
    node_retention: Duration,
    /// The services that have changed since the last step.
    changed_services: BTreeSet<ServiceId>,
    service_check: ServiceCheck,
    /// The admitted nodes that have not started, each with the time of the first sweep that saw it.
    unstarted: BTreeMap<NodeId, MonoTime>,
    /// True if any record has changed since the last step.
    has_changes: bool,
    sweep_at: MonoTime,
}

/// The state of the check of the services that have changed.
#[derive(Clone, Copy, PartialEq)]
enum ServiceCheck {
    Idle,
    /// Further changes accumulate until this time.
    DelayedUntil(MonoTime),
    /// The check runs as soon as the log has no uncommitted entry.
    Due,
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
    /// Removed nodes whose ids must be added to a `RemovedNodes` record, so that they stay banned
    /// after `keys` are deleted.
    removed_nodes: BTreeSet<NodeId>,
    /// Admitted nodes that never started, and must be removed.
    unstarted: Vec<NodeId>,
    /// True if this step also rotates the cluster key in case a full node has a new encryption key.
    /// Only a sweep does so, so that the new keys of many nodes share one rotation.
    checks_keys: bool,
}

impl GarbageCollector {
    /// Creates a collector whose first step is a sweep.
    pub fn new(tombstone_retention: Duration) -> Self {
        Self {
            node_retention: NODE_RETENTION.min(tombstone_retention),
            changed_services: BTreeSet::new(),
            service_check: ServiceCheck::Idle,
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
        if self.service_check == ServiceCheck::Idle && !self.changed_services.is_empty() {
            self.service_check = ServiceCheck::DelayedUntil(now + SERVICE_DELAY);
        }
        if let ServiceCheck::DelayedUntil(at) = self.service_check
            && at <= now
        {
            self.service_check = ServiceCheck::Due;
        }
    }

    /// Deletes the garbage that is due.
    ///
    /// The caller must lead in `term`, and the log must have no uncommitted entry.
    fn collect(&mut self, term: Term, cluster: &mut ClusterState, now: Now) -> Collection {
        let mut garbage = Garbage::default();
        let mut services = BTreeSet::new();
        if self.service_check == ServiceCheck::Due {
            self.service_check = ServiceCheck::Idle;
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
        garbage.find_removed_schedules(store, now);
        garbage
            .keys
            .extend(crate::features::deletion::garbage(store));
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
        match self.service_check {
            ServiceCheck::DelayedUntil(at) => Some(at),
            ServiceCheck::Idle | ServiceCheck::Due => None,
        }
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

    /// Finds the positions of removed jobs' schedules that no leader's clock is likely to be near.
    fn find_removed_schedules(&mut self, store: &Store, now: Now) {
        for runs in store.all_job_runs() {
            let position = runs.scheduled_until;
            let distance = now.wall.since(position).max(position.since(now.wall));
            if distance > SCHEDULE_RETENTION && store.service(runs.job).is_none() {
                self.keys.insert(runs.key());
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
        if !self.removed_nodes.is_empty() {
            ordered.push(self.merge_removed_node_lists(cluster, now));
        }

        // Only the leader's own records are deleted under its term. Those of other nodes have no
        // term. Ordered records beyond the entry's limit wait for a later sweep.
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
}

/// Returns true if this node has received a description or gossip from `node`.
fn has_started(node: NodeId, cluster: &ClusterState) -> bool {
    cluster.store.description(node).is_some() || cluster.members.address(node).is_some()
}

/// Returns true if less than `retention` has passed since `time`, by this node's wall clock.
fn is_recent(time: Hlc, retention: Duration, now: Now) -> bool {
    time.wall().0 + retention.as_millis() as u64 > now.wall.0
}
