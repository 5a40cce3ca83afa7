//! Access to a task's container from other nodes, with the docker CLI and with `peer service exec`.
//!
//! Nodes 1 and 2 are full nodes. Node 3 is a worker with a TCP API, and runs `web.1`. The global
//! service `box` runs on every node.

use crate::support::{Check, Cluster, TIMEOUT, run_checks};
use netsim_lab::{address, busybox_image, wait_patiently};

const EXEC_COMMANDS: [&str; 2] = ["docker exec", "peer service exec"];

#[test]
fn task_containers_are_reachable_from_other_nodes() {
    check_access(Cluster::own(3));
}

pub fn check_access(cluster: Cluster) {
    let script = "sh -c 'echo started; touch /log; exec tail -f /log'";
    let create = "peer service create -d --stop-grace-period 1s -e TOKEN=hunter2 --name";
    let image = busybox_image();

    cluster.wait_voters(1, 3);
    wait_for(&cluster, 1, "peer node demote node3");
    run(
        &cluster,
        1,
        "peer cert issue --client ann --role admin --out admin",
    );
    run(
        &cluster,
        1,
        "peer cert issue --client monitor --role read --out read",
    );
    run(
        &cluster,
        1,
        &format!("{create} web --constraint node.hostname==node3 {image} {script}"),
    );
    run(
        &cluster,
        1,
        &format!("{create} box --mode global {image} {script}"),
    );

    cluster.lab.stop_agent(3).unwrap();
    cluster.lab.start_agent_with_tcp_api(3).unwrap();
    for node in [1, 2] {
        cluster.wait_running(node, "web", "1", 1);
        cluster.wait_running(node, "box", "1", 3);
        wait_for(&cluster, node, "peer service exec web true");
    }

    let checks: [Check<Cluster>; 9] = [
        ("exec", exec_keeps_streams_and_exit_status),
        ("terminal", terminal_is_raw_resized_and_restored),
        ("logs and copies", logs_are_followed_and_files_are_copied),
        ("inspect", inspect_finds_containers_and_keeps_tasks),
        ("stats", stats_cover_all_nodes),
        ("permissions", other_callers_reach_no_other_node),
        ("relay", relayed_session_ends_with_its_certificate),
        ("audit", audit_log_has_accesses_without_secrets),
        ("failures", exec_needs_no_quorum_and_names_a_failed_node),
    ];

    let failed = run_checks(&cluster, &checks);
    assert!(failed.is_empty(), "failed checks: {failed:?}");
    cluster.tear_down();
}

/// Makes a script run in the lab's directory, with the agent's socket as the docker CLI's host.
fn in_context(cluster: &Cluster, script: &str) -> String {
    let dir = cluster.lab.config.dir.display();
    let relay = format!("docker -H tcp://{}:2376 --tlsverify", address(3));
    format!(
        "cd {dir}; export DOCKER_HOST=$PEER_HOST; exec 2>&1
         relay() {{ DOCKER_CERT_PATH=$1 {relay} \"${{@:2}}\"; }}
         {script}"
    )
}

/// Returns a script's stdout and stderr. Panics if it fails.
#[track_caller]
fn run(cluster: &Cluster, node: usize, script: &str) -> String {
    cluster.run(node, &in_context(cluster, script))
}

/// Repeats a script until it succeeds.
#[track_caller]
fn wait_for(cluster: &Cluster, node: usize, script: &str) {
    let command = in_context(cluster, script);

    let mut output = None;
    let succeeds = || {
        output
            .insert(cluster.try_run(node, &command))
            .status
            .success()
    };
    let result = wait_patiently(script, TIMEOUT / 3, succeeds);
    assert!(
        result.is_ok(),
        "`{script}` on node {node}: {output:?}\n{}",
        cluster.log_tails()
    );
}

#[track_caller]
fn assert_fails(cluster: &Cluster, node: usize, script: &str, message: &str) {
    let output = run(cluster, node, &format!("! {script}"));
    assert!(
        output.contains(message),
        "`{script}` on node {node}: {output}"
    );
}

fn exec_keeps_streams_and_exit_status(cluster: &Cluster) {
    run(cluster, 1, "head -c 8000000 /dev/urandom > data");
    for exec in EXEC_COMMANDS {
        let command = "sh -c 'cat; echo $A $PWD $(id -u); echo oops >&2; exit 7'";
        let script = format!(
            "echo in | {exec} -i -e A=hunter2 -u 12 -w /bin web.1 {command} 2>err; echo $?; cat err"
        );
        assert_eq!(
            run(cluster, 1, &script),
            "in\nhunter2 /bin 12\n7\noops\n",
            "{exec}"
        );

        run(
            cluster,
            1,
            &format!("{exec} -i web.1 cat < data | cmp - data"),
        );

        // The command exits while its input is still being sent.
        assert_eq!(
            run(cluster, 1, &format!("yes 2>&- | {exec} -i web.1 head -n 1")),
            "y\n",
            "{exec}"
        );

        assert_fails(
            cluster,
            1,
            &format!("{exec} web.1 nonsense"),
            "executable file not found",
        );

        for node in [1, 2] {
            let hostname = run(cluster, 1, &format!("{exec} box.node{node} hostname"));
            assert!(
                cluster
                    .wait_container(node, "box")
                    .starts_with(hostname.trim()),
                "{exec}: {hostname}"
            );
        }
    }

    assert_fails(
        cluster,
        1,
        "docker exec web.2 true",
        "No such container: web.2",
    );
    assert_fails(
        cluster,
        1,
        "peer service exec web.2 true",
        "web.2 has no running task",
    );
}

fn terminal_is_raw_resized_and_restored(cluster: &Cluster) {
    for (number, exec) in EXEC_COMMANDS.into_iter().enumerate() {
        let tmux = format!("tmux -f /dev/null -S tmux{number}");
        let send = |keys: &str| run(cluster, 1, &format!("{tmux} send-keys {keys}"));
        let wait_for_line = |line: &str| {
            wait_for(
                cluster,
                1,
                &format!("{tmux} capture-pane -p | tee /dev/stderr | grep -x '{line}'"),
            )
        };

        let session = format!(
            "stty -g > before; {exec} -it web.1 sh; S=$?; stty -g | cmp - before && echo status $S"
        );
        run(
            cluster,
            1,
            &format!("{tmux} new-session -d -x 100 -y 30 '{session}; sleep 60' >/dev/null 2>&1"),
        );

        wait_for_line("/ #");

        // The subshell makes the loop one job. Otherwise, each command would be a job, and a Ctrl-C
        // that arrives just after a command has exited would reach no process.
        send("'(while sleep 0.2; do stty size; done)' Enter");
        wait_for_line("30 100");
        run(cluster, 1, &format!("{tmux} resize-window -x 90 -y 20"));
        wait_for_line("20 90");

        // Ctrl-C must interrupt the loop in the container, and not the client.
        send("C-c");
        wait_for_line("/ #");
        send("'exit 5' Enter");
        wait_for_line("status 5");
        run(cluster, 1, &format!("{tmux} kill-server"));
    }
}

fn logs_are_followed_and_files_are_copied(cluster: &Cluster) {
    run(
        cluster,
        1,
        "timeout 60 docker logs -f web.1 > followed 2>&1 & echo $! > follower",
    );
    wait_for(cluster, 1, "grep -x started followed");
    run(cluster, 2, "docker exec web.1 sh -c 'echo later >> /log'");
    wait_for(cluster, 1, "grep -x later followed");

    run(
        cluster,
        1,
        "kill $(cat follower); head -c 8000000 /dev/urandom > file && docker cp file web.1:/file",
    );
    run(cluster, 2, "docker cp web.1:/file copy && cmp file copy");
    assert_fails(cluster, 1, "docker cp web.1:/missing .", "/missing");
    assert!(run(cluster, 1, "docker top web.1").contains("tail -f /log"));
}

fn inspect_finds_containers_and_keeps_tasks(cluster: &Cluster) {
    let id = cluster.wait_container(3, "web");
    let task = run(cluster, 1, "peer service ps -q web");
    for reference in ["web.1", &id, &id[..12], &format!("web.1.{task}")] {
        assert_eq!(
            run(
                cluster,
                1,
                &format!("docker inspect -f '{{{{.Id}}}}' {reference}")
            )
            .trim(),
            id
        );
    }

    let script = format!("docker inspect -f '{{{{.Status.ContainerStatus.ContainerID}}}}' {task}");
    assert_eq!(run(cluster, 1, &script).trim(), id);

    let standalone = cluster.docker(
        3,
        &[
            "run",
            "-d",
            "--network",
            "none",
            &busybox_image(),
            "sleep",
            "999",
        ],
    );
    assert_fails(
        cluster,
        1,
        &format!("docker exec {} true", standalone.trim()),
        "No such container",
    );
}

fn stats_cover_all_nodes(cluster: &Cluster) {
    let rows = run(
        cluster,
        1,
        "peer service stats --no-stream --format '{{.Name}} {{.Node}} {{.CPUPerc}}'",
    );
    let names: Vec<&str> = rows
        .lines()
        .filter_map(|row| Some(row.strip_suffix('%')?.rsplit_once(' ')?.0))
        .collect();
    assert_eq!(
        names,
        [
            "box.node1 node1",
            "box.node2 node2",
            "box.node3 node3",
            "web.1 node3"
        ],
        "{rows}"
    );
}

fn other_callers_reach_no_other_node(cluster: &Cluster) {
    let id = cluster.wait_container(2, "box");
    for reference in ["box.node2", &id] {
        for command in [
            format!("exec {reference} true"),
            format!("logs {reference}"),
        ] {
            assert_fails(
                cluster,
                3,
                &format!("docker {command}"),
                "No such container",
            );
            assert_fails(
                cluster,
                1,
                &format!("relay read {command}"),
                "not supported on the TCP API of a worker",
            );
        }
        assert_fails(cluster, 1, &format!("relay read cp {reference}:/log ."), "");
    }

    assert_fails(
        cluster,
        3,
        "peer service exec box.node2 true",
        "not a swarm manager",
    );

    let standalone = cluster.docker(1, &["create", &busybox_image()]);
    assert_fails(
        cluster,
        2,
        &format!("relay admin logs {}", standalone.trim()),
        "No such container",
    );
}

fn relayed_session_ends_with_its_certificate(cluster: &Cluster) {
    for node in 1..=3 {
        let script =
            format!("echo in | relay admin exec -i box.node{node} sh -c 'cat; exit 3'; echo $?");
        assert_eq!(run(cluster, 2, &script), "in\n3\n");
    }

    run(
        cluster,
        2,
        "(relay admin exec web.1 sh -c 'echo open; sleep 999'; echo closed) > session 2>&1 &",
    );
    wait_for(cluster, 2, "grep -x open session");
    run(cluster, 1, "! grep closed session && peer cert revoke ann");
    wait_for(cluster, 2, "grep -x closed session");
}

fn audit_log_has_accesses_without_secrets(cluster: &Cluster) {
    let list = "peer audit --filter type=container --format '{{.Client}} {{.Node}} {{.Action}} \
                {{.Object}}'";
    let entries = run(cluster, 1, list);
    let count = |suffix: &str| {
        entries
            .lines()
            .filter(|entry| entry.split(':').next().unwrap().ends_with(suffix))
            .count()
    };

    for once in [
        "node1 container.inspect",
        "node1 container.logs",
        "node1 container.copy-in",
        "node2 container.copy-out",
    ] {
        assert_eq!(count(&format!("root {once} web.1")), 1, "{once}: {entries}");
    }

    assert!(
        count("container.exec web.1") >= 10 && entries.contains("\nann node"),
        "{entries}"
    );

    assert!(entries.contains("container.exec web.1:sh\n"), "{entries}");
    assert!(entries.contains("container.copy-out web.1:/"), "{entries}");

    let node1 = run(cluster, 1, "peer node inspect -f '{{.ID}}' node1");
    assert_eq!(
        count(&format!("root node1 container.exec box.{}", node1.trim())),
        2,
        "a local task: {entries}"
    );
    assert!(!run(cluster, 1, "peer audit --format json").contains("hunter2"));
}

/// With two full nodes, a quorum needs the leader.
fn exec_needs_no_quorum_and_names_a_failed_node(cluster: &Cluster) {
    let leader = cluster.leader(1).unwrap();
    let other = 3 - leader;
    cluster.lab.kill_agent(leader).unwrap();
    assert_eq!(
        run(cluster, other, "docker exec web.1 echo served"),
        "served\n"
    );
    assert_fails(
        cluster,
        other,
        &format!("docker exec box.node{leader} true"),
        &format!("on node node{leader}, which is"),
    );
}
