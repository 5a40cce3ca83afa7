//! Image cleanup and disk pressure, on a real engine with a small file system.

use crate::support::{Cluster, output_text};
use netsim_lab::{busybox_image, image};

/// The size of node 2's file system. Pressure starts below 20 MiB.
const DISK_MIB: u64 = 200;

fn create_on_node2(cluster: &Cluster, name: &str, image: &str) {
    let create = [
        "service",
        "create",
        "--detach",
        "--name",
        name,
        "--constraint",
        "node.hostname==node2",
    ];
    cluster.peer(
        1,
        &[
            &create[..],
            &[
                "--update-monitor",
                "500ms",
                "--stop-grace-period",
                "1s",
                image,
            ],
        ]
        .concat(),
    );
}

fn image_ids(cluster: &Cluster) -> Vec<String> {
    cluster
        .docker(2, &["image", "ls", "-aq", "--no-trunc"])
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Makes the agent of node 2 pull an image for a new service, and returns the image's id.
fn pull_for_service(cluster: &Cluster, name: &str, image: &str) -> String {
    create_on_node2(cluster, name, image);
    cluster.wait_until(1, &format!("{name} runs"), || {
        cluster.running(1, name).len() == 1
    });
    let container = cluster.containers(2, name).pop_first().unwrap();
    cluster
        .docker(2, &["inspect", "-f", "{{.Image}}", &container])
        .trim()
        .to_owned()
}

#[test]
fn full_disk_removes_only_unused_pulled_images_and_stops_new_tasks() {
    let cluster = Cluster::own(2);
    cluster.lab.stop_engine(2).unwrap();
    let root = cluster
        .lab
        .shrink_engine_disk(2, DISK_MIB)
        .unwrap()
        .display()
        .to_string();
    cluster.lab.start_engine(2).unwrap();

    for name in ["a", "b", "c", "d"] {
        let copy = image(name);
        let dockerfile = format!("FROM {}\nLABEL copy={name}", image("1"));
        cluster.run(
            1,
            &format!(
                "echo '{dockerfile}' | DOCKER_BUILDKIT=0 docker build -q -t {copy} - && \
                 docker push -q {copy}"
            ),
        );
    }

    // The user has pulled one image before the agent needs it. Only its digest refers to it.
    let digest = cluster.docker(
        1,
        &["inspect", "-f", "{{index .RepoDigests 0}}", &image("a")],
    );
    cluster.docker(2, &["pull", "-q", digest.trim()]);
    let pulled_by_user = pull_for_service(&cluster, "a", &image("a"));
    let tagged_by_user = pull_for_service(&cluster, "b", &image("b"));
    cluster.docker(2, &["tag", &tagged_by_user, &image("mine")]);
    let used_by_user = pull_for_service(&cluster, "c", &image("c"));
    cluster.docker(2, &["create", &used_by_user]);
    let of_kept_revision = pull_for_service(&cluster, "idle", &image("d"));
    cluster.peer(1, &["service", "scale", "--detach", "idle=0"]);
    let running = pull_for_service(&cluster, "web", &image("1"));

    // This one is used last, so the cleanup has checked all others when it disappears.
    let unused = pull_for_service(&cluster, "unused", &busybox_image());

    cluster.peer(1, &["service", "rm", "a", "b", "c", "unused"]);
    cluster.wait_until(1, "two containers remain", || {
        cluster.docker(2, &["ps", "-aq"]).lines().count() == 2
    });

    let web = cluster.containers(2, "web");
    cluster.restart_agent(2);
    assert!(
        image_ids(&cluster).contains(&unused),
        "a disk with free space needs no cleanup"
    );

    cluster.docker(2, &["volume", "create", "uploads"]);
    cluster.run(
        2,
        &format!("fallocate -l 2M {root}/volumes/uploads/_data/file"),
    );
    cluster.run(
        2,
        &format!(
            "fallocate -l $(( $(df --output=avail -m {root} | tail -1) - 8 ))M {root}/ballast"
        ),
    );
    cluster.wait_until(1, "node2 is short of space", || {
        cluster
            .peer(1, &["node", "ls"])
            .contains("Ready (low disk)")
    });

    let status = String::from_utf8(cluster.try_peer(1, &["status"]).stderr).unwrap();
    assert!(
        status.contains("node2: the node is short of disk space"),
        "{status}"
    );
    assert!(
        cluster
            .peer(1, &["node", "inspect", "--pretty", "node2"])
            .contains("has 30MiB free")
    );
    let diagnosis = cluster.run(1, "peer doctor 2>&1 || true");
    assert!(
        diagnosis.contains("largest volumes are uploads (2MiB)"),
        "{diagnosis}"
    );
    assert!(!diagnosis.contains("image prune"), "{diagnosis}");

    create_on_node2(&cluster, "late", &image("1"));
    cluster.peer(
        1,
        &[
            "service",
            "update",
            "--detach",
            "--image",
            &image("2"),
            "web",
        ],
    );
    for service in ["late", "web"] {
        cluster.wait_until(1, &format!("{service} waits for space"), || {
            cluster
                .tasks(1, service)
                .iter()
                .any(|task| task.error.contains("insufficient disk space on 1 node"))
        });
    }

    cluster.wait_until(2, "the unused image is removed", || {
        !image_ids(&cluster).contains(&unused)
    });
    let remaining = image_ids(&cluster);
    let kept = [
        pulled_by_user,
        tagged_by_user,
        used_by_user,
        of_kept_revision,
        running,
    ];
    assert!(
        kept.iter().all(|id| remaining.contains(id)),
        "{kept:?} {remaining:?}\n{}",
        cluster.log_tails()
    );
    cluster.docker(2, &["image", "inspect", &image("mine")]);
    assert_eq!(
        cluster.containers(2, "web"),
        web,
        "the update must keep a task that it cannot replace"
    );

    // Node 2 is the only node that could hold the spare copy, and has no room for it.
    let is_at_risk = || {
        let status = cluster.run(1, "peer status --format json || true");
        status.contains("image-at-risk")
    };
    cluster.peer(
        1,
        &[
            "service",
            "create",
            "--detach",
            "--name",
            "alone",
            &busybox_image(),
            "sleep",
            "600",
        ],
    );
    cluster.wait_until(1, "the missing spare copy is reported", is_at_risk);

    cluster.run(2, &format!("rm {root}/ballast"));
    cluster.wait_running(1, "late", "1", 1);
    cluster.wait_running(1, "web", "2", 1);
    cluster.wait_ready(1, 2);
    cluster.wait_until(1, "the spare copy is downloaded", || !is_at_risk());
    cluster.tear_down();
}

#[test]
fn image_that_does_not_fit_makes_room_for_the_next_push() {
    let cluster = Cluster::own(2);
    cluster.lab.stop_engine(2).unwrap();
    cluster.lab.shrink_engine_disk(2, DISK_MIB).unwrap();
    cluster.lab.start_engine(2).unwrap();
    cluster.restart_agent(2);

    let dir = cluster.lab.config.dir.display();
    let push_new_image = |mib: u64| {
        let script = format!("cd {dir}; truncate -s {mib}M data; tar c data | docker import - app");
        cluster.run(1, &script);

        let push = ["peer", "image", "push", "app"].map(str::to_owned);
        cluster.lab.exec(1, &push).unwrap()
    };

    // The first image is unused now. A load needs twice the size of its image.
    for mib in [60, 1] {
        let output = push_new_image(mib);
        assert!(output.status.success(), "{output:?}");
    }
    let refused = output_text(&push_new_image(80));
    assert!(refused.contains("no space left"), "{refused}");

    cluster.wait_until(2, "the unused image is removed", || {
        cluster
            .docker(2, &["images", "-q", "peer.internal/app"])
            .lines()
            .count()
            == 1
    });
    cluster.run(1, "peer image push app");
    cluster.tear_down();
}

#[test]
fn cleanup_frees_the_space_of_old_builds_with_both_builders() {
    for uses_buildkit in [0, 1] {
        let cluster = Cluster::own(1);
        cluster.lab.stop_engine(1).unwrap();
        let root = cluster.lab.shrink_engine_disk(1, DISK_MIB).unwrap();
        cluster.lab.start_engine(1).unwrap();

        // The agent sees the new file system only after a restart.
        cluster.restart_agent(1);
        cluster.wait_ready(1, 1);
        cluster.docker(1, &["pull", "-q", &busybox_image()]);

        // The engine's own client has BuildKit without a plugin. The step after `RUN` makes the
        // large layer belong to a parent image too.
        let free_mib = format!("df -BM --output=avail {} | tr -dc 0-9", root.display());
        let script = format!(
            r"set -e
            export PATH=/usr/bin:$PATH DOCKER_BUILDKIT={uses_buildkit}
            for build in 1 2 3; do
                printf 'FROM %s\nRUN head -c 25000000 /dev/urandom > /%s\nENV A=1' {base} $build |
                    docker build -q --network none -t app -
                peer image push app
            done
            head -c $(($({free_mib}) - 30))M /dev/zero > {root}/filler",
            base = busybox_image(),
            root = root.display(),
        );
        cluster.run(1, &script);

        cluster.wait_until(1, "the space of one build is free", || {
            cluster.run(1, &free_mib).parse::<u64>().unwrap() >= 50
        });
        cluster.docker(1, &["image", "inspect", "app"]);
        cluster.tear_down();
    }
}
