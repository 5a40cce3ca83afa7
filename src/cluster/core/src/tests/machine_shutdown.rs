//! Tests of which tasks a node waits for when its machine shuts down.

use super::cluster::{SEC, id};
use super::*;
use peer_model::trust::Role::Full;

/// The node whose machine shuts down. It is not the leader.
const HOST: usize = 1;
const OTHERS: [usize; 2] = [0, 2];

const PINNED: &str = r#""node.hostname==node1""#;
const ANYWHERE: &str = "";
const CANARY: &str = r#""peer.canary": "10:manual""#;

/// Longer than a task needs to stop, and shorter than the time limit for the moves.
const WAIT: Duration = Duration::from_secs(20);

/// A single replica is replaced start-first only if its spec says so.
fn web_spec(image: &str, constraint: &str, labels: &str) -> String {
    format!(
        r#"{{"Name": "web", "Labels": {{{labels}}}, "UpdateConfig": {{"Order": "start-first"}},
            "TaskTemplate": {{"ContainerSpec": {{"Image": "{image}"}},
                              "Placement": {{"Constraints": [{constraint}]}}}}}}"#
    )
}

/// A cluster with a service whose only replica runs on [`HOST`].
struct Web {
    cluster: Cluster,
    engines: Engines,
    service: ServiceId,
    task: TaskId,
}

impl Web {
    fn pinned() -> Self {
        let mut cluster = Cluster::new(&[Full, Full, Full]);
        let mut engines = Engines::new(&cluster);

        let request = Request::CreateService {
            spec_json: web_spec("web:1", PINNED, ""),
            auth: None,
            existing_volumes: Vec::new(),
        };
        cluster.request(0, request).unwrap();
        engines.run(&mut cluster, 7 * SEC);

        let task = cluster.store(0).tasks().next().unwrap().clone();
        assert_eq!(task.node, Some(id(HOST)));
        Self {
            cluster,
            engines,
            service: task.service,
            task: task.id,
        }
    }

    fn run(&mut self, duration: Duration) {
        self.engines.run(&mut self.cluster, duration);
    }

    /// Makes an update that keeps the replica.
    fn update(&mut self, image: &str, constraint: &str, labels: &str) {
        let request = Request::UpdateService {
            id: self.service,
            version: None,
            spec_json: web_spec(image, constraint, labels),
            auth: None,
        };
        self.cluster.request(0, request).unwrap();
        self.run(7 * SEC);

        assert!(self.is_replica_running());
    }

    fn start_canary(&mut self, constraint: &str) {
        self.update("web:2", constraint, CANARY);

        let rollout = self.cluster.store(0).rollout(self.service).unwrap();
        assert!(rollout.active_canary().is_some());
    }

    fn is_replica_running(&self) -> bool {
        let status = self.cluster.store(0).status(self.task).unwrap();
        status.phase == TaskPhase::Running
    }

    fn set_health_elsewhere(&mut self, health: Health) {
        for node in OTHERS {
            self.engines.nodes[node].set_health(health);
        }
    }

    /// Shuts the machine down while no container on another node can become ready.
    #[track_caller]
    fn assert_shutdown_waits_for_successor(&mut self) {
        self.set_health_elsewhere(Health::Starting);
        self.cluster.handle(HOST, Event::MachineShutdown);
        self.run(WAIT);
        assert!(self.is_replica_running(), "stopped before its successor");

        self.set_health_elsewhere(Health::Healthy);
        self.assert_shutdown_completes();

        let store = self.cluster.store(0);
        let mut tasks = store.tasks();
        let successor = tasks.find(|task| task.replaces == Some(self.task)).unwrap();
        assert_ne!(successor.node, Some(id(HOST)));
        assert_eq!(
            store.status_of(successor).unwrap().phase,
            TaskPhase::Running
        );
    }

    #[track_caller]
    fn assert_shutdown_completes(&mut self) {
        self.run(WAIT);

        assert!(self.cluster.stopped.contains(&HOST));
        assert_eq!(self.engines.nodes[HOST].running_count(), 0);
    }
}

#[test]
fn shutdown_waits_for_task_whose_constraint_was_removed() {
    let mut web = Web::pinned();
    web.update("web:1", ANYWHERE, "");

    web.assert_shutdown_waits_for_successor();
}

#[test]
fn shutdown_waits_for_stable_task_although_canary_is_pinned() {
    let mut web = Web::pinned();
    web.update("web:1", ANYWHERE, "");
    web.start_canary(PINNED);

    web.assert_shutdown_waits_for_successor();
}

#[test]
fn shutdown_does_not_wait_for_pinned_stable_task_although_canary_can_move() {
    let mut web = Web::pinned();
    web.start_canary(ANYWHERE);

    web.cluster.handle(HOST, Event::MachineShutdown);
    web.assert_shutdown_completes();
}
