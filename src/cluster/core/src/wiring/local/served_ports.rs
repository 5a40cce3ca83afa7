//! Summary of the ports that each service's live tasks serve. A new task must open the same ports
//! before it counts as running.
//!
//! A task *serves* the ports that a probe has found open, or all ports if it has a health check.
//!
//! `ReadinessPorts::new` takes the union of the other tasks' sets. The result decides which of its
//! probed ports a starting task without a health check waits for, up to a time limit:
//!
//! - No set at all: no other task is running or has an open port. The task waits for any one port.
//! - An empty union: the service runs with all its ports closed. The task waits for no port.
//! - Otherwise, the task waits for one port at least, and for every port in the union.

use crate::state::multiset::Multiset;
use peer_executor::{ReadinessPorts, ServedPorts};
use peer_model::ids::{ServiceId, TaskId};
use peer_model::spec::PublishedPort;
use peer_model::tasks::{Task, TaskPhase};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The served ports of all live tasks in the cluster. Most tasks of a service have the same ports,
/// so a service has few distinct entries.
#[derive(Default)]
pub struct ServedPortsIndex {
    by_task: BTreeMap<TaskId, (ServiceId, ServedPorts)>,
    by_service: Multiset<(ServiceId, ServedPorts)>,
}

impl ServedPortsIndex {
    /// Records that a task's record or status was changed or deleted.
    pub fn task_changed(&mut self, id: TaskId, store: &Store) {
        if let Some(old) = self.by_task.remove(&id) {
            self.by_service.remove(old);
        }

        if let Some(task) = store.task(id)
            && task.desired.is_live()
            && let Some(served) = served_by(task, store)
        {
            let entry = (task.service, served);
            self.by_service.insert(entry.clone());
            self.by_task.insert(id, entry);
        }
    }

    /// Returns the ports that decide whether `task` is ready. `ports` and `route_targets` are those
    /// of its service: the published ports, and the container ports to which HTTP routes forward.
    pub fn readiness(
        &self,
        task: &Task,
        ports: &[PublishedPort],
        route_targets: BTreeSet<u16>,
        store: &Store,
    ) -> ReadinessPorts {
        // Only a task that is still starting is compared with the others.
        let status = store.status_of(task);
        let is_running = status.is_some_and(|status| status.phase == TaskPhase::Running);
        if is_running || !task.desired.is_live() {
            return ReadinessPorts::new(ports, route_targets, std::iter::empty());
        }

        // The task that this one replaces may already be stopping. It is then not live, so its
        // ports are not required. But if it runs with all ports closed, its empty set is added. A
        // service's only replica would otherwise wait for a port that the program never opens.
        let replaced = task
            .replaces
            .and_then(|id| served_by(store.task(id)?, store))
            .filter(|served| *served == ServedPorts::Open(BTreeSet::new()));

        let others = self.served_by_others(task).chain(&replaced);
        ReadinessPorts::new(ports, route_targets, others)
    }

    /// Returns the distinct sets of ports that the other live tasks of the service serve.
    fn served_by_others(&self, task: &Task) -> impl Iterator<Item = &ServedPorts> {
        let own = self.by_task.get(&task.id);

        // `ServedPorts::All` is the lowest value, so the range starts at the service's first entry.
        // The filter drops the entry that only `task` itself has.
        self.by_service
            .counts_from((task.service, ServedPorts::All))
            .take_while(|((service, _), _)| *service == task.service)
            .filter(move |(entry, count)| *count > 1 || own != Some(*entry))
            .map(|((_, served), _)| served)
    }
}

/// Returns the ports that a task serves, according to its status. Returns `None` if the task has no
/// status, or is not running and has no open port. An empty set means that it runs without any.
fn served_by(task: &Task, store: &Store) -> Option<ServedPorts> {
    ServedPorts::of(store.status_of(task)?)
}
