//! Leave to run for tasks that may run at most once: this node asks the lease holder for its own, and gives it to others while it holds
//! the lease itself. What the answers mean is decided in `worker::permit` and `service::permits`.

use super::leader::Leading;
use super::*;
use peer_model::task::{Desired, Task};
use peer_model::wire::message::Wish;
use std::collections::VecDeque;

/// A question without an answer, or with less than was asked for, is repeated after this. (Each says what is held *now*, and so voids
/// answers to earlier ones: it must be longer than an answer takes.)
const ASK_AGAIN: Duration = Duration::from_millis(2_500);
/// Within the time that the most impatient task goes on without an answer.
const QUESTIONS: u32 = 4;
/// Answers to older questions are too late anyway.
const REMEMBERED: usize = 32;
/// A task's record must reach a majority of the voters first, which takes about this long.
const RECORDED_SOON: Duration = Duration::from_millis(10);

/// This node's questions.
#[derive(Debug, Default)]
pub(super) struct Questions {
    /// Of the last one; rises over this node's lives, too.
    number: u64,
    /// Who was asked.
    holder: Option<(NodeId, Term)>,
    /// What that one calls its time; 0 before it has said so.
    office: u64,
    told: Vec<Wish>,
    /// When the latest were asked.
    asked: VecDeque<(u64, Mono)>,
    /// The last question in which a task was not held: answers to earlier ones give it no leave.
    floors: BTreeMap<TaskId, u64>,
    answered: bool,
    next: Option<Mono>,
}

impl Questions {
    pub(super) fn deadline(&self) -> Option<Mono> {
        self.next
    }
}

/// The holder's side of it.
#[derive(Debug)]
pub(super) struct Desk {
    /// Names this node's time as the holder. Only who has heard it can have asked within it.
    pub(super) office: u64,
    /// Something that an answer rests on may have changed.
    pub(super) due: bool,
    pub(super) at: Option<Mono>,
}

impl Desk {
    pub(super) fn new(office: u64) -> Self {
        Self { office, due: false, at: None }
    }
}

/// Whether a task may run, and if not, when to look again.
enum Verdict {
    Yes,
    Later(Option<Mono>),
    No,
}

impl Core {
    /// True if the holder was asked.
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
            // Now that its time has a name it can be asked within it.
            questions.office = office;
            questions.next = Some(now.mono);
            return;
        }
        let Some(asked) = questions.asked.iter().find(|(asked, _)| *asked == number).map(|(_, at)| *at) else { return };
        let given: Vec<TaskId> =
            tasks.iter().copied().filter(|t| questions.floors.get(t).is_some_and(|floor| number >= *floor)).collect();
        for task in &given {
            self.worker.permit(*task, asked, now);
        }
        let questions = &mut self.questions;
        if number == questions.number && !questions.answered {
            questions.answered = true;
            let all = questions.told.iter().all(|wish| wish.holds || given.contains(&wish.task));
            // Who has nothing to ask for has said so, and is silent until that changes or somebody else holds the lease.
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
        // Heard also while it still reads what the voters hold; answered after that.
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

    /// As the holder: answers who has asked, and again when there is more to give. True if anybody got an answer.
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
            // It may be told to run any moment.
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
        // What another one ran may no longer be known; it is taken for the same.
        let spec = |other: &Task| self.specs.get(&other.revision).unwrap_or(own).clone();
        let runs: Vec<(TaskId, Mono)> =
            others.iter().filter_map(|t| Some((t.id, permits.may_run(t, &spec(t), now.mono)?))).collect();
        // That its leave is still good is proof that nobody else was given any, unless that happened in this holder's time.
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

    /// Made before the service asked for more: it can be seen to end, but not be trusted to.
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

    /// Any later holder will know of it.
    fn is_recorded(&self, task: TaskId) -> bool {
        let Some(record) = self.store.record(&Key::Task(task)) else { return false };
        let electorate = self.lease.electorate();
        let holds = |voter: &&NodeId| self.store.peer_holds(**voter, record.stamp.author, record.seq);
        electorate.is_majority(electorate.voters.iter().filter(holds))
    }

    /// What an earlier life was given.
    pub(super) fn remember_leave(&mut self, permits: BTreeMap<TaskId, u64>, now: Now) {
        for (task, until) in permits {
            self.worker.remember_permit(task, Mono(until), now);
        }
    }
}
