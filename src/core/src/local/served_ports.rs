//! Summary of the ports that each service's live tasks serve. A new task must open the same ports
//! before it counts as running.

use crate::multiset::Multiset;
use peer_executor::{ReadinessPorts, ServedPorts};
use peer_model::ids::{ServiceId, TaskId};
use peer_model::spec::PublishedPort;
use peer_model::task::{Task, TaskPhase};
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
            self.by_service.update(old, false);
        }
        let task = store.task(id).filter(|task| task.desired.is_live());
        if let Some(new) =
            task.and_then(|task| Some((task.service, ServedPorts::of(store.status_of(task)?)?)))
        {
            self.by_service.update(new.clone(), true);
            self.by_task.insert(id, new);
        }
    }

    /// Returns the ports that decide whether `task` is ready. `ports` are its service's ports.
    pub fn readiness(&self, task: &Task, ports: &[PublishedPort], store: &Store) -> ReadinessPorts {
        if !task.desired.is_live()
            || store
                .status_of(task)
                .is_some_and(|s| s.phase == TaskPhase::Running)
        {
            return ReadinessPorts::new(ports, std::iter::empty());
        }
        let own = self.by_task.get(&task.id);
        let all = self
            .by_service
            .counts_from((task.service, ServedPorts::All));
        let all = all.take_while(|((service, _), _)| *service == task.service);
        let others = all
            .filter(|(entry, count)| *count > 1 || own != Some(*entry))
            .map(|((_, served), _)| served);
        // A replaced task that is stopping needs no protection, so it counts only if it had no open
        // port.
        let replaced = task
            .replaces
            .and_then(|id| ServedPorts::of(store.status_of(store.task(id)?)?));
        let replaced = replaced.filter(|served| *served == ServedPorts::Open(BTreeSet::new()));
        ReadinessPorts::new(ports, others.chain(&replaced))
    }
}
