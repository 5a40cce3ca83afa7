//! Allocator of node ports, through which the kernels of other nodes reach this node's tasks.
//!
//! Each published target port of each task has its own node port, so deregistering a backend
//! affects exactly one replica.
//!
//! Invariants:
//!
//! - A node port belongs to one target at a time.
//! - A task keeps its ports while it runs, even across agent restarts.
//! - A freed port is reused as late as possible, because another node may still have a stale route
//!   to it.

use super::*;
use peer_model::limits::DELIVERY_PORTS;
use peer_model::spec::Protocol;
use peer_model::task::{Delivery, Standing};

/// The protocol and number of a port inside a container.
pub(super) type Target = (Protocol, u16);

/// The node ports allocated on this node.
#[derive(Default)]
pub(super) struct Deliveries {
    /// True if this node's data plane supports node ports.
    on: bool,
    given: BTreeMap<(TaskId, Target), u16>,
    used: BTreeSet<u16>,
    /// The offset in the port range at which the next search starts.
    turn: usize,
}

impl Deliveries {
    /// Creates an empty allocator. `seed` selects the first port to allocate.
    pub fn new(on: bool, seed: u64) -> Self {
        Self { on, turn: seed as usize % DELIVERY_PORTS.len(), ..Self::default() }
    }

    /// Restores the ports that an earlier generation recorded in a task's status.
    pub fn remember(&mut self, status: &TaskStatus) {
        for delivery in status.deliveries().iter().filter(|_| self.on) {
            let fits = DELIVERY_PORTS.contains(&delivery.port) && self.used.insert(delivery.port);
            if fits {
                self.given.insert((status.task, (delivery.protocol, delivery.target)), delivery.port);
            }
        }
    }

    /// Allocates a port for the task's target, unless it already has one or none is free.
    pub fn give(&mut self, task: TaskId, target: Target) {
        if !self.on || self.given.contains_key(&(task, target)) {
            return;
        }
        let count = DELIVERY_PORTS.len();
        let in_turn = (0..count).map(|n| DELIVERY_PORTS.start() + ((self.turn + n) % count) as u16);
        if let Some(port) = in_turn.into_iter().find(|port| !self.used.contains(port)) {
            self.turn = usize::from(port - DELIVERY_PORTS.start()) + 1;
            self.used.insert(port);
            self.given.insert((task, target), port);
        }
    }

    /// Frees all ports of a task.
    pub fn forget(&mut self, task: TaskId) {
        let used = &mut self.used;
        self.given.retain(|(of, _), port| {
            let keep = *of != task;
            if !keep {
                used.remove(port);
            }
            keep
        });
    }

    /// Returns the ports allocated to the given targets of a task.
    pub fn of(&self, task: TaskId, targets: &[Target]) -> Vec<Delivery> {
        let port = |target: &Target| self.given.get(&(task, *target)).copied();
        let delivery = |target: &Target| Some(Delivery { protocol: target.0, target: target.1, port: port(target)? });
        targets.iter().filter_map(delivery).collect()
    }

    /// Returns the node port information for the status of a running task.
    fn standing(&self, task: TaskId, targets: &[Target]) -> Standing {
        let deliveries = self.of(task, targets);
        if deliveries.is_empty() { Standing::Plain } else { Standing::Delivers(deliveries) }
    }
}

impl Core {
    /// Returns the container ports to which the routing mesh forwards a service's traffic.
    pub(super) fn targets(&self, service: peer_model::ids::ServiceId) -> Vec<Target> {
        let ports = self.store.service(service).map(|s| s.ports.as_slice()).unwrap_or_default();
        let routed = ports.iter().filter(|p| peer_routing::is_routed(p)).map(|p| (p.protocol, p.target));
        routed.collect::<BTreeSet<Target>>().into_iter().collect()
    }

    /// Adds the node ports to a status from the worker, and frees them if the task has ended.
    pub(super) fn with_deliveries(&mut self, mut status: TaskStatus) -> TaskStatus {
        if status.phase == TaskPhase::Running {
            let targets = self.routes.service_of(status.task).map(|service| self.targets(service)).unwrap_or_default();
            status.standing = self.deliveries.standing(status.task, &targets);
        } else if let Standing::Delivers(_) = status.standing {
            status.standing = Standing::Plain;
        }
        if status.is_over() {
            self.deliveries.forget(status.task);
        }
        status
    }

    /// Queues a running local task's status again if its recorded node ports are out of date.
    /// Returns true if it did. `targets` are the target ports of the task's service.
    pub(super) fn retell(&mut self, task: TaskId, targets: &[Target]) -> bool {
        let Some(said) = self.worker.status(task).filter(|s| s.phase == TaskPhase::Running) else { return false };
        let told = self.store.status(task).filter(|s| (s.phase, s.attempt) == (said.phase, said.attempt));
        let wrong = told.is_some_and(|told| told.standing != self.deliveries.standing(task, targets));
        if wrong {
            self.statuses.push(said.clone());
        }
        wrong
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(n: u128) -> TaskId {
        TaskId::from_u128(n)
    }

    const WEB: Target = (Protocol::Tcp, 80);

    #[test]
    fn ports_are_kept_shared_with_nobody_and_reused_late() {
        let mut deliveries = Deliveries::new(true, 3_998);
        for n in 1..=4 {
            deliveries.give(task(n), WEB);
            deliveries.give(task(n), WEB);
        }
        let ports = |d: &Deliveries, n| d.of(task(n), &[WEB]).iter().map(|d| d.port).collect::<Vec<_>>();
        assert_eq!([1, 2, 3, 4].map(|n| ports(&deliveries, n)[0]), [64_998, 64_999, 61_000, 61_001]);
        deliveries.forget(task(2));
        deliveries.give(task(5), WEB);
        assert_eq!((ports(&deliveries, 2), ports(&deliveries, 5)), (vec![], vec![61_002]));

        let mut status = TaskStatus::new(task(3), NodeId::from_u128(1), peer_model::time::Wall(0));
        status.standing = Standing::Delivers(deliveries.of(task(3), &[WEB]));
        let mut next_life = Deliveries::new(true, 0);
        next_life.remember(&status);
        next_life.give(task(9), WEB);
        assert_eq!((ports(&next_life, 3), ports(&next_life, 9)), (vec![61_000], vec![61_001]));
        let mut without = Deliveries::new(false, 0);
        without.remember(&status);
        without.give(task(9), WEB);
        assert!(without.given.is_empty());
    }

    #[test]
    fn when_all_are_given_there_is_none() {
        let mut deliveries = Deliveries::new(true, 0);
        let count = DELIVERY_PORTS.len() as u128;
        for n in 0..=count {
            deliveries.give(task(n), WEB);
        }
        assert_eq!(deliveries.used.len() as u128, count);
        assert!(deliveries.of(task(count), &[WEB]).is_empty());
    }
}
