//! Runs real clustered applications from stack files that are written for Swarm. Each must form a
//! cluster, take a rolling update and survive a lost node, and may lose no acknowledged write.

use crate::examples::{build_images, image_variables};
use crate::stacks::STACKS;
use crate::support::{Cluster, output_text};
use netsim_lab::{example_images, wait_until};
use std::time::Duration;

/// How long the members may take to start and find each other on a slow machine.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(180);
/// The number of further writes that shows that the application works.
const WRITES: usize = 10;

/// An application on three nodes, and a client on node 1 that keeps writing to it.
struct Application {
    cluster: Cluster,
    name: &'static str,
    /// The id of the client's container.
    client: String,
}

impl Application {
    fn deploy(name: &'static str) -> Self {
        let images = [name, "clients"];
        build_images(&images);
        let cluster = Cluster::own(3);
        example_images::import(&cluster.lab, &[1, 2, 3], &[name]).unwrap();
        example_images::import(&cluster.lab, &[1], &["clients"]).unwrap();
        cluster.wait_voters(1, 3);

        cluster.run(
            1,
            &format!(
                "APPLICATION={name} {} peer stack deploy -q --timeout 3m --resolve-image never \
                 -c {STACKS}/{name}.yml -c {STACKS}/client.yml app",
                image_variables(&images)
            ),
        );
        let client = cluster.wait_container(1, "app_client");
        Self {
            cluster,
            name,
            client,
        }
    }

    /// Repeats a command of the client until it succeeds.
    fn wait_for(&self, command: &str) {
        let script = format!("python3 /client.py {} {command}", self.name);
        let mut last_output = String::new();
        let result = wait_until(command, FORMATION_TIMEOUT, || {
            let output = self.cluster.try_exec(1, &self.client, &script);
            last_output = output_text(&output);
            output.status.success()
        });

        let logs =
            "for service in $(peer service ls -q); do peer service logs -n 20 $service; done";
        if let Err(error) = result {
            let logs = self.cluster.run(1, &format!("({logs}) 2>&1; true"));
            panic!("{error}\n{last_output}\n{logs}");
        }
    }

    fn acknowledged(&self) -> usize {
        let output = self
            .cluster
            .try_exec(1, &self.client, "cat /tmp/acknowledged");
        String::from_utf8_lossy(&output.stdout).lines().count()
    }

    /// Checks that the application accepts writes, and has all that it has ever acknowledged.
    fn check_writes(&self, after: &str) {
        let before = self.acknowledged();
        let description = format!("writes succeed after {after}");
        self.cluster
            .wait_until(1, &description, || self.acknowledged() >= before + WRITES);

        self.wait_for("check");
        eprintln!(
            "{}: {} writes after {after}",
            self.name,
            self.acknowledged()
        );
    }

    /// Updates `services` one after the other. Then cuts the power of node 3, and restores it.
    fn update_and_cut_power(&self, services: &[&str]) {
        self.wait_for("formed");
        self.check_writes("the start");

        for service in services {
            let update = format!("peer service update -q --timeout 5m --env-add V=2 app_{service}");
            self.cluster.run(1, &update);
            self.wait_for("formed");
        }
        self.check_writes("the update");

        self.cluster.lab.power_off(3).unwrap();
        self.check_writes("the loss of a node");

        self.cluster.lab.power_on(3).unwrap();
    }

    /// Checks that the member on node 3 rejoins, and ends the test.
    fn check_recovery(self) {
        self.wait_for("formed");
        self.check_writes("its return");
        self.cluster.tear_down();
    }
}

#[test]
fn mongodb_loses_no_acknowledged_write() {
    let mongo = Application::deploy("mongo");
    mongo.update_and_cut_power(&["mongo1", "mongo2", "mongo3"]);
    mongo.check_recovery();
}

#[test]
fn rabbitmq_loses_no_acknowledged_write() {
    let rabbitmq = Application::deploy("rabbitmq");
    rabbitmq.update_and_cut_power(&["rabbitmq"]);
    restart_rabbitmq_if_hung(&rabbitmq.cluster);
    rabbitmq.check_recovery();
}

/// Waits for the boot of the member on node 3, and kills it once if it hangs in `global:sync`.
///
/// That happens if only one of the other members has noticed that its old connection is dead. It
/// also happens on a plain bridge, without peer. RabbitMQ 3.10.8 detects the hang, but Erlang 25.2
/// ignores its workaround (rabbitmq/rabbitmq-server#6034).
fn restart_rabbitmq_if_hung(cluster: &Cluster) {
    const BOOTED: &str = "Server startup complete";
    const HUNG: &str = "Faking nodedown/nodeup";

    let container = cluster.wait_container(3, "app_rabbitmq");
    let mut log = String::new();
    let result = wait_until("the member boots or hangs", FORMATION_TIMEOUT, || {
        log = cluster.docker(3, &["logs", &container]);
        log.contains(BOOTED) || log.contains(HUNG)
    });
    if let Err(error) = result {
        panic!("{error}\n{log}");
    }

    if !log.contains(BOOTED) {
        eprintln!("rabbitmq: restarting the member that hangs");
        cluster.docker(3, &["kill", &container]);
    }
}
