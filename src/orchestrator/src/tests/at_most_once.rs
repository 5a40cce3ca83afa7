//! Tests of at-most-once slots: a new task starts only after the previous one has certainly
//! stopped.

use super::*;
use peer_model::wire::message::Wish;

fn once() -> ServiceSpec {
    let mut spec = Deploy { replicas: 1, ..Deploy::default() }.spec();
    spec.task.container.stop_after_disconnect = Some(Duration::from_secs(30));
    spec
}

impl Stage {
    /// Delivers a permit request from every reachable node, listing its running tasks.
    fn hear(&mut self) {
        let up = |node: &NodeInfo| node.liveness != Liveness::Down;
        let now = self.mono;
        for node in self.nodes.values().filter(|n| up(n)).map(|n| n.id).collect::<Vec<_>>() {
            let runs = |t: &&Task| {
                let phase = self.status.get(&t.id).map(|s| s.phase);
                t.node == Some(node) && matches!(phase, Some(TaskPhase::Starting | TaskPhase::Running))
            };
            let wishes = self.tasks.values().filter(runs).map(|t| Wish { task: t.id, holds: true, valid: true });
            self.memory.permits.hear(node, now.0, wishes.collect(), now);
        }
        self.memory.stir_all();
    }

    fn play_and_hear(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.hear();
            self.play(1);
        }
    }
}

#[test]
fn a_lost_nodes_task_is_replaced_when_it_must_have_stopped_itself() {
    let mut stage = Stage::of(3, once());
    stage.play_and_hear(20);
    let [task] = stage.serving()[..] else { panic!("expected exactly one serving task") };
    let (first, home) = (task.id, task.node.unwrap());
    let lost = stage.mono;
    stage.nodes.get_mut(&home).unwrap().liveness = Liveness::Down;
    stage.play_and_hear(460);
    assert!(stage.tasks.len() == 1 && stage.tasks[&first].desired == Desired::Running, "the task may still be running");
    stage.play_and_hear(20);
    let [task] = stage.serving()[..] else { panic!("expected exactly one serving task") };
    assert!(task.id != first && stage.mono.since(lost) < Duration::from_secs(49));
}

#[test]
fn an_update_waits_until_the_nodes_word_says_that_the_old_task_has_stopped() {
    let mut stage = Stage::of(1, once());
    stage.play_and_hear(20);
    let old = stage.serving()[0].id;
    let mut next = once();
    next.task.container.image = "web:2".to_owned();
    let new = stage.deploy_spec(next);
    // The final status arrives before the permit request that confirms the stop.
    stage.play(30);
    assert!(stage.status[&old].is_over() && stage.serving().is_empty());
    assert!(stage.tasks.values().filter(|t| t.revision == new).all(|t| t.desired == Desired::Ready));
    stage.play_and_hear(10);
    assert_eq!(stage.serving_of(new), 1);
}
