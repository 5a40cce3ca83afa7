//! Which task of a slot that may run at most once runs, as far as this lease holder can know: by what the nodes say of their
//! tasks, each time that they ask for leave to go on (`worker::permit`).
//!
//! The law: while a task may run, no other of its slot is given leave. One may run until its node says that it doesn't, or until so
//! long after its node was last heard that its leave has run out by any clock, and the stop grace has passed. Of a node that has not
//! been heard in this holder's time the last answer was another's, who had given it before this time began. Where the machine answers that
//! no agent is there, nobody stops what may run, and that time begins anew.
//!
//! What a node said to an earlier holder counts for nothing here, nor what it says late: then it may have been sent before somebody
//! else was given leave. Hence `office` in the messages. That a task's leave is still good is proof enough that it has its slot: no
//! holder gives the slot away before that.

use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::limits::DISCONNECT_SLACK;
use peer_model::spec::ServiceSpec;
use peer_model::task::{Desired, Task};
use peer_model::time::Mono;
use peer_model::wire::message::Wish;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Default, Clone)]
pub struct Permits {
    /// When this holder's time began.
    since: Mono,
    said: BTreeMap<NodeId, Said>,
    /// When a node's machine was last known to live without an agent, who could stop something there.
    unattended: BTreeMap<NodeId, Mono>,
    /// Tasks that this holder has let run, at most one a slot.
    given: BTreeSet<TaskId>,
}

/// A node's latest word.
#[derive(Debug, Clone)]
struct Said {
    number: u64,
    at: Mono,
    /// What may run there: by its word, or since it was given leave on it.
    holds: BTreeSet<TaskId>,
    /// What it asks leave for and has not been given.
    open: Vec<Wish>,
    answered: bool,
}

/// So long after its node was heard a task runs no more: clocks run off by up to 3 % either way (see `lease::Timing`).
fn given_up_after(disconnect: Duration, spec: &ServiceSpec) -> Duration {
    disconnect + disconnect / 16 + spec.task.container.stop_grace() + DISCONNECT_SLACK
}

impl Permits {
    pub fn new(since: Mono) -> Self {
        Self { since, ..Self::default() }
    }

    /// Until when the task may run, though it was told to stop or its node can't be reached; `None` if it doesn't run, or may run
    /// as often as it likes.
    pub fn may_run(&self, task: &Task, spec: &ServiceSpec, now: Mono) -> Option<Mono> {
        let disconnect = spec.task.container.stop_after_disconnect?;
        let node = task.node?;
        // It was never told to run: whoever is given leave is known to a majority of the voters as one that was.
        if task.desired == Desired::Ready || is_planted(Bug::NoDisconnectWait) {
            return None;
        }
        let heard = match self.said.get(&node) {
            Some(said) if !said.holds.contains(&task.id) => return None,
            Some(said) => said.at,
            None => self.since,
        };
        let heard = self.unattended.get(&node).copied().unwrap_or_default().max(heard);
        Some(heard + given_up_after(disconnect, spec)).filter(|until| *until > now)
    }

    /// A node's word, and of which tasks it says something else than before; `None` if a later word is known.
    pub fn hear(&mut self, from: NodeId, number: u64, wishes: Vec<Wish>, now: Mono) -> Option<BTreeSet<TaskId>> {
        let before = self.said.get(&from);
        if before.is_some_and(|said| said.number >= number) {
            return None;
        }
        let holds: BTreeSet<TaskId> = wishes.iter().filter(|wish| wish.holds).map(|wish| wish.task).collect();
        let held = before.map(|said| said.holds.clone());
        // Of a node that is heard for the first time all may be news.
        let changed = match &held {
            Some(held) => held.symmetric_difference(&holds).copied().collect(),
            None => wishes.iter().map(|wish| wish.task).collect(),
        };
        for gone in held.iter().flatten().filter(|task| !holds.contains(task)) {
            self.given.remove(gone);
        }
        self.said.insert(from, Said { number, at: now, holds, open: wishes, answered: false });
        Some(changed)
    }

    pub fn runs_unattended(&mut self, node: NodeId, now: Mono) {
        self.unattended.insert(node, now);
    }

    /// Who waits for an answer, with the number of its question and what it asks leave for.
    pub fn open(&self) -> Vec<(NodeId, u64, Vec<Wish>)> {
        let open = self.said.iter().filter(|(_, said)| !said.answered || !said.open.is_empty());
        open.map(|(node, said)| (*node, said.number, said.open.clone())).collect()
    }

    /// It goes on with what this holder gave it.
    pub fn goes_on(&self, wish: &Wish) -> bool {
        wish.holds && self.given.contains(&wish.task)
    }

    pub fn is_given(&self, task: TaskId) -> bool {
        self.given.contains(&task)
    }

    /// The others of its slot have lost theirs by now.
    pub fn give(&mut self, node: NodeId, task: TaskId, others: impl IntoIterator<Item = TaskId>) {
        for other in others {
            self.given.remove(&other);
        }
        self.given.insert(task);
        if let Some(said) = self.said.get_mut(&node) {
            said.holds.insert(task);
            said.open.retain(|wish| wish.task != task);
        }
    }

    /// True if it had no answer before.
    pub fn answer(&mut self, node: NodeId) -> bool {
        self.said.get_mut(&node).is_some_and(|said| !std::mem::replace(&mut said.answered, true))
    }

    /// Nobody will be given leave for it as things are: not asked about again before the node asks.
    pub fn drop_wish(&mut self, node: NodeId, task: TaskId) {
        if let Some(said) = self.said.get_mut(&node) {
            said.open.retain(|wish| wish.task != task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::ServiceId;
    use peer_model::record::{Hlc, RevisionId};
    use peer_model::task::Slot;
    use peer_model::time::Wall;

    const DAY: u64 = 86_400;

    fn at(secs: u64) -> Mono {
        Mono((DAY + secs) * 1_000_000)
    }

    /// Ten seconds of grace, and thirty without contact: given up after 30 + 1.875 + 10 + 5.
    fn spec() -> ServiceSpec {
        let json = r#"{"Name":"one","Labels":{"peer.stop-after-disconnect":"30s"},"TaskTemplate":{"ContainerSpec":{"Image":"a"}}}"#;
        peer_model::spec::parse(json).unwrap()
    }

    fn task(id: u128, node: u128, desired: Desired) -> Task {
        Task {
            id: TaskId::from_u128(id),
            service: ServiceId::from_u128(1),
            slot: Slot::Replica(1),
            node: Some(NodeId::from_u128(node)),
            revision: RevisionId { hlc: Hlc(1), author: NodeId::from_u128(1) },
            desired,
            created: Wall(0),
            updated: Wall(0),
            replaces: None,
            in_rollout: false,
            message: String::new(),
        }
    }

    fn wish(id: u128, holds: bool) -> Wish {
        Wish { task: TaskId::from_u128(id), holds, valid: holds }
    }

    #[test]
    fn nobody_is_believed_gone_before_its_leave_has_run_out_by_any_clock() {
        let (spec, node) = (spec(), NodeId::from_u128(7));
        let mut permits = Permits::new(at(0));
        let one = task(1, 7, Desired::Running);
        let until = |permits: &Permits, secs| permits.may_run(&one, &spec, at(secs));
        assert_eq!(until(&permits, 46), Some(Mono(at(46).0 + 875_000)), "an earlier holder may have let it run");
        assert_eq!(until(&permits, 47), None);
        permits.hear(node, 5, vec![wish(1, true)], at(40));
        assert!(until(&permits, 86).is_some() && until(&permits, 87).is_none());
        assert_eq!(permits.hear(node, 4, Vec::new(), at(41)), None, "said before that");
        assert!(until(&permits, 50).is_some());
        // Its agent died, and nobody is there to stop it.
        permits.runs_unattended(node, at(45));
        assert!(until(&permits, 91).is_some() && until(&permits, 92).is_none());
        let changed = permits.hear(node, 6, vec![wish(1, false)], at(50)).unwrap();
        assert!(changed.contains(&one.id) && until(&permits, 50).is_none());
        // What it is given on this word may run again.
        permits.give(node, one.id, []);
        assert!(until(&permits, 50).is_some() && permits.open().len() == 1);
        assert!(permits.answer(node) && !permits.answer(node) && permits.open().is_empty());
        assert_eq!(permits.may_run(&task(1, 7, Desired::Ready), &spec, at(50)), None, "it was never told to run");
    }

    #[test]
    fn only_the_last_of_a_slot_that_was_given_leave_goes_on() {
        let mut permits = Permits::new(at(0));
        permits.hear(NodeId::from_u128(7), 1, vec![wish(1, false)], at(1));
        permits.give(NodeId::from_u128(7), TaskId::from_u128(1), []);
        assert!(permits.goes_on(&wish(1, true)) && !permits.goes_on(&wish(1, false)));
        permits.hear(NodeId::from_u128(8), 1, vec![wish(2, false)], at(90));
        permits.give(NodeId::from_u128(8), TaskId::from_u128(2), [TaskId::from_u128(1)]);
        assert!(permits.goes_on(&wish(2, true)) && !permits.goes_on(&wish(1, true)), "a word that was long under way");
    }
}
