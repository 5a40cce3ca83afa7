//! Tests of `-H ssh://`, `peer node add`, `peer cluster upgrade` and `peer cluster reboot` against
//! real SSH servers.
//!
//! Machines 1 to 3 become the nodes, and machine 4 is the operator's workstation. Machine 2 is
//! installed from the `.deb`, and machine 3 becomes a worker.

use crate::machines::Fixture;
use crate::support::get;
use netsim_lab::{address, busybox_image, image};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

const WORKSTATION: usize = 4;
/// The user `admin` is not in the group `peer`, so this also covers the use of `sudo`.
const PEER: &str = "peer -H ssh://admin@node1";

/// Prints everything that `peer node add` may leave on a host.
const TRACES: &str = "ls -d /var/lib/peer* /etc/peer /usr/{,local/}bin/peer* \
                      /{etc,run,lib,usr/local/lib}/systemd/system/peer* 2>/dev/null; \
                      getent group peer; pgrep -ax peer; nft list tables | grep peer; true";

/// Builds `next/`, a release with another checksum, and `broken/`, whose agent exits at once.
const BUILD_RELEASES: &str = r#"set -e
mkdir tarball next broken && tar -xzf release/*.tar.gz -C tarball &&
    dpkg-deb -R release/*.deb package
binary=$(find tarball -type f -name peer -perm -u+x) name=$(basename release/*.tar.gz)
echo next | tee -a "$binary" >>package/usr/bin/peer
(cd tarball && tar -c *) | gzip -1 >"next/$name"
dpkg-deb -Znone -b package "next/$(basename release/*.deb)"
printf '#!/bin/sh\n[ "$1" != --version ] || exec echo peer 9\necho cannot start >&2; exit 1\n' \
    >"$binary"
(cd tarball && tar -cz *) >"broken/$name"
for dir in next broken; do (cd $dir && sha256sum peer* >SHA256SUMS); done"#;

#[test]
fn cluster_is_created_used_and_upgraded_over_ssh() {
    let machines = Fixture::up(4);
    machines.copy_release(WORKSTATION);
    machines.run(WORKSTATION, "sh release/install.sh release/*.tar.gz");
    failed_checks_change_nothing(&machines);
    machines.run(WORKSTATION, "peer node add --init admin@node1");
    failed_join_is_undone(&machines);
    nodes_are_added_once(&machines);

    let create = "service create -q --name web --replicas 3 -p 9000:5000 --update-monitor 500ms";
    machines.run(WORKSTATION, &format!("{PEER} {create} {}", image("1")));
    machines.wait_until("all nodes serve the port", || {
        (1..=3).all(|node| get(node, 9000).is_ok())
    });

    ssh_prompts_only_on_terminal(&machines);
    contexts_select_the_agent(&machines);
    docker_cli_connects(&machines);
    folder_is_deployed_from_workstation(&machines);

    machines.run(WORKSTATION, BUILD_RELEASES);
    machines.run(
        WORKSTATION,
        &format!("{PEER} cluster settings --autolock on"),
    );

    let containers = || [1, 2, 3].map(|node| machines.run(node, "docker ps -q"));
    let containers_before = containers();
    let (running, stopped) = mpsc::channel::<()>();
    let load = std::thread::spawn(move || {
        let mut results = Vec::new();
        while stopped.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
            for node in 1..=3 {
                results.push(get(node, 9000).map_err(|error| format!("node{node}: {error:?}")));
            }
        }
        results
    });

    upgrade_checks_everything_first(&machines);
    interrupted_upgrade_restores_the_node(&machines);
    upgrade_stops_at_failure_and_resumes(&machines);

    drop(running);
    let results = load.join().unwrap();
    let failures: Vec<_> = results
        .iter()
        .filter_map(|result| result.as_ref().err())
        .collect();
    println!("{} of {} requests failed", failures.len(), results.len());
    assert!(failures.is_empty() && results.len() > 100, "{failures:?}");
    assert_eq!(containers(), containers_before);

    machines.wait_until("the CLI has left nothing behind", || {
        machines
            .run(
                WORKSTATION,
                "pgrep -x ssh; ls -d /tmp/peer-* 2>/dev/null; true",
            )
            .is_empty()
    });
    machines.tear_down();
}

#[test]
fn cluster_reboot_stops_at_failure_and_continues_with_locked_nodes() {
    let machines = Fixture::up(4);
    machines.copy_release(WORKSTATION);
    machines.run(WORKSTATION, "sh release/install.sh release/*.tar.gz");
    machines.run(
        WORKSTATION,
        "peer node add --init admin@node1 admin@node2 admin@node3",
    );

    let peer = |args: &str| machines.run(WORKSTATION, &format!("{PEER} {args}"));
    peer(&format!(
        "service create -q --name web --replicas 3 --update-monitor 500ms {}",
        image("1")
    ));
    peer("cluster settings --autolock on");

    let patch = "seq 1000; test ! -e /root/broken && echo >>/root/patched";
    let reboot = format!("cluster reboot --yes --exec '{patch}'");
    machines.run(3, "touch broken");
    let expected = ["node3 | 1000\n", "node3: the command has failed"];
    with_boots(&machines, || {
        assert_fails(&machines, &format!("{PEER} {reboot}"), &expected)
    });
    assert!(peer("status 2>&1").contains("node3: `peer cluster reboot` has drained it"));

    machines.run(3, "rm broken");
    let output = with_boots(&machines, || peer(&format!("{reboot} 2>&1")));
    assert_eq!(output.matches("node3 | ").count(), 1_000, "{output}");
    assert!(output.contains("node2 was already rebooted"), "{output}");

    for node in 1..=3 {
        assert_eq!(machines.run(node, "wc -l <patched").trim(), "1");
        machines.run(
            node,
            "test patched -ot /run/systemd/system && docker ps | grep web",
        );
    }
    assert!(!peer("node ls").contains("Drain"));
    machines.tear_down();
}

/// Runs `work`, and boots each node that shuts down meanwhile. A lab's machine would stay off.
fn with_boots<T: Send>(machines: &Fixture, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            for node in 1..=3 {
                if machines.is_off(node) {
                    machines.reboot(node);
                }
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        work.join().unwrap()
    })
}

/// Runs a command on the workstation that must fail with all of `expected` in its error output.
#[track_caller]
fn assert_fails(machines: &Fixture, script: &str, expected: &[&str]) {
    let output = machines.try_run(WORKSTATION, script);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && expected.iter().all(|text| stderr.contains(text)),
        "`{script}`: {output:?}"
    );
}

/// Runs `command` on the workstation, and sends `signal` to its process group once the shell
/// command `condition` succeeds on `node`. Returns the exit status and the output.
fn interrupt(
    machines: &Fixture,
    command: &str,
    signal: &str,
    node: usize,
    condition: &str,
) -> String {
    let wait =
        format!("ssh node{node} 'timeout 60 sh -c \"until {condition}; do sleep 0.05; done\"'");
    let script = format!(
        "set -m; {command} >log 2>&1 & {wait} && kill -{signal} -- -$!; wait $!; echo $?; cat log"
    );
    machines.run(WORKSTATION, &script)
}

fn failed_checks_change_nothing(machines: &Fixture) {
    assert_fails(machines, "peer status", &["systemctl enable --now peer"]);

    let add = "peer node add --init root@node1";
    assert_fails(
        machines,
        "peer node add root@node1",
        &["no agent found", "--init"],
    );
    assert_fails(
        machines,
        &format!("{add} root@node2:23"),
        &["cannot connect to root@node2:23 over SSH", "refused"],
    );
    assert_fails(
        machines,
        "peer -H ssh://node1 node ls",
        &["peer is not installed on node1"],
    );

    machines.run(
        2,
        "mv /run/docker.sock /run/hidden.sock; mv /etc/sudoers.d/admin /root",
    );
    assert_fails(
        machines,
        &format!("{add} root@node2"),
        &["root@node2: Docker Engine is not running"],
    );
    assert_fails(
        machines,
        &format!("{add} admin@node2"),
        &["admin@node2: sudo: a password is required"],
    );
    machines.run(
        2,
        "mv /run/hidden.sock /run/docker.sock; mv /root/admin /etc/sudoers.d",
    );

    assert_eq!(machines.run(1, TRACES) + &machines.run(2, TRACES), "");
}

fn failed_join_is_undone(machines: &Fixture) {
    let add = format!("{PEER} node add root@node3");
    let expected = [
        "run `iptables -I INPUT -p udp --dport 7373 -j ACCEPT`",
        "the agent exited",
        "--advertise-addr missing0",
        "uninstalled peer",
    ];
    machines.run(3, "iptables -w -A INPUT -p udp --dport 7373 -j DROP");
    machines.run(3, "echo earlier >/usr/local/bin/peer");
    assert_fails(
        machines,
        &format!("{add} --advertise-addr missing0"),
        &expected,
    );
    machines.run(3, "iptables -w -D INPUT -p udp --dport 7373 -j DROP");
    assert_eq!(
        machines.run(3, "cat /usr/local/bin/peer && rm /usr/local/bin/peer"),
        "earlier\n"
    );
    assert_eq!(machines.run(3, TRACES), "");

    let output = interrupt(
        machines,
        &add,
        "INT",
        3,
        "test -e /var/lib/peer/identity.json",
    );
    assert!(
        output.starts_with("130\n") && output.contains("uninstalled peer"),
        "{output}"
    );
    assert_eq!(machines.run(3, TRACES), "");
    assert_eq!(
        machines.run(1, "peer node ls --format '{{.Hostname}}'"),
        "node1\n"
    );
    assert!(!machines.run(1, "peer token ls").contains("valid"));
}

fn nodes_are_added_once(machines: &Fixture) {
    machines.run(
        WORKSTATION,
        &format!("{PEER} node add --file release/*.deb --advertise-addr eth0 admin@node2"),
    );
    machines.run(
        WORKSTATION,
        &format!("{PEER} node add --role worker --label zone=east root@node3"),
    );

    let format = "{{.Spec.Role}} {{.Spec.Labels.zone}} {{.Status.State}}";
    assert_eq!(
        machines.run(1, &format!("peer node inspect --format '{format}' node3")),
        "worker east ready\n"
    );
    for node in 1..=3 {
        machines.run(
            node,
            "systemctl is-enabled peer && ! grep -rq PEERTKN /etc/peer /run/systemd/system \
                 /var/lib/peer-*",
        );
        assert!(!machines.run(node, "journalctl -o cat").contains("PEERTKN"));
    }

    let again = machines.run(
        WORKSTATION,
        "peer node add --init admin@node1 admin@node2 root@node3",
    );
    assert_eq!(again.matches("is already a member").count(), 3, "{again}");

    machines.run(WORKSTATION, "systemctl start peer");
    machines.wait_until("the workstation has a cluster", || {
        machines
            .try_run(WORKSTATION, "peer status")
            .status
            .success()
    });
    assert_fails(
        machines,
        &format!("{PEER} node add node4"),
        &["node4: the host is a node of another cluster"],
    );

    machines.run(WORKSTATION, "peer leave --force");
    machines.wait_until("the unit is inactive, and not failed", || {
        let state = machines.try_run(WORKSTATION, "systemctl is-active peer");
        state.stdout == b"inactive\n"
    });
    machines.run(WORKSTATION, "rm -rf /var/lib/peer /run/peer");
}

fn ssh_prompts_only_on_terminal(machines: &Fixture) {
    machines.run(
        WORKSTATION,
        r"printf 'Host alias\nHostName node1\nGlobalKnownHostsFile none\n' >.ssh/config",
    );
    let list = "peer -H ssh://alias/run/peer/peer.sock service ps web";
    assert_fails(
        machines,
        &format!("timeout 30 setsid -w {list}"),
        &["Host key verification failed"],
    );

    let logins = || {
        machines
            .run(1, "journalctl --sync; journalctl -u ssh")
            .matches("Accepted publickey")
            .count()
    };
    let logins_before = logins();
    let confirm =
        "timeout 30 sh -c 'until grep -qs fingerprint] typescript; do sleep 0.1; done; echo yes'";
    let output = machines.run(
        WORKSTATION,
        &format!("{confirm} | timeout 30 script -qefc '{list}' typescript"),
    );
    assert!(
        output.contains("continue connecting") && output.contains("web.3"),
        "{output}"
    );
    assert_eq!(
        logins(),
        logins_before + 1,
        "the requests must share one connection"
    );

    assert_fails(
        machines,
        "peer -H ssh://node1/missing.sock status",
        &["node1: no agent found: /missing.sock"],
    );

    // The agent still responds after the client has closed its direction.
    let busybox = busybox_image();
    machines.run(
        WORKSTATION,
        &format!("{PEER} service create -q --name shell --update-monitor 500ms {busybox}"),
    );
    assert_eq!(
        machines.run(
            WORKSTATION,
            &format!("printf abc | {PEER} service exec -i shell wc -c")
        ),
        "3\n"
    );
}

fn contexts_select_the_agent(machines: &Fixture) {
    // The saved option also shows that an upgrade keeps the start options.
    machines.run(
        1,
        "mkdir -p /etc/peer; echo 'PEER_START=--api tcp://0.0.0.0' >/etc/peer/peer.env; \
         systemctl restart peer",
    );

    machines.wait_until("the API listens", || {
        machines
            .try_run(1, "peer cert issue --client ann --role admin --out ann")
            .status
            .success()
    });

    let script = "set -e; scp -qr node1:ann .
        docker context create two --docker host=ssh://node2 >&2
        docker context create tls \
            --docker host=tcp://node1:2376,ca=ann/ca.pem,cert=ann/cert.pem,key=ann/key.pem >&2
        name() { peer status --format '{{.Node.Hostname}}' \"$@\"; }
        name --context tls
        DOCKER_CONTEXT=two name
        docker context use two >&2; name; docker context use default >&2";
    assert_eq!(machines.run(WORKSTATION, script), "node1\nnode2\nnode2\n");
}

fn folder_is_deployed_from_workstation(machines: &Fixture) {
    let deploy = format!(
        r#"set -e; mkdir shop; cd shop
        echo 'from the workstation' >note
        printf 'FROM %s\nCOPY note /\n' {} >Dockerfile
        echo 'services: {{app: {{build: ., pre_start: [{{command: cat /note}}]}}}}' >compose.yaml
        {PEER} deploy --timeout 2m"#,
        busybox_image()
    );
    machines.run(WORKSTATION, &deploy);

    let run = format!("echo input | {PEER} run -i shop_app cat /note -");
    let output = machines.run(WORKSTATION, &run);
    assert_eq!(output.trim(), "from the workstation\ninput");

    // This engine has the base image, and the workstation's is out of reach.
    let remote = format!(
        "cd shop; echo 'from node2' >note; \
         DOCKER_HOST=unix:///none {PEER} deploy --builder ssh://root@node2 2>&1"
    );
    let output = machines.run(WORKSTATION, &remote);
    assert!(!output.contains("reading all layers"), "{output}");
    let output = machines.run(WORKSTATION, &format!("{PEER} run shop_app cat /note"));
    assert_eq!(output.trim(), "from node2");

    let forward = format!(
        "{PEER} port-forward shop_app 15000:5000 >/dev/null & trap \"kill $!; wait\" EXIT; \
         curl -sf --retry 20 --retry-delay 1 --retry-connrefused http://127.0.0.1:15000/"
    );
    assert!(machines.run(WORKSTATION, &forward).contains("greeter 1"));

    machines.run(WORKSTATION, &format!("{PEER} stack rm --detach=false shop"));
}

fn docker_cli_connects(machines: &Fixture) {
    // Debian's docker CLI is older than version 24, and does not accept a path.
    machines.run(
        2,
        "docker context create peer --docker host=unix:///run/peer/peer.sock && \
         docker context use peer",
    );
    assert!(
        machines
            .run(
                WORKSTATION,
                "DOCKER_HOST=ssh://root@node2 docker service ls"
            )
            .contains("web")
    );
    machines.run(2, "docker context use default");

    let docker = |args: &[&str]| {
        let host = format!("ssh://root@{}/run/peer/peer.sock", address(2));
        Command::new("docker")
            .env("PATH", machines.ssh_path())
            .env("DOCKER_HOST", host)
            .args(args)
            .output()
            .unwrap()
    };

    let version = docker(&["--version"]).stdout;
    let list = docker(&["service", "ls"]);
    let accepts_path = version.as_slice() >= b"Docker version 24".as_slice();
    let (output, expected) = if accepts_path {
        (&list.stdout, "web")
    } else {
        (&list.stderr, "extra path")
    };
    assert!(
        String::from_utf8_lossy(output).contains(expected),
        "{list:?}"
    );
}

/// Returns the process id of each node's agent.
fn agents(machines: &Fixture) -> [String; 3] {
    [1, 2, 3].map(|node| machines.run(node, "systemctl show --value -p MainPID peer"))
}

/// Returns which nodes run the release in `next/`. Checks that the running binary is installed.
fn upgraded(machines: &Fixture) -> [bool; 3] {
    let script = "cmp $(which peer) /proc/$(systemctl show --value -p MainPID peer)/exe && \
                  tail -c 5 $(which peer)";
    [1, 2, 3].map(|node| machines.run(node, script) == "next\n")
}

fn upgrade_checks_everything_first(machines: &Fixture) {
    let before = agents(machines);
    let upgrade = format!("{PEER} cluster upgrade");
    machines.run(
        WORKSTATION,
        "mkdir corrupt; cp next/SHA256SUMS corrupt; cp release/*.deb corrupt",
    );
    assert_fails(
        machines,
        &format!("{upgrade} corrupt/*.deb"),
        &["the file is corrupt"],
    );
    assert_fails(
        machines,
        &format!("{upgrade} next/*.tar.gz"),
        &["node2 needs the .deb for amd64"],
    );

    machines.run(3, "systemctl stop ssh");
    assert_fails(
        machines,
        &format!("{upgrade} next/peer*"),
        &["cannot connect to root@node3 over SSH"],
    );
    machines.run(3, "systemctl start ssh");
    assert_eq!(agents(machines), before);
}

fn interrupted_upgrade_restores_the_node(machines: &Fixture) {
    // Even without the CLI, the host restores its binary and unlocks the agent.
    let upgrade = format!("{PEER} cluster upgrade next/peer*");
    let output = interrupt(
        machines,
        &upgrade,
        "KILL",
        2,
        "test -e /var/lib/peer-install/pid",
    );
    assert!(
        output.starts_with("137\n") && output.contains("node2: restarting"),
        "{output}"
    );

    machines.wait_until("node2 has finished", || {
        !machines.path(2, "/var/lib/peer-install").exists()
    });
    machines.wait_until("all nodes are ready", || {
        machines.run(1, "peer node ls").matches(" Ready ").count() == 3
    });
    assert_eq!(upgraded(machines), [false; 3]);
}

fn upgrade_stops_at_failure_and_resumes(machines: &Fixture) {
    let leader_before = agents(machines)[0].clone();
    let expected = [
        "node3: the agent exited",
        "cannot start",
        "node3: restored the previous binary",
    ];
    assert_fails(
        machines,
        &format!("{PEER} cluster upgrade broken/*.tar.gz next/*.deb"),
        &expected,
    );
    assert_eq!(upgraded(machines), [false, true, false]);
    assert_eq!(agents(machines)[0], leader_before);

    machines.wait_until("all nodes are ready", || {
        machines.run(1, "peer node ls").matches(" Ready ").count() == 3
    });
    let output = machines.run(WORKSTATION, &format!("{PEER} cluster upgrade next/peer*"));
    let steps: Vec<&str> = output.lines().map(|line| &line[..13]).collect();
    assert_eq!(
        steps,
        ["node2 already", "node3 was upg", "node1 was upg"],
        "{output}"
    );
    assert_eq!(upgraded(machines), [true; 3]);

    // A power loss before the commit leaves the new binary and this marker.
    machines.run(
        3,
        "mkdir -p /var/lib/peer-install && touch /var/lib/peer-install/replaced",
    );
    let output = machines.run(WORKSTATION, &format!("{PEER} cluster upgrade next/peer*"));
    assert!(output.contains("node3 was upg"), "{output}");
    machines.run(3, "test ! -e /var/lib/peer-install.unfinished");
}
