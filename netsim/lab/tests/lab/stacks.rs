//! Deploys the same stack files on peer and on a real Swarm. Each file can expose a fault in the
//! order of a deploy, in readiness, or in the end of a rollout.
//!
//! Swarm's virtual IPs and ingress ports need IPVS, which a test machine may lack. On Swarm, the
//! services therefore use DNS round robin and host-mode ports.

use crate::support::{Cluster, get, output_text};
use netsim_lab::{address, busybox_image, image};
use std::process::Output;

/// The directory of the stack files.
pub const STACKS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stacks");
const NODES: [usize; 3] = [1, 2, 3];

/// One of the two orchestrators on the lab's engines.
struct Orchestrator<'a> {
    cluster: &'a Cluster,
    /// The start of a command line for it.
    cli: String,
}

impl Orchestrator<'_> {
    fn try_run(&self, variables: &str, args: &str) -> Output {
        let script = format!(
            "BUSYBOX={} GREETER={} {variables} {} {args}",
            busybox_image(),
            image("1"),
            self.cli
        );
        self.cluster.try_run(1, &script)
    }

    fn output(&self, args: &str) -> String {
        String::from_utf8_lossy(&self.try_run("", args).stdout).into_owned()
    }

    /// Deploys the file `name` as the stack of that name.
    fn try_deploy(&self, name: &str, variables: &str, flags: &str) -> Output {
        let args = format!("stack deploy {flags} -c {STACKS}/{name}.yml {name}");
        self.try_run(variables, &args)
    }

    #[track_caller]
    fn deploy(&self, name: &str, variables: &str, flags: &str) {
        let output = self.try_deploy(name, variables, flags);
        assert!(output.status.success(), "{name}: {}", output_text(&output));
    }

    fn update_state(&self, service: &str) -> String {
        let format = "{{.UpdateStatus.State}}";
        let state = self.output(&format!("service inspect -f '{format}' {service}"));
        state.trim().to_owned()
    }

    fn task_states(&self, stack: &str) -> String {
        self.output(&format!(
            "stack ps --format '{{{{.CurrentState}}}}' {stack}"
        ))
    }

    fn wait_running(&self, stack: &str, count: usize) {
        self.cluster.wait_until(1, &format!("{stack} runs"), || {
            self.task_states(stack).matches("Running").count() == count
        });
    }

    fn remove(&self, stack: &str) {
        self.output(&format!("stack rm {stack}"));

        let filter = format!("label=com.docker.stack.namespace={stack}");
        for node in NODES {
            self.cluster
                .wait_until(1, &format!("{stack} has stopped"), || {
                    let containers = self
                        .cluster
                        .docker(node, &["ps", "-q", "--filter", &filter]);
                    containers.is_empty()
                });
        }
    }

    /// Checks the files that give the same result on both orchestrators.
    fn check_common_stacks(&self, flags: &str) {
        for (stack, services) in [("health-needs-dependent", 2), ("crash-until-resolved", 3)] {
            self.deploy(stack, "", flags);
            self.wait_running(stack, services);
            self.remove(stack);
        }

        for (stack, services, ports) in [
            ("partners", 6, 7_201..=7_204),
            ("impatient-partners", 2, 7_205..=7_206),
        ] {
            self.deploy(stack, "", flags);
            for port in ports {
                let description = format!("the member on port {port} has found its partner");
                self.cluster.wait_until(1, &description, || {
                    NODES.iter().any(|node| get(*node, port).is_ok())
                });
            }
            self.wait_running(stack, services);

            let states = self.task_states(stack);
            assert_eq!(states.lines().count(), services, "{states}");
            self.remove(stack);
        }
    }

    /// Returns the node whose task of `every-node` is the oldest. An update replaces it first.
    fn node_with_oldest_task(&self) -> String {
        let started = |node: &usize| {
            let container = self.cluster.wait_container(*node, "every-node_agent");
            self.cluster
                .docker(*node, &["inspect", "-f", "{{.Created}}", &container])
        };
        format!("node{}", NODES.into_iter().min_by_key(started).unwrap())
    }
}

#[test]
fn stacks_converge_on_peer() {
    const FLAGS: &str = "--timeout 50s";
    let cluster = Cluster::shared(3);
    let peer = Orchestrator {
        cluster: &cluster,
        cli: "peer".to_owned(),
    };
    peer.check_common_stacks(FLAGS);

    // The command returns when all nodes are updated, and fails if any of them fails.
    peer.deploy("every-node", "", FLAGS);
    peer.deploy("every-node", "RELEASE=2", FLAGS);
    assert_eq!(peer.update_state("every-node_agent"), "completed");

    let broken = format!("RELEASE=broken GOOD_NODE={}", peer.node_with_oldest_task());
    let output = peer.try_deploy("every-node", &broken, FLAGS);
    assert!(!output.status.success(), "{}", output_text(&output));
    assert_eq!(peer.update_state("every-node_agent"), "paused");
    peer.remove("every-node");

    // A task that completes is a success, also in an update.
    peer.deploy("runs-once", "", FLAGS);
    peer.deploy(
        "runs-once",
        "RELEASE=2",
        &format!("{FLAGS} --rollback-on-failure"),
    );
    for service in ["runs-once_migration", "runs-once_site"] {
        assert_eq!(peer.update_state(service), "completed", "{service}");
    }

    // The docker CLI can deploy a stack again while its old containers are still stopping.
    let docker = Orchestrator {
        cluster: &cluster,
        cli: format!("docker -H unix://{}", cluster.lab.socket(1).display()),
    };
    for _ in 0..2 {
        docker.deploy("every-node", "", "");
        docker.wait_running("every-node", 3);
        let removed = docker.try_run("", "stack rm every-node");
        assert!(removed.status.success(), "{}", output_text(&removed));
    }
    cluster.tear_down();
}

#[test]
fn stacks_differ_on_swarm_only_as_documented() {
    let cluster = Cluster::own(3);
    cluster.run(
        1,
        &format!("docker swarm init --advertise-addr {}", address(1)),
    );
    let token = cluster.run(1, "docker swarm join-token -q worker");
    for node in [2, 3] {
        let join = format!(
            "docker swarm join --token {} {}:2377",
            token.trim(),
            address(1)
        );
        cluster.run(node, &join);
    }

    let swarm = Orchestrator {
        cluster: &cluster,
        cli: "ENDPOINT_MODE=dnsrr PORT_MODE=host timeout 60 docker".to_owned(),
    };
    swarm.check_common_stacks("");

    swarm.deploy("every-node", "", "--detach=false");
    swarm.deploy("every-node", "RELEASE=2", "");
    cluster.wait_until(1, "the update is complete", || {
        swarm.update_state("every-node_agent") == "completed"
    });
    swarm.deploy("every-node", "RELEASE=broken GOOD_NODE=node1", "");
    cluster.wait_until(1, "the update is paused", || {
        swarm.update_state("every-node_agent") == "paused"
    });
    swarm.remove("every-node");

    // Swarm treats a completed task as a failure, so the stack never converges.
    swarm.deploy("runs-once", "", "");
    cluster.wait_until(1, "the migration is complete", || {
        swarm.task_states("runs-once").contains("Complete")
    });

    let impatient = Orchestrator {
        cluster: &cluster,
        cli: "timeout 20 docker".to_owned(),
    };
    let output = impatient.try_deploy("runs-once", "", "--detach=false");
    assert_eq!(output.status.code(), Some(124), "{}", output_text(&output));

    swarm.deploy("runs-once", "RELEASE=2", "");
    cluster.wait_until(1, "the update is paused", || {
        swarm.update_state("runs-once_migration") == "paused"
    });

    for node in [3, 2, 1] {
        cluster.run(node, "docker swarm leave --force");
    }
    cluster.tear_down();
}
