//! The replicas behind one service's virtual IPs and names.
//!
//! A *list name* is a DNS name that resolves to the replicas and not to a virtual IP, such as
//! `tasks.web`. A task is *starting* while it waits for its ports or its health check. It is a
//! *first replica* if it belongs to the service's initial start, and not to an update or a
//! scale-up.
//!
//! A list name resolves to:
//!
//! - All ready replicas, except for those on suspect or down nodes if there are others.
//! - The first replicas whose ports are still closed, because the members of a clustered
//!   application may look for each other before they listen. Later tasks would fail clients'
//!   requests.
//! - Any starting task, but only while the name has no other address.
//!
//! The service's own tasks find more. A starting task finds all other starting tasks, and a ready
//! task finds all first replicas.
//!
//! The module `on_network` has the lists of one network.

mod on_network;

pub use on_network::NetworkReplicas;

use super::backends::BackendRank;
use super::names::NameClaims;
use super::ranked_set::RankedSet;
use peer_model::ids::{ObjectId, TaskId};
use peer_model::nodes::Liveness;
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::Bound::{Excluded, Included};

/// What a running task still waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// The task receives traffic.
    Ready,
    /// The task has no health check, and its published ports are not open yet.
    AwaitsPorts,
    /// The task's health check has not passed yet.
    AwaitsHealth,
}

/// A task that is ready or starting.
#[derive(Debug, PartialEq, Eq)]
pub struct Replica {
    /// Whether the task is ready.
    pub readiness: Readiness,
    /// The liveness of the task's node.
    pub liveness: Liveness,
    /// The share of the canary group, from 1 to 100, if the task belongs to it.
    pub canary_percent: Option<u8>,
    /// Decides whether the task is one of the first replicas.
    pub seniority: Seniority,
    /// The task's addresses on the networks that this node uses.
    pub addresses: Vec<(ObjectId, Ipv4Addr)>,
}

/// Orders tasks so that the first replicas come before all others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Seniority {
    /// True if the task replaces another.
    pub is_replacement: bool,
    /// When the task was created.
    pub created: WallTime,
}

/// The replicas of one service.
#[derive(Debug, Default)]
pub struct Replicas {
    tasks: BTreeMap<TaskId, Replica>,
    /// The creation times of the ready tasks.
    ready_created: RankedSet<WallTime, ()>,
    /// The starting tasks. Those up to [`Self::first_replica_limit`] are first replicas.
    starting: BTreeSet<(Seniority, TaskId)>,
    networks: BTreeMap<ObjectId, NetworkReplicas>,
}

impl Replicas {
    /// Returns the replicas on each network.
    pub fn networks(&mut self) -> &mut BTreeMap<ObjectId, NetworkReplicas> {
        &mut self.networks
    }

    /// Drops the networks without replicas and names.
    pub fn prune(&mut self) {
        self.networks.retain(|_, replicas| !replicas.is_empty());
    }

    /// Returns true if there is no task and no network.
    pub fn is_empty(&self) -> bool {
        self.networks.is_empty() && self.tasks.is_empty()
    }

    /// Replaces or removes one replica.
    pub fn update(&mut self, task: TaskId, new: Option<Replica>, names: &mut NameClaims) {
        if self.tasks.get(&task) == new.as_ref() {
            return;
        }

        // First remove the task from the starting ones, under the limit that applied so far.
        let old = self.tasks.remove(&task);
        let old_limit = self.first_replica_limit();
        if let Some(old) = &old {
            let was_starting = self.starting.remove(&(old.seniority, task));
            if was_starting && old.seniority <= old_limit {
                update_first_replica(&mut self.networks, old, false, names);
            }
        }

        // Add the new version (`true`) before removing the old one (`false`). The lists use only
        // their best-ranked replicas. In the other order, a list could briefly switch to worse
        // ones.
        if let Some(new) = &new {
            self.update_lists(new, true, names);
        }
        if let Some(old) = &old {
            self.update_lists(old, false, names);
        }

        // The ready tasks determine the limit, so it may have moved.
        let limit = self.first_replica_limit();
        self.move_limit(old_limit, limit, names);

        let Some(new) = new else { return };
        if new.readiness != Readiness::Ready {
            self.starting.insert((new.seniority, task));
            if new.seniority <= limit {
                update_first_replica(&mut self.networks, &new, true, names);
            }
        }
        self.tasks.insert(task, new);
    }

    /// Adds the starting tasks between the two limits to the first replicas if the limit has risen,
    /// and removes them if it has fallen.
    fn move_limit(&mut self, old_limit: Seniority, limit: Seniority, names: &mut NameClaims) {
        // With the highest id, each bound lies after all tasks of that seniority.
        let last_id = TaskId::from_u128(u128::MAX);
        let between = (
            Excluded((limit.min(old_limit), last_id)),
            Included((limit.max(old_limit), last_id)),
        );

        let is_added = limit > old_limit;
        for (_, task) in self.starting.range(between) {
            if let Some(replica) = self.tasks.get(task) {
                update_first_replica(&mut self.networks, replica, is_added, names);
            }
        }
    }

    /// Returns the highest seniority that a first replica can have.
    ///
    /// While no task is ready, every task is a first replica. After that, a task is one only if it
    /// replaces no other task and is at least as old as the oldest ready task.
    fn first_replica_limit(&self) -> Seniority {
        match self.ready_created.best() {
            Some(oldest) => Seniority {
                is_replacement: false,
                created: oldest,
            },
            // This is the highest possible value, so it includes every task.
            None => Seniority {
                is_replacement: true,
                created: WallTime(u64::MAX),
            },
        }
    }

    /// Adds `replica` to the backends and the DNS lists, or removes it.
    fn update_lists(&mut self, replica: &Replica, is_added: bool, names: &mut NameClaims) {
        let is_ready = replica.readiness == Readiness::Ready;
        if is_ready {
            self.ready_created
                .update(replica.seniority.created, (), is_added);
        }

        let is_suspect = matches!(replica.liveness, Liveness::Suspect | Liveness::Down);
        for (network, address) in &replica.addresses {
            let on_network = self.networks.entry(*network).or_default();
            if let Some(rank) = replica.backend_rank() {
                on_network
                    .backends
                    .update(*address, rank, replica.canary_percent, is_added);
            }

            if is_ready {
                let changes = on_network.ready.update(is_suspect, *address, is_added);
                on_network.apply_list_changes(changes, names);
            } else {
                on_network.starting.update(*address, is_added, names);
            }
        }
    }
}

impl Replica {
    /// Returns the replica's rank as a backend, or `None` if it must not be one.
    fn backend_rank(&self) -> Option<BackendRank> {
        let is_waiting = match self.readiness {
            Readiness::Ready => false,
            Readiness::AwaitsPorts if self.canary_percent.is_none() => true,
            // A canary replica must be ready. With a health check, an open port does not show that
            // the task can serve.
            Readiness::AwaitsPorts | Readiness::AwaitsHealth => return None,
        };

        Some(BackendRank {
            is_waiting,
            liveness: self.liveness,
        })
    }
}

/// Adds a first replica that is not ready to the DNS lists, or removes it.
fn update_first_replica(
    networks: &mut BTreeMap<ObjectId, NetworkReplicas>,
    replica: &Replica,
    is_added: bool,
    names: &mut NameClaims,
) {
    for (network, address) in &replica.addresses {
        let on_network = networks.entry(*network).or_default();
        if replica.readiness == Readiness::AwaitsHealth {
            on_network
                .first_awaiting_health
                .update(*address, is_added, names);
        } else {
            let changes = on_network
                .first_awaiting_ports
                .update((), *address, is_added);
            on_network.apply_list_changes(changes, names);
        }
    }
}
