//! The cluster with which every test starts.
//!
//! A test that finds no snapshot from its run installs peer from the release files, deploys
//! `files/stack.yml` as the stack `shop`, and takes one. Every test then resumes that snapshot, so
//! no test depends on another. The nodes differ, to cover more systems:
//!
//! | Node | Installed by | Image store | WireGuard |
//! |---|---|---|---|
//! | 1 | `install.sh`, from the tarball | classic | kernel |
//! | 2 | `peer node add` | containerd | kernel |
//! | 3 | `install.sh`, from the `.deb` | classic | userspace |

use crate::database;
use crate::load::{self, FRONT_PORT, WEB_PORT};
use crate::machines::{Machines, NODES, on_all_nodes, run_on_host};
use std::fs;
use std::path::{Path, PathBuf};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/vm/files");

/// The machine's own settings, before peer is installed.
const OPEN_FIREWALL: &str = "ufw allow 22/tcp; ufw allow 7373/udp; \
                             ufw allow 6379,8080,8081,9000/tcp; ufw --force enable";
const USE_CONTAINERD_STORE: &str = r#"
    echo '{"features": {"containerd-snapshotter": true}}' >/etc/docker/daemon.json
    systemctl restart docker"#;
const BLOCK_KERNEL_WIREGUARD: &str = "echo 'install wireguard /bin/false' >/etc/modprobe.d/vm.conf";

/// Returns machines whose cluster runs the stack `shop`.
pub fn start() -> Machines {
    let machines = Machines::new();

    let has_snapshot = machines.dir.join("has-snapshot");
    if !has_snapshot.exists() {
        // The set-up of an earlier test may have failed halfway.
        run_on_host(&format!("rm -rf '{}'/*", machines.dir.display()));

        set_up(&machines);
        save_snapshot(&machines);
        fs::write(has_snapshot, "").unwrap();
    }

    resume_snapshot(&machines);
    machines
}

fn set_up(machines: &Machines) {
    let release = package(machines, &peer_binary(), "release");
    on_all_nodes(|node| {
        prepare_machine(machines, node);
        install(machines, node, &release);
    });
    machines.run(1, "peer node add --init root@node1 root@node2 root@node3");

    import_greeters(machines);
    for tag in ["1", "2", "crash"] {
        machines.run(1, &format!("peer image push greeter:{tag}"));
    }

    // An emulated agent needs minutes to push the larger images.
    for name in ["nginx", "redis"] {
        import_example_image(machines, name, &NODES);
    }

    machines.run(1, "peer stack deploy -c stack.yml shop");
    wait_until_healthy(machines);
}

fn prepare_machine(machines: &Machines, node: usize) {
    machines.power_on(node, &[]);
    machines.wait_for_success(node, "systemctl is-system-running --wait");

    machines.run(node, OPEN_FIREWALL);
    match node {
        2 => machines.run(node, USE_CONTAINERD_STORE),
        3 => machines.run(node, BLOCK_KERNEL_WIREGUARD),
        _ => String::new(),
    };

    machines.copy(Path::new(FILES), node, "/root");
    machines.run(node, "./describe-system >system-before-peer");
}

fn install(machines: &Machines, node: usize, release: &Path) {
    let script = match node {
        1 => "cd release; sh install.sh",
        3 => "cd release; sh install.sh *.deb",
        _ => return,
    };

    machines.copy(release, node, "release");
    machines.run(node, script);
}

/// Returns the binary under test: `PEER_BIN`, or the `sim` build. An emulated machine is too slow
/// for a debug build.
pub fn peer_binary() -> PathBuf {
    let sim_build = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("sim/peer");
    let binary = std::env::var_os("PEER_BIN").map_or(sim_build, PathBuf::from);

    let path = binary.display();
    assert!(binary.exists(), "`scripts/test vm` builds {path}");
    binary
}

/// Builds the release files for `binary` in the host's directory `name`, and returns its path.
pub fn package(machines: &Machines, binary: &Path, name: &str) -> PathBuf {
    let release = machines.dir.join(name);
    run_on_host(&format!(
        "rm -rf '{1}'; scripts/release --no-image --binary '{0}' --out '{1}'",
        binary.display(),
        release.display()
    ));
    release
}

/// Creates the images `greeter:1`, `greeter:2` and `greeter:crash` on node 1.
fn import_greeters(machines: &Machines) {
    let build = machines.dir.join("greeter");
    netsim_lab::compile_greeter_in(&build).unwrap();
    machines.copy(&build, 1, "greeter");

    // The second argument is the greeter's mode.
    for tag in ["1", "2", "crash"] {
        let entrypoint = format!(r#"ENTRYPOINT ["/greeter", "{tag}", "{tag}"]"#);
        let import = format!("docker import -c '{entrypoint}' - greeter:{tag}");
        machines.run(1, &format!("tar -C greeter -c greeter | {import}"));
    }
}

/// Gives `nodes` the same copy of an image of `scripts/example-images`, as `NAME:1`.
pub fn import_example_image(machines: &Machines, name: &str, nodes: &[usize]) {
    let export = format!("scripts/example-images export {name}");
    let import = format!(r#"docker import -c 'ENTRYPOINT ["/entrypoint"]' - {name}:1"#);
    machines.pipe(&export, nodes[0], &import);

    for node in &nodes[1..] {
        let copy = format!("docker save {name}:1 | ssh node{node} docker load");
        machines.run(nodes[0], &copy);
    }
}

fn save_snapshot(machines: &Machines) {
    // A power cut in a test must not undo the set-up.
    on_all_nodes(|node| drop(machines.run(node, "sync")));

    for node in NODES {
        machines.monitor(node, "stop");
    }
    on_all_nodes(|node| machines.monitor(node, "savevm ready"));
    machines.cut_power(&NODES);
}

fn resume_snapshot(machines: &Machines) {
    // The machines resume together, so that none of them suspects another.
    for node in NODES {
        machines.power_on(node, &["-loadvm", "ready", "-S"]);
    }
    for command in ["stop", "cont"] {
        for node in NODES {
            machines.monitor(node, command);
        }
    }

    // A machine that boots gets the current time, so the others need it too.
    on_all_nodes(|node| machines.wait_for_success(node, "true"));
    on_all_nodes(|node| {
        let now = run_on_host("scripts/vm time");
        machines.run(node, &format!("date --set @{now}"));
    });

    wait_until_healthy(machines);
}

/// Waits until no node reports a condition, and every node serves the ports of `shop`.
#[track_caller]
pub fn wait_until_healthy(machines: &Machines) {
    on_all_nodes(|node| {
        let is_healthy = "status=$(peer status); \
                          [[ $status == *'(3 ready, 0 down)'*'Conditions: none'* ]]";
        machines.wait_for_success(node, is_healthy);
    });

    wait_until_stack_responds(machines);
}

/// Waits until every node serves the ports of the stack.
#[track_caller]
pub fn wait_until_stack_responds(machines: &Machines) {
    for node in NODES {
        machines.wait_until(&format!("node{node} serves the stack"), || {
            load::get(node, FRONT_PORT).is_ok()
                && load::get(node, WEB_PORT).is_ok()
                && database::read_counter(node).is_ok()
        });
    }
}

/// Returns the ids of the containers that run on a node.
pub fn containers(machines: &Machines, node: usize) -> String {
    machines.run(node, "docker ps --quiet | sort")
}

/// Returns the node of the task of `shop_db`.
pub fn database_node(machines: &Machines) -> usize {
    let script = "peer service ps -f desired-state=running --format '{{.Node}}' shop_db";
    node_number(&machines.run(1, script))
}

pub fn leader(machines: &Machines) -> usize {
    let script = "peer node ls --format '{{.Hostname}} {{.ManagerStatus}}' | sed -n 's/ Leader//p'";
    node_number(&machines.run(1, script))
}

/// Returns the node after `node`.
pub fn next_node(node: usize) -> usize {
    node % NODES.len() + 1
}

fn node_number(hostname: &str) -> usize {
    hostname.strip_prefix("node").unwrap().parse().unwrap()
}
