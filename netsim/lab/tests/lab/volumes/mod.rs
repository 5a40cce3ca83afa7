//! Tests of bound volumes and their transfer on real engines.

mod exact_copies;
mod kinds;
mod links;
mod pre_copy;

use crate::examples::build_images;
use crate::support::{Cluster, KillOnDrop};
use netsim_lab::{address, busybox_image, example_images, image};
use std::process::Stdio;

const SERVICE: &str = "shop_db";
const VOLUME: &str = "shop_data";
const ROWS_PER_STEP: usize = 1_000;

/// A PostgreSQL service, and the number of rows that were inserted so far.
struct Database<'a> {
    cluster: &'a Cluster,
    rows: usize,
}

impl Database<'_> {
    fn deploy(&self, environment: &str, volume_options: &str) -> String {
        let image = example_images::name("postgres");
        let stack = format!(
            "services:
  db:
    image: {image}
    environment: [POSTGRES_PASSWORD_FILE=/run/secrets/password, {environment}]
    secrets: [password]
    volumes: ['data:/var/lib/postgresql/data']
    deploy: {{restart_policy: {{delay: 500ms}}, update_config: {{monitor: 500ms}}}}
secrets: {{password: {{external: true}}}}
volumes: {{data: {{{volume_options}}}}}"
        );

        let path = self.cluster.lab.config.dir.join("stack.yml");
        std::fs::write(&path, stack).unwrap();
        self.cluster.run(
            1,
            &format!(
                "peer stack deploy -d --resolve-image never -c {} shop",
                path.display()
            ),
        )
    }

    /// Runs SQL in the container on `node`. Returns `None` if there is none, or if it fails.
    fn sql(&self, node: usize, sql: &str) -> Option<String> {
        let container = self.cluster.containers(node, SERVICE).pop_first()?;
        let output =
            self.cluster
                .try_exec(node, &container, &format!("psql -U postgres -qAtc '{sql}'"));
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Checks that the database runs on `node` with all rows, and inserts more.
    fn check_and_insert(&mut self, node: usize, step: &str) {
        let mut count = None;
        self.cluster.wait_until(
            1,
            &format!("the database responds on node {node} after {step}"),
            || {
                count = self.sql(
                    node,
                    "create table if not exists t (n int); select count(distinct n) from t",
                );
                count.is_some()
            },
        );
        assert_eq!(count, Some(self.rows.to_string()), "after {step}");

        let first = self.rows + 1;
        let last = self.rows + ROWS_PER_STEP;
        self.sql(
            node,
            &format!(
                "set synchronous_commit = on; insert into t select generate_series({first}, {last})"
            ),
        )
        .unwrap();
        self.rows = last;
        eprintln!("all rows are present after {step}");
    }
}

/// Returns the path of a volume's files on a node.
pub fn volume_dir(cluster: &Cluster, node: usize, volume: &str) -> String {
    cluster
        .docker(
            node,
            &["volume", "inspect", "-f", "{{.Mountpoint}}", volume],
        )
        .trim()
        .to_owned()
}

/// Describes the volume's top directory and the files in `extra`, which PostgreSQL does not change.
fn file_attributes(cluster: &Cluster, node: usize) -> String {
    let dir = volume_dir(cluster, node, VOLUME);
    cluster.run(
        node,
        &format!(
            "cd {dir} && stat -c '%u %g %a' . && stat -c '%N %F %u %g %a %h %Y' extra extra/*"
        ),
    )
}

#[test]
fn postgres_keeps_every_row_through_update_restart_drain_moves_backup_and_redeploy() {
    build_images(&["postgres"]);
    let cluster = Cluster::own(3);
    example_images::import(&cluster.lab, &[1, 2, 3], &["postgres"]).unwrap();
    let mut db = Database {
        cluster: &cluster,
        rows: 0,
    };
    let set_availability = |node: usize, value: &str| {
        cluster.run(
            1,
            &format!("peer node update --availability {value} node{node}"),
        )
    };

    cluster.run(1, "echo s3cret | peer secret create password -");
    set_availability(1, "pause");
    set_availability(3, "pause");
    db.deploy("A=1", "");
    db.check_and_insert(2, "the first deploy");
    set_availability(1, "active");
    set_availability(3, "active");

    let extra = "mkdir extra && cd extra && echo a >file && ln file hard && ln -s /none soft && \
                 mkfifo fifo && chown -hR 3000000:71 . && chmod 2750 . && chmod 640 file";
    cluster.run(
        2,
        &format!("cd {} && {extra}", volume_dir(&cluster, 2, VOLUME)),
    );
    let attributes = file_attributes(&cluster, 2);

    let before = cluster.containers(2, SERVICE);
    db.deploy("A=2", "");
    cluster.wait_until(1, "the old container has stopped", || {
        cluster.containers(2, SERVICE).is_disjoint(&before)
    });
    db.check_and_insert(2, "an update");

    cluster.lab.stop_engine(2).unwrap();
    cluster.lab.start_engine(2).unwrap();
    db.check_and_insert(2, "a restart of Docker");

    set_availability(2, "drain --force");
    cluster.wait_until(
        1,
        "the task names the command that resolves its wait",
        || {
            cluster
                .peer(1, &["service", "ps", "--no-trunc", SERVICE])
                .contains(&format!("peer volume move {VOLUME}"))
        },
    );
    db.check_and_insert(2, "a drain");
    set_availability(2, "active");

    // The destination receives only the first 10 MB of large packets, and is then killed.
    let rule = format!(
        "ip saddr {} udp length gt 1000 quota over 10 mbytes counter drop",
        address(2)
    );
    let stall = format!(
        "nft 'add table ip stall; \
         add chain ip stall in {{ type filter hook input priority 0; }}; \
         add rule ip stall in {rule}'"
    );
    cluster.run(3, &stall);
    let command = ["peer", "volume", "move", VOLUME, "node3"].map(str::to_owned);
    let mut moving = KillOnDrop(
        cluster
            .lab
            .command(1, &command)
            .stdin(Stdio::null())
            .spawn()
            .unwrap(),
    );

    cluster.wait_until(1, "the copy has stalled", || {
        !cluster
            .run(3, "nft list table ip stall")
            .contains("packets 0 ")
    });

    cluster.lab.kill_agent(3).unwrap();
    cluster.run(3, "nft delete table ip stall");
    cluster.lab.start_agent(3, None).unwrap();
    cluster.wait_until(1, "the move has failed", || {
        moving
            .0
            .try_wait()
            .unwrap()
            .is_some_and(|status| !status.success())
    });
    db.check_and_insert(2, "a killed move");

    cluster.wait_until(1, "the partial copy is listed", || {
        cluster
            .peer(1, &["volume", "ls"])
            .contains("node3 (incomplete)")
    });

    cluster.wait_ready(1, 3);
    cluster.run(1, &format!("peer volume move {VOLUME} node3"));
    db.check_and_insert(3, "the repeated move");
    assert_eq!(file_attributes(&cluster, 3), attributes);

    let backup = cluster
        .lab
        .config
        .dir
        .join("backup.tar")
        .display()
        .to_string();
    cluster.run(2, &format!("peer volume export -o {backup} {VOLUME}"));
    cluster.wait_until(1, "the table is dropped", || {
        db.sql(3, "drop table t").is_some()
    });
    cluster.run(
        2,
        &format!("peer volume import --replace {VOLUME} - <{backup}"),
    );
    db.check_and_insert(3, "restoring a backup");
    assert_eq!(file_attributes(&cluster, 3), attributes);

    // node2 still has its old copy, and stopped containers that mount it.
    cluster.run(
        3,
        &format!("! peer volume move {VOLUME} node2 && peer volume move --replace {VOLUME} node2"),
    );
    db.check_and_insert(2, "moving back");

    cluster.run(1, "peer stack rm shop");
    cluster.wait_until(1, "the container is removed", || {
        cluster.containers(2, SERVICE).is_empty()
    });
    db.deploy("A=3", "");
    db.check_and_insert(2, "a redeploy");

    db.deploy("A=3", "driver_opts: {size: 1G}");
    cluster.wait_until(1, "changed options are reported", || {
        let expected = format!("volume {VOLUME} already exists on node2 with other options");
        cluster
            .tasks(1, SERVICE)
            .iter()
            .any(|task| task.error.contains(&expected))
    });

    for node in 1..=3 {
        let left = cluster.run(
            node,
            "docker ps -a --format '{{.Names}}'; docker volume ls -q",
        );
        assert!(
            !left.contains("peer-"),
            "node {node} has helper containers or volumes: {left}"
        );
    }
    drop(moving);
    cluster.tear_down();
}

/// Runs a script on node 1 that must fail, and checks that its output contains `expected`.
fn assert_refused(cluster: &Cluster, script: &str, expected: &str) {
    let output = cluster.run(1, &format!("! {{ {script}; }} 2>&1"));
    assert!(output.contains(expected), "{script}: {output}");
}

/// Waits until the output of `peer ARGS` on node 1 contains `expected`.
fn wait_for_text(cluster: &Cluster, args: &str, expected: &str) {
    cluster.wait_until(1, &format!("{args} shows {expected}"), || {
        let output = cluster.run(1, &format!("peer {args} 2>&1 || true"));
        output.contains(expected)
    });
}

/// Checks the transfers of the volume `data` on node 1 to node 2, whose disk has 200 MiB.
fn check_transfers_that_cannot_finish(cluster: &Cluster) {
    let dir = volume_dir(cluster, 1, "data");
    cluster.run(1, &format!("head -c 400M /dev/zero >{dir}/big"));

    // The agent may not see a disk that was mounted after its start, and the copy then fills it.
    assert_refused(cluster, "peer volume move data node2", "space");
    assert_eq!(cluster.run(2, "docker volume ls -q").trim(), "");
    cluster.restart_agent(2);
    wait_for_text(cluster, "node inspect -f {{.Status.State}} node2", "ready");
    cluster.wait_container(1, "db");

    let containers = cluster.containers(1, "db");
    assert_refused(
        cluster,
        "peer volume move data node2",
        "node2 lacks disk space for volume data",
    );

    // The size of a pipe is unknown, so this copy begins.
    assert_refused(
        cluster,
        &format!("tar -C {dir} -cf - . | peer volume import --node node2 other -"),
        "the disk is nearly full",
    );
    assert_eq!(cluster.run(2, "docker volume ls -q").trim(), "");

    // The engine omits a file whose path is longer than the kernel allows.
    let nest =
        "n=$(printf %0200d 0); for i in $(seq 22); do mkdir x; mv deep x/$n; mv x deep; done";
    cluster.run(1, &format!("cd {dir} && rm big && mkdir deep && {nest}"));
    assert_refused(cluster, "peer volume move data node2", "cannot be read");
    assert_refused(
        cluster,
        "peer volume export --live data >/dev/null",
        "incomplete",
    );
    cluster.run(1, &format!("rm -r {dir}/deep"));
    assert_eq!(cluster.containers(1, "db"), containers);
}

/// Checks that node 2 serves no copy while it cannot store the hold, which a restart would forget.
fn check_move_from_node_with_failing_disk(cluster: &Cluster) {
    cluster.run(1, "peer service scale -d db=0");
    cluster.wait_until(1, "the task has stopped", || {
        cluster.containers(2, "db").is_empty()
    });

    cluster.lab.kill_agent(2).unwrap();
    cluster.lab.shrink_disk(2).unwrap();
    cluster.lab.start_agent(2, None).unwrap();
    cluster.wait_until(1, "node 2 has restarted", || {
        cluster.try_peer(2, &["volume", "ls"]).status.success()
    });

    // The state file has free pages, so it takes some data until a write fails.
    cluster.lab.fill_disk(2).unwrap();
    cluster.run(
        1,
        "for i in $(seq 16); do head -c 400k /dev/urandom | peer config create c$i -; done",
    );
    assert_refused(
        cluster,
        "peer volume move --replace data node1",
        "cannot record on its disk",
    );
    cluster.lab.free_disk(2).unwrap();
}

#[test]
fn volume_has_one_writer_and_is_never_lost_silently() {
    check_one_writer(Cluster::own(2));
}

pub fn check_one_writer(cluster: Cluster) {
    cluster.lab.stop_engine(2).unwrap();
    cluster.lab.shrink_engine_disk(2, 200).unwrap();
    cluster.lab.start_engine(2).unwrap();

    // The script ignores SIGTERM, so a removed service writes until it is killed.
    let image = busybox_image();
    let create = |name: &str| {
        format!(
            "peer service create -d --name {name} --stop-grace-period 3s --mount src=data,dst=/d \
             {image} sh -c 'while true; do hostname >>/d/log; sleep 0.1; done'"
        )
    };
    cluster.run(1, "peer node update --availability pause node2");
    cluster.run(1, &create("old"));
    cluster.wait_container(1, "old");
    assert_refused(&cluster, &create("db"), "already writes to");

    cluster.run(1, &format!("peer service rm old && {}", create("db")));
    cluster.wait_container(1, "db");
    let writers = format!("uniq {}/log | wc -l", volume_dir(&cluster, 1, "data"));
    cluster.wait_until(1, "two containers have written in turn", || {
        cluster.containers(1, "old").is_empty() && cluster.run(1, &writers).trim() == "2"
    });

    cluster.run(1, "peer node update --availability active node2");
    wait_for_text(&cluster, "node inspect -f {{.Status.State}} node2", "ready");
    check_transfers_that_cannot_finish(&cluster);

    // New files and a restart of the engine do not change the volume's identity.
    cluster.lab.stop_engine(1).unwrap();
    cluster.lab.start_engine(1).unwrap();
    cluster.wait_container(1, "db");

    cluster.run(1, "peer service scale -d db=0");
    cluster.wait_until(1, "the volume is removed", || {
        let script = "docker container prune -f; docker volume rm data && echo gone || true";
        cluster.run(1, script).contains("gone")
    });
    wait_for_text(&cluster, "volume ls", "Missing");
    wait_for_text(&cluster, "doctor", "Docker no longer has the volume");

    cluster.run(1, "docker volume create data && peer service scale -d db=1");
    wait_for_text(&cluster, "service ps --no-trunc db", "created again");
    assert!(cluster.containers(1, "db").is_empty());
    cluster.run(1, "peer volume move --no-copy data node1");
    cluster.wait_container(1, "db");

    cluster.run(1, "peer volume move data node2");
    cluster.wait_container(2, "db");

    check_move_from_node_with_failing_disk(&cluster);
    cluster.tear_down();
}

/// Starts a service with a volume of the same name on node 1, and removes that service again.
fn leave_unused_volume(cluster: &Cluster, name: &str) {
    let image = image("1");
    cluster.run(
        1,
        &format!("peer service create -d --name {name} --mount src={name},dst=/d {image}"),
    );
    cluster.wait_container(1, name);

    cluster.run(1, &format!("peer service rm {name}"));
    cluster.wait_until(1, "the container is removed", || {
        cluster.docker(1, &["ps", "-aq"]).is_empty()
    });
}

#[test]
fn removed_volume_is_missing_and_the_agent_does_not_remove_it() {
    let cluster = Cluster::own(1);

    leave_unused_volume(&cluster, "deleted");
    let directory = volume_dir(&cluster, 1, "deleted");
    cluster.run(1, &format!("rm -r {directory}"));
    wait_for_text(&cluster, "status", "the volume's directory was deleted");

    let docker = format!("docker -H unix://{}", cluster.lab.socket(1).display());
    leave_unused_volume(&cluster, "pruned");
    let refusal = cluster.run(1, &format!("! {docker} volume rm pruned 2>&1"));
    assert!(refusal.contains("peer volume rm pruned"), "{refusal}");

    // Since Docker 23, only `--all` prunes named volumes. Older engines reject that flag.
    let prune =
        |docker: &str| format!("{docker} volume prune -f --all || {docker} volume prune -f");
    cluster.run(1, "docker volume create unrelated");
    cluster.run(1, &prune(&docker));
    assert_eq!(cluster.run(1, "docker volume ls -q"), "deleted\npruned\n");

    cluster.run(1, &prune("docker"));
    wait_for_text(
        &cluster,
        "status",
        "volume pruned: on node1, the data is missing",
    );

    cluster.tear_down();
}
