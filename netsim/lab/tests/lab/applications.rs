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
        let cluster = Cluster::up(3);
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

    /// Runs the whole scenario. `services` are updated one after the other.
    fn survives_update_and_lost_node(self, services: &[&str]) {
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
        self.wait_for("formed");
        self.check_writes("its return");
        self.cluster.tear_down();
    }
}

#[test]
fn etcd_loses_no_acknowledged_write() {
    Application::deploy("etcd").survives_update_and_lost_node(&["etcd1", "etcd2", "etcd3"]);
}

#[test]
fn mongodb_loses_no_acknowledged_write() {
    Application::deploy("mongo").survives_update_and_lost_node(&["mongo1", "mongo2", "mongo3"]);
}

#[test]
fn rabbitmq_loses_no_acknowledged_write() {
    Application::deploy("rabbitmq").survives_update_and_lost_node(&["rabbitmq"]);
}
