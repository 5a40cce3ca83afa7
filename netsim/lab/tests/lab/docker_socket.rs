//! Tests of tasks that mount the Docker socket, with the real `docker` client in the container.

use crate::support::Cluster;
use netsim_lab::busybox_image;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const LIST_SERVICES: &str = "/docker service ls --format '{{.Name}}' | sort | xargs";
const SERVICES: &str = "agent default engine linked reader ro\n";

#[test]
fn mounted_docker_socket_provides_the_cluster_api_across_agent_restarts() {
    let cluster = Cluster::own(1);
    let engine_socket = cluster.lab.engine_socket(1);
    std::os::unix::fs::chown(&engine_socket, None, Some(4242)).unwrap();
    assert_eq!(engine_socket.metadata().unwrap().mode() & 0o777, 0o660);
    let link = engine_socket.with_file_name("link.sock");
    std::os::unix::fs::symlink(&engine_socket, &link).unwrap();

    // The client may be linked dynamically, so the containers get the node's libraries too.
    let docker = cluster
        .lab
        .exec(1, &["sh", "-c", "command -v docker"].map(str::to_owned))
        .unwrap()
        .stdout;
    let mut client = format!(
        "--mount type=bind,src={},dst=/docker,ro",
        String::from_utf8_lossy(&docker).trim()
    );
    for dir in ["/lib", "/lib64"]
        .into_iter()
        .filter(|dir| Path::new(dir).exists())
    {
        client += &format!(" --mount type=bind,src={dir},dst={dir},ro");
    }

    let create = |name: &str, source: &str, options: &str| {
        let mount = format!("--mount type=bind,target=/var/run/docker.sock,source={source}");
        let command = format!(
            "service create -q -d --name {name} {mount} {options} {client} {}",
            busybox_image()
        );
        cluster.peer(1, &command.split_whitespace().collect::<Vec<_>>());
        cluster.wait_container(1, name)
    };

    let default = create("default", "/var/run//docker.sock", "--read-only");
    let linked = create(
        "linked",
        &link.display().to_string(),
        "--user 1000 --group 4242",
    );
    let agent = create("agent", &cluster.lab.socket(1).display().to_string(), "");
    let engine = create(
        "engine",
        &engine_socket.display().to_string(),
        "--label peer.docker-socket=engine",
    );
    let options = "--label peer.docker-socket=read-only --env PASSWORD=hunter2";
    let reader = create("reader", "/var/run/docker.sock", options);
    let ro = create("ro", "/var/run/docker.sock,readonly", "");

    let check = || {
        for container in [&default, &linked, &agent, &reader, &ro] {
            cluster.wait_until(1, "the container lists the services", || {
                cluster.try_exec(1, container, LIST_SERVICES).stdout == SERVICES.as_bytes()
            });
        }

        for command in [
            "service rm agent",
            &format!("exec {agent} true"),
            &format!("logs {agent}"),
        ] {
            for container in [&reader, &ro] {
                let refused =
                    cluster.exec(1, container, &format!("/docker {command} 2>&1 || true"));
                assert!(refused.contains("read-only access"), "{command}: {refused}");
            }
        }
        cluster.exec(1, &default, "/docker node update --label-add a=b node1");

        for command in ["service inspect reader", &format!("inspect {reader}")] {
            let shown = cluster.exec(1, &reader, &format!("/docker {command}"));
            assert!(
                shown.contains("PASSWORD=") && !shown.contains("hunter2"),
                "{command}: {shown}"
            );
        }

        let mounts = cluster.exec(1, &ro, "grep docker.sock /proc/mounts");
        assert!(
            mounts.lines().count() == 1 && mounts.contains(" ro,"),
            "{mounts}"
        );

        let refused = cluster.exec(1, &engine, "/docker service ls 2>&1 || true");
        assert!(refused.contains("not a swarm manager"), "{refused}");
        let outsider = cluster.docker(
            1,
            &[
                "exec",
                "-u",
                "1000",
                &agent,
                "sh",
                "-c",
                "/docker service ls 2>&1 || true",
            ],
        );
        assert!(outsider.contains("permission denied"), "{outsider}");
    };

    check();

    cluster.lab.stop_agent(1).unwrap();
    cluster.lab.start_agent(1, None).unwrap();
    check();

    cluster.lab.kill_agent(1).unwrap();
    cluster.lab.start_agent(1, None).unwrap();
    check();

    let source = cluster.docker(
        1,
        &[
            "inspect",
            "--format",
            "{{range .Mounts}}{{.Source}} {{end}}",
            &agent,
        ],
    );
    let socket = Path::new(
        source
            .split(' ')
            .find(|path| path.ends_with("/api.sock"))
            .unwrap(),
    );
    assert!(socket.exists());

    cluster.peer(
        1,
        &[
            "service", "rm", "default", "linked", "agent", "engine", "reader", "ro",
        ],
    );
    cluster.wait_until(1, "the sockets are removed", || {
        !socket.ancestors().nth(2).unwrap().exists()
    });
    cluster.tear_down();
}

#[test]
fn socket_in_a_read_only_directory_stays_covered_when_the_agent_restarts() {
    let cluster = Cluster::own(1);
    let socket = cluster.lab.socket(1);
    let directory = socket.parent().unwrap().display();
    let create = format!(
        "peer service create -d --name reader --mount type=bind,src={directory},dst=/host,ro {}",
        busybox_image()
    );
    cluster.run(1, &create);
    let container = cluster.wait_container(1, "reader");

    cluster.restart_agent(1);

    let mounts = cluster.exec(1, &container, "cat /proc/mounts");
    let files = cluster.exec(1, &container, "ls /host");
    assert_eq!(files, "docker.sock\npeer.sock\n", "{mounts}");
    assert!(mounts.contains("tmpfs /host tmpfs"), "{mounts}");
    cluster.tear_down();
}
