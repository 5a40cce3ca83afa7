//! Exchange of run permits, which fence at-most-once tasks.
//!
//! Every node requests permits for its own tasks from the leader. The leader grants a permit only
//! when no other task of the slot can still be running. The `fencing` modules of `peer-worker` and
//! `peer-orchestrator` keep the state of each side.

use super::leader::Leading;
use super::*;
use peer_model::task::{Desired, Task};
use peer_model::wire::message::Wish;
use std::collections::VecDeque;

/// How long a node waits before it repeats a request that was not fully granted. Must exceed the
/// response time, because each request reports the permits held *now* and so invalidates responses
/// to earlier requests.
const ASK_AGAIN: Duration = Duration::from_millis(2_500);
/// The number of requests sent within the shortest `stop-after-disconnect` time of the local tasks.
const QUESTIONS: u32 = 4;
/// The number of recent requests that are tracked. A response to an older one would be too late
/// anyway.
const REMEMBERED: usize = 32;
/// The expected time for a task's record to reach a majority of the voters, which must happen
/// before a permit is granted.
const RECORDED_SOON: Duration = Duration::from_millis(10);

/// The state of this node's permit requests.
#[derive(Debug, Default)]
pub(super) struct Questions {
    /// The number of the latest request. It increases across restarts too.
    number: u64,
    /// The leader that receives the requests.
    holder: Option<(NodeId, Term)>,
    /// That leader's leadership id, or 0 until the leader has reported it.
    office: u64,
    /// The contents of the latest request.
    told: Vec<Wish>,
    /// The numbers and send times of recent requests.
    asked: VecDeque<(u64, Mono)>,
    /// For each task, the latest request that reported no permit for it. A response to an earlier
    /// request grants the task nothing.
    floors: BTreeMap<TaskId, u64>,
    answered: bool,
    next: Option<Mono>,
}

impl Questions {
    pub(super) fn deadline(&self) -> Option<Mono> {
        self.next
    }
}

/// The leader's state for responding to permit requests.
#[derive(Debug)]
pub(super) struct Desk {
    /// A random id for this period of leadership. A request that carries it cannot have been sent
    /// before the period began.
    pub(super) office: u64,
    /// True if the open requests must be evaluated again because an input may have changed.
    pub(super) due: bool,
    /// When to evaluate deferred requests again.
    pub(super) at: Option<Mono>,
}

impl Desk {
    pub(super) fn new(office: u64) -> Self {
        Self { office, due: false, at: None }
    }
}

/// The leader's decision on a permit request for one task.
enum Verdict {
    Yes,
    /// Not yet. Evaluate again at the given time, or at the next change if there is none.
    Later(Option<Mono>),
    No,
}

impl Core {
    /// Sends a permit request to the leader if one is due or its contents have changed. Returns
    /// true if it sent one.
    pub(super) fn ask_for_leave(&mut self, now: Now) -> bool {
        let Some(disconnect) = self.worker.disconnect() else {
            self.questions.next = None;
            return false;
        };
        let holder = self.holder().or(self.questions.holder);
        if holder != self.questions.holder {
            let mine = Questions {
                number: self.questions.number,
                floors: std::mem::take(&mut self.questions.floors),
                ..Questions::default()
            };
            self.questions =
                Questions { holder, asked: std::mem::take(&mut self.questions.asked), next: Some(now.mono), ..mine };
        }
        let Some((holder, _)) = holder else {
            self.questions.next = None;
            return false;
        };
        let due = self.questions.next.is_some_and(|at| at <= now.mono);
        if !due && !self.worker.may_wish_otherwise() {
            return false;
        }
        let wishes = self.worker.wishes(now.mono);
        let said = |wishes: &[Wish]| wishes.iter().map(|w| (w.task, w.holds)).collect::<Vec<_>>();
        if !due && said(&wishes) == said(&self.questions.told) {
            return false;
        }
        let questions = &mut self.questions;
        questions.number = (questions.number + 1).max(self.membership.bump() << 32);
        let number = questions.number;
        let before = std::mem::take(&mut questions.floors);
        let floor = |w: &Wish| (w.task, if w.holds { before.get(&w.task).copied().unwrap_or(number) } else { number });
        questions.floors = wishes.iter().map(floor).collect();
        questions.asked.push_back((number, now.mono));
        if questions.asked.len() > REMEMBERED {
            questions.asked.pop_front();
        }
        questions.told.clone_from(&wishes);
        questions.answered = false;
        questions.next = Some(now.mono + ASK_AGAIN.min(disconnect / QUESTIONS));
        let office = questions.office;
        if holder == self.me {
            self.handle_permit_ask(holder, number, office, wishes, now);
        } else {
            self.send(holder, &Message::PermitAsk { number, office, wishes });
        }
        true
    }

    pub(super) fn handle_permit(&mut self, from: NodeId, number: u64, office: u64, tasks: &[TaskId], now: Now) {
        let questions = &mut self.questions;
        let is_holder = questions.holder.is_some_and(|(holder, _)| holder == from);
        if is_holder && questions.office != office {
            // The leader has reported its leadership id. Repeat the request with that id.
            questions.office = office;
            questions.next = Some(now.mono);
            return;
        }
        let Some(asked) = questions.asked.iter().find(|(sent_number, _)| *sent_number == number).map(|(_, at)| *at)
        else {
            return;
        };
        let given: Vec<TaskId> =
            tasks.iter().copied().filter(|t| questions.floors.get(t).is_some_and(|floor| number >= *floor)).collect();
        for task in &given {
            self.worker.permit(*task, asked, now);
        }
        let questions = &mut self.questions;
        if number == questions.number && !questions.answered {
            questions.answered = true;
            let all = questions.told.iter().all(|wish| wish.holds || given.contains(&wish.task));
            // A node that has reported an empty list sends nothing more until the list or the
            // leader changes.
            questions.next = match self.worker.disconnect() {
                Some(disconnect) if all && !questions.told.is_empty() => Some(asked + disconnect / QUESTIONS),
                Some(_) if !all => questions.next,
                _ => None,
            };
        }
        if !given.is_empty() {
            let permits: BTreeMap<TaskId, u64> = self.worker.permits().into_iter().map(|(t, at)| (t, at.0)).collect();
            self.outbox.persist(vec![(DISK_PERMITS.to_vec(), Some(codec::encode(&permits)))]);
        }
    }

    pub(super) fn handle_permit_ask(&mut self, from: NodeId, number: u64, office: u64, wishes: Vec<Wish>, now: Now) {
        let held = self.lease.held(now.mono);
        // Requests are recorded while the leader is still catching up, and answered afterwards.
        let Some(leading) = self.leading.as_mut().filter(|l| held == Some(l.term())) else { return };
        if office != leading.desk.office {
            let office = leading.desk.office;
            return self.give_leave(from, number, office, Vec::new(), now);
        }
        let Some(changed) = leading.memory.permits.hear(from, number, wishes, now.mono) else { return };
        leading.desk.due = true;
        let services: Vec<_> = changed.iter().filter_map(|task| self.store.task(*task)).map(|t| t.service).collect();
        if !services.is_empty() {
            self.plan_soon(services);
        }
    }

    fn give_leave(&mut self, to: NodeId, number: u64, office: u64, tasks: Vec<TaskId>, now: Now) {
        if to == self.me {
            self.handle_permit(to, number, office, &tasks, now);
        } else {
            self.send(to, &Message::Permit { number, office, tasks });
        }
    }

    /// Responds to new permit requests, and to open ones that can now be granted. Returns true if
    /// any response was sent.
    pub(super) fn answer_questions(&mut self, leading: &mut Leading, now: Now) -> bool {
        if !leading.desk.due && leading.desk.at.is_none_or(|at| at > now.mono) {
            return false;
        }
        (leading.desk.due, leading.desk.at) = (false, None);
        let mut answers = Vec::new();
        for (node, number, wishes) in leading.memory.permits.open() {
            let mut given = Vec::new();
            for wish in wishes {
                match self.judge(leading, node, &wish, now) {
                    Verdict::Yes => given.push(wish.task),
                    Verdict::Later(at) => leading.desk.at = sooner(leading.desk.at, at),
                    Verdict::No => leading.memory.permits.drop_wish(node, wish.task),
                }
            }
            if leading.memory.permits.answer(node) || !given.is_empty() {
                answers.push((node, number, given));
            }
        }
        let any = !answers.is_empty();
        for (node, number, given) in answers {
            self.give_leave(node, number, leading.desk.office, given, now);
        }
        any
    }

    fn judge(&self, leading: &mut Leading, node: NodeId, wish: &Wish, now: Now) -> Verdict {
        let permits = &mut leading.memory.permits;
        let Some(task) = self.store.task(wish.task).filter(|t| t.node == Some(node)) else { return Verdict::No };
        match task.desired {
            Desired::Running => {}
            // Its desired state may change to running at any moment.
            Desired::Ready => return Verdict::Later(None),
            Desired::Shutdown | Desired::Remove => return Verdict::No,
        }
        if permits.goes_on(wish) {
            permits.give(node, task.id, []);
            return Verdict::Yes;
        }
        let Some(own) = self.specs.get(&task.revision) else { return Verdict::Later(None) };
        let others: Vec<&Task> = self
            .store
            .tasks()
            .filter(|t| t.service == task.service && t.slot == task.slot && t.id != task.id)
            .collect();
        // If another task's spec is no longer available, assume that it equals this task's spec.
        let spec = |other: &Task| self.specs.get(&other.revision).unwrap_or(own).clone();
        let runs: Vec<(TaskId, Mono)> =
            others.iter().filter_map(|t| Some((t.id, permits.may_run(t, &spec(t), now.mono)?))).collect();
        // An unexpired permit proves that no other task of the slot has received one, unless this
        // leader granted it.
        let proven = wish.valid && !runs.iter().any(|(other, _)| permits.is_given(*other));
        if !proven {
            if let Some(until) = runs.iter().map(|(_, until)| *until).max() {
                return Verdict::Later(Some(until));
            }
            if others.iter().any(|t| self.runs_as_often_as_it_likes(t, &spec(t))) {
                return Verdict::Later(Some(now.mono + ASK_AGAIN));
            }
            if !self.is_recorded(task.id) {
                return Verdict::Later(Some(now.mono + RECORDED_SOON));
            }
        }
        permits.give(node, task.id, others.iter().map(|t| t.id));
        Verdict::Yes
    }

    /// Returns true if the task may be running without a permit, because it was created before the
    /// service required one. No timeout stops such a task, so the leader waits until it has ended
    /// or its node is down.
    fn runs_as_often_as_it_likes(&self, task: &Task, spec: &ServiceSpec) -> bool {
        let down = |node: NodeId| {
            let member = self.membership.member(node);
            node != self.me && (self.removed.contains(&node) || member.is_none_or(|m| m.liveness == Liveness::Down))
        };
        spec.task.container.stop_after_disconnect.is_none()
            && task.desired != Desired::Ready
            && task.node.is_some_and(|node| !down(node))
            && !self.store.status_of(task).is_some_and(|s| s.is_over())
    }

    /// Returns true if a majority of the voters has stored the task's record, so every later leader
    /// will see it.
    fn is_recorded(&self, task: TaskId) -> bool {
        let Some(record) = self.store.record(&Key::Task(task)) else { return false };
        let electorate = self.lease.electorate();
        let holds = |voter: &&NodeId| self.store.peer_holds(**voter, record.stamp.author, record.seq);
        electorate.is_majority(electorate.voters.iter().filter(holds))
    }

    /// Restores the permits that an earlier generation persisted.
    pub(super) fn remember_leave(&mut self, permits: BTreeMap<TaskId, u64>, now: Now) {
        for (task, until) in permits {
            self.worker.remember_permit(task, Mono(until), now);
        }
    }
}
