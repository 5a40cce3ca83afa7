//! Tests of at-most-once slots: a new task starts only after the previous one has certainly
//! stopped.

use super::*;
use peer_model::wire::message::PermitRequest;

fn at_most_once_spec() -> ServiceSpec {
    let mut spec = Deployment {
        replicas: 1,
        ..Deployment::default()
    }
    .spec();
    spec.task.container.stop_after_disconnect = Some(Duration::from_secs(30));
    spec
}

impl Harness {
    /// Delivers a permit request from every reachable node, listing its running tasks.
    fn deliver_permit_requests(&mut self) {
        let up = |node: &NodeInfo| node.liveness != Liveness::Down;
        let now = self.mono;
        for node in self
            .nodes
            .values()
            .filter(|n| up(n))
            .map(|n| n.id)
            .collect::<Vec<_>>()
        {
            let is_running = |t: &&Task| {
                let phase = self.status.get(&t.id).map(|s| s.phase);
                t.node == Some(node)
                    && matches!(phase, Some(TaskPhase::Starting | TaskPhase::Running))
            };
            let requests = self
                .tasks
                .values()
                .filter(is_running)
                .map(|t| PermitRequest {
                    task: t.id,
                    may_be_running: true,
                    permit_valid: true,
                });
            self.orchestrator
                .permits()
                .record_requests(node, now.0, requests.collect(), now);
        }
        self.orchestrator.cluster_changed();
    }

    fn run_with_permit_requests(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.deliver_permit_requests();
            self.run_ticks(1);
        }
    }
}

#[test]
fn task_on_lost_node_is_replaced_after_fencing_timeout() {
    let mut harness = Harness::with_spec(3, at_most_once_spec());
    harness.run_with_permit_requests(20);
    let [task] = harness.serving()[..] else {
        panic!("expected exactly one serving task")
    };
    let first = task.id;
    let original_node = task.node.unwrap();
    let lost_at = harness.mono;
    harness.nodes.get_mut(&original_node).unwrap().liveness = Liveness::Down;
    harness.run_with_permit_requests(460);
    assert!(
        harness.tasks.len() == 1 && harness.tasks[&first].desired == DesiredState::Running,
        "the task may still be running"
    );
    harness.run_with_permit_requests(20);
    let [task] = harness.serving()[..] else {
        panic!("expected exactly one serving task")
    };
    assert!(task.id != first && harness.mono.since(lost_at) < Duration::from_secs(49));
}

#[test]
fn update_waits_until_node_releases_old_permit() {
    let mut harness = Harness::with_spec(1, at_most_once_spec());
    harness.run_with_permit_requests(20);
    let old = harness.serving()[0].id;
    let mut next = at_most_once_spec();
    next.task.container.image = "web:2".to_owned();
    let new = harness.deploy_spec(next);
    // The final status arrives before the permit request that confirms the stop.
    harness.run_ticks(30);
    assert!(harness.status[&old].has_ended() && harness.serving().is_empty());
    assert!(
        harness
            .tasks
            .values()
            .filter(|t| t.revision == new)
            .all(|t| t.desired == DesiredState::Ready)
    );
    harness.run_with_permit_requests(10);
    assert_eq!(harness.serving_count(new), 1);
}
