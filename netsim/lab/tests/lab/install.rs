//! Installation, upgrade and removal of a release under a real systemd.

use crate::book::Terminals;
use crate::machines::Fixture;
use crate::support::{get, start_load};
use netsim_lab::image;

/// Each machine, the release file that it installs, and the path of the installed binary.
const INSTALLATIONS: [(usize, &str, &str); 2] = [
    (1, "release/peer-*-linux-*.tar.gz", "/usr/local/bin/peer"),
    (2, "release/peer_*.deb", "/usr/bin/peer"),
];
const PORT: u16 = 9_000;

/// Lists everything that peer could leave in the file system, the accounts and the network.
const TRACES: &str = "\
    find /etc /usr /var/lib /run -xdev \\( -name peer -o -name '_peer' -o -name 'peer[.-]*' \\); \
    getent group peer; pgrep -ax peer; nft list tables | grep peer; \
    iptables -S | grep 'peer mesh'; true";

fn agent_pid(machines: &Fixture, node: usize) -> u32 {
    machines
        .run(node, "systemctl show --property MainPID --value peer")
        .trim()
        .parse()
        .unwrap()
}

/// Waits until both machines report both nodes as ready, and serve the published port from both
/// replicas.
fn wait_serving(machines: &Fixture) {
    for (node, ..) in INSTALLATIONS {
        machines.wait_until(
            &format!("machine {node} has two ready nodes and two routes"),
            || {
                let script =
                    "peer node ls --format '{{.Status}}' && peer mesh ls | grep -c routable";
                machines.try_run(node, script).stdout == b"Ready\nReady\n2\n"
                    && get(node, PORT).is_ok()
            },
        );
    }
}

fn install(machines: &Fixture, node: usize, file: &str, binary: &str) {
    machines.run(
        node,
        &format!(
            "mkdir corrupt && cp {file} release/SHA256SUMS corrupt && truncate -s -1 corrupt/peer*"
        ),
    );
    let corrupt = machines.try_run(node, "sh release/install.sh corrupt/peer*");
    assert!(
        !corrupt.status.success()
            && String::from_utf8_lossy(&corrupt.stderr).contains("corrupt or incomplete")
    );
    assert_eq!(
        machines.run(node, TRACES),
        "",
        "a corrupt file has changed machine {node}"
    );

    machines.run(node, &format!("sh release/install.sh {file}"));
    assert_eq!(machines.run(node, "command -v peer").trim(), binary);
    assert_eq!(
        machines.run(
            node,
            "systemctl is-enabled peer; systemctl is-active peer; true"
        ),
        "disabled\ninactive\n"
    );

    // An extra byte turns the installed binary into another build, which the release then replaces.
    machines.run(node, &format!("cp {binary} released && echo >> {binary}"));
}

fn upgrade(machines: &Fixture, node: usize, file: &str) {
    let old_pid = agent_pid(machines, node);
    let containers = machines.run(node, "docker ps -q");

    machines.run(node, &format!("sh release/install.sh {file}"));
    wait_serving(machines);
    let pid = agent_pid(machines, node);
    assert_ne!(
        pid, old_pid,
        "the agent of machine {node} was not restarted"
    );
    machines.run(node, &format!("cmp /proc/{pid}/exe released"));
    assert_eq!(machines.run(node, "docker ps -q"), containers);

    assert!(
        machines
            .run(node, &format!("sh release/install.sh {file}"))
            .contains("already installed")
    );
    assert_eq!(
        agent_pid(machines, node),
        pid,
        "a repeated installation has restarted the agent"
    );
}

/// Removes peer from a member and installs it again, which must keep the unit enabled.
fn reinstall(machines: &Fixture, node: usize, file: &str) {
    machines.run(node, "sh release/install.sh --uninstall");
    machines.run(node, &format!("sh release/install.sh {file}"));
    machines.run(node, "systemctl is-enabled peer");
}

/// Checks what `peer doctor` reports about the unit. The agent must be stopped, and runs afterwards.
fn diagnose_unit(machines: &Fixture, node: usize) {
    let wait_for_finding = |text: &str| {
        machines.wait_until(&format!("peer doctor reports: {text}"), || {
            let output = machines.try_run(node, "peer doctor");
            String::from_utf8_lossy(&output.stdout).contains(text)
        });
    };

    machines.run(
        node,
        "mv /var/lib/peer /var/lib/moved && ln -s moved /var/lib/peer",
    );
    machines.try_run(node, "systemctl start peer");
    wait_for_finding("/var/lib/peer is a symbolic link");

    machines.run(
        node,
        "systemctl disable --now peer && rm /var/lib/peer && mv /var/lib/moved /var/lib/peer && \
         systemctl start peer",
    );
    wait_for_finding("peer.service is not enabled");
    machines.run(node, "systemctl enable peer");
}

fn uninstall(machines: &Fixture, node: usize, binary: &str) {
    machines.run(node, "sh release/install.sh --uninstall");
    machines.run(
        node,
        &format!("test ! -e {binary} && test -e /var/lib/peer/identity.json"),
    );
    machines.run(
        node,
        "! systemctl is-active peer && ! systemctl is-enabled peer",
    );
    machines.wait_until("the network daemon has exited", || {
        !machines.try_run(node, "pgrep -x peer").status.success()
    });
    assert_ne!(
        machines.run(node, "docker ps -q"),
        "",
        "the containers should keep running"
    );

    machines.run(node, "sh release/install.sh --uninstall --purge --force");
    assert_eq!(
        machines.run(node, TRACES),
        "",
        "peer has left traces on machine {node}"
    );
}

#[test]
fn tarball_and_package_install_start_upgrade_under_load_and_uninstall() {
    let machines = Fixture::up(3);
    for node in 1..=3 {
        machines.copy_release(node);
    }
    for (node, file, binary) in INSTALLATIONS {
        install(&machines, node, file, binary);
    }

    machines.run(1, "systemctl enable --now peer");
    machines.wait_until("the cluster has a quorum", || {
        machines
            .try_run(1, "peer token -q > token")
            .status
            .success()
    });
    machines.run(
        1,
        r#"printf 'PEER_START=--join node1\nPEER_TOKEN=%s\n' "$(cat token)" |
           ssh node2 'cat > /etc/peer/peer.env &&
                      systemctl enable --now peer'"#,
    );

    machines.run(
        1,
        &format!(
            "peer service create -d --name web --mode global -p {PORT}:5000 {}",
            image("1")
        ),
    );
    wait_serving(&machines);

    for (node, ..) in INSTALLATIONS {
        machines.run(
            node,
            "! sudo -u admin peer node ls && usermod -aG peer admin && sudo -u admin peer node ls",
        );
    }

    let loads = INSTALLATIONS.map(|(node, ..)| start_load(node, PORT));
    for (node, file, _) in INSTALLATIONS {
        upgrade(&machines, node, file);
    }
    for load in loads {
        load.stop();
    }

    let nodes = machines.run(1, "peer node ls -q");
    machines.reboot(2);
    wait_serving(&machines);
    assert_eq!(machines.run(2, "peer node ls -q"), nodes);

    for (node, file, _) in INSTALLATIONS {
        reinstall(&machines, node, file);
        diagnose_unit(&machines, node);
    }
    wait_serving(&machines);

    for (node, _, binary) in INSTALLATIONS {
        uninstall(&machines, node, binary);
    }
    Terminals::open(&machines).run_page("reference/installation.md");
    machines.tear_down();
}
