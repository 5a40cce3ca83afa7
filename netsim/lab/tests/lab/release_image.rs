//! The release's container image on real engines.

use crate::machines::{Fixture, REPOSITORY};

/// Returns the installation guide's command that runs the agent in a container.
fn documented_command() -> String {
    let page =
        std::fs::read_to_string(format!("{REPOSITORY}/docs/reference/installation.md")).unwrap();
    let command = page
        .split("\n$ ")
        .find(|command| command.starts_with("docker run "));
    command
        .expect("the guide has a docker run command")
        .to_owned()
}

#[test]
fn agents_in_containers_serve_secret_over_cluster_network() {
    let machines = Fixture::up(2);
    let peer = |node, args: &str| machines.run(node, &format!("docker exec -i peer peer {args}"));
    let prints = |node, script: &str, text: &str| {
        String::from_utf8_lossy(&machines.try_run(node, script).stdout).contains(text)
    };

    for node in [1, 2] {
        machines.copy_to(node, machines.release_with_image(), "/root/release");
        machines.run(node, "docker load --input release/*.image.tar");
    }

    machines.run(1, &documented_command());
    machines.wait_until("the first agent leads", || {
        prints(1, "docker exec peer peer node ls", "Leader")
    });

    let token = peer(1, "token | grep -o 'PEERTKN[^ ]*' | head -n 1");
    machines.run(
        2,
        &format!(
            "export PEER_TOKEN={}; {} --join node1",
            token.trim(),
            documented_command()
        ),
    );
    machines.wait_until("the second agent uses nftables", || {
        prints(
            2,
            "docker exec peer peer status | grep ^Mesh",
            "in the kernel",
        )
    });

    peer(1, "secret create word - <<<swordfish");
    let image = netsim_lab::busybox_image();
    let options =
        "--detach --name web --secret word --publish 8080:80 --constraint node.hostname==node2";
    peer(
        1,
        &format!("service create {options} {image} httpd -f -h /run/secrets"),
    );

    // The request enters on one node, and the task runs on the other.
    let request = "curl -s --max-time 2 node1:8080/word";
    machines.wait_until("the task serves the secret", || {
        prints(2, request, "swordfish")
    });
    peer(1, "network check");

    machines.run(2, "docker restart peer");
    machines.wait_until("the task is reachable after a restart", || {
        prints(2, request, "swordfish")
    });
    machines.tear_down();
}
