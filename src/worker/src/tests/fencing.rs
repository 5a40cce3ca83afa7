//! Tests of fencing: an at-most-once task runs only while it has a valid permit.

use super::*;
use peer_model::task::TaskPhase::{Ready, Running, Shutdown};
use peer_model::wire::message::Wish;

fn once() -> ServiceSpec {
    let mut once = spec();
    once.task.container.stop_after_disconnect = Some(secs(30));
    once
}

impl Rig {
    /// Grants a permit for a request that was sent `ago` before now.
    fn permit(&mut self, id: u128, ago: Duration) {
        self.worker.permit(task_id(id), self.mono - ago, self.now());
        self.pump();
    }

    fn wish(&mut self) -> Option<(bool, bool)> {
        let wishes: Vec<Wish> = self.worker.wishes(self.mono);
        wishes.first().map(|wish| (wish.holds, wish.valid))
    }
}

#[test]
fn it_starts_with_leave_and_stops_itself_when_that_runs_out() {
    let mut rig = Rig::new();
    rig.assign(order(1, Desired::Running, once()));
    rig.run(secs(100));
    assert_eq!((rig.asked(), rig.phase(1), rig.wish()), (vec!["pull", "create"], Ready, Some((false, false))));
    assert!(rig.status(1).message.contains("waiting for a permit"));
    rig.permit(1, secs(16));
    rig.run(secs(1));
    assert_eq!(rig.phase(1), Ready, "a permit with less than half of its lifetime left starts nothing");
    rig.permit(1, secs(0));
    let given = rig.mono;
    rig.run(secs(20));
    assert_eq!((rig.phase(1), rig.wish()), (Running, Some((true, true))));
    // The request was sent 5 s ago, so the permit is valid for another 25 s.
    rig.permit(1, secs(5));
    rig.run(secs(24));
    assert_eq!(rig.phase(1), Running);
    rig.run(secs(10));
    assert_eq!(rig.asked_at("stop"), Some(given + secs(45)));
    let status = rig.status(1).clone();
    assert_eq!((status.attempt, status.phase), (1, Ready), "the next attempt is prepared");
    assert_eq!(status.past[0].error, "stopped itself: no contact with the leader for 30 s");
    assert_eq!(rig.wish(), Some((false, false)));
    rig.permit(1, secs(0));
    rig.run(secs(1));
    assert_eq!((rig.status(1).attempt, rig.phase(1)), (1, Running));
}

#[test]
fn one_that_is_told_to_stop_gives_its_leave_back() {
    let mut rig = Rig::new();
    rig.assign(order(1, Desired::Running, once()));
    rig.run(secs(1));
    rig.permit(1, secs(0));
    rig.run(secs(1));
    rig.want(1, Desired::Shutdown);
    assert_eq!(rig.wish(), Some((true, true)), "the permit is held until the task has stopped");
    rig.run(secs(15));
    assert_eq!((rig.phase(1), rig.wish()), (Shutdown, None));
    assert!(rig.worker.permits().is_empty());
}

#[test]
fn a_container_that_outlives_its_agent_goes_on_with_what_was_left() {
    let start = |remembered: bool| {
        let mut rig = Rig::new();
        rig.assign(order(1, Desired::Running, once()));
        rig.run(secs(1));
        rig.permit(1, secs(0));
        let until = rig.mono + secs(30);
        rig.run(secs(10));
        rig.restart_agent();
        if remembered {
            rig.worker.remember_permit(task_id(1), until, rig.now());
        }
        assert_eq!(rig.wish(), Some((true, remembered)), "the containers have not been listed yet");
        rig.run(secs(60));
        (rig.asked_at("stop").unwrap(), until)
    };
    let (stopped, until) = start(true);
    assert_eq!(stopped, until);
    let (stopped, until) = start(false);
    assert!(stopped < until - secs(19), "without a stored permit, another task may own the slot");
}

#[test]
fn what_an_earlier_life_was_given_starts_nothing() {
    let mut rig = Rig::new();
    rig.assign(order(1, Desired::Running, once()));
    rig.run(secs(1));
    rig.restart_agent();
    rig.worker.remember_permit(task_id(1), rig.mono + secs(30), rig.now());
    rig.run(secs(20));
    assert_eq!((rig.phase(1), rig.asked_at("start")), (Ready, None));
}
