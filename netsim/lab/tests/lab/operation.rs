//! Daily operation on real engines: an out-of-memory kill, a search of logs, usage, and a volume
//! that moves away and back.

use crate::support::{Cluster, output_text};
use netsim_lab::busybox_image;

const CREATE: &str = "peer service create --label com.docker.stack.namespace=shop \
                      --stop-grace-period 1s --update-monitor 1s --name";

#[track_caller]
fn wait_for_text(cluster: &Cluster, script: &str, expected: &str) {
    cluster.wait_until(1, &format!("`{script}` prints {expected}"), || {
        output_text(&cluster.try_run(1, script)).contains(expected)
    });
}

#[test]
fn out_of_memory_kill_is_a_condition_and_outlasts_updates() {
    let cluster = Cluster::shared(2);
    let image = busybox_image();

    // `tail` holds its endless line in memory.
    let program =
        "sh -c 'echo loading; test -n \"$FIXED\" && exec sleep 9999; exec tail /dev/zero'";
    let options = "-d --limit-memory 16M --constraint node.hostname==node2";
    cluster.run(1, &format!("{CREATE} shop_hog {options} {image} {program}"));
    wait_for_text(&cluster, "peer status", "lack of memory");

    for round in 1..=6 {
        let update =
            format!("peer service update --limit-memory 32M --env-add FIXED={round} shop_hog");
        cluster.run(1, &update);
    }
    let crashes = cluster.run(1, "peer service crashes shop_hog");
    for expected in ["node2", "out of memory", "| loading"] {
        assert!(crashes.contains(expected), "{crashes}");
    }

    let stats = cluster.run(1, "peer stack stats shop");
    assert!(stats.contains("B / 32MiB"), "{stats}");
    assert!(
        !cluster
            .run(1, "peer status 2>&1")
            .contains("lack of memory")
    );
    cluster.tear_down();
}

#[test]
fn kill_of_one_process_is_a_crash_and_a_condition() {
    let cluster = Cluster::shared(2);
    let program = "sh -c 'sleep 1; tail /dev/zero; exec sleep 9999'";
    cluster.run(
        1,
        &format!(
            "{CREATE} shop_pool --limit-memory 16M {} {program}",
            busybox_image()
        ),
    );

    wait_for_text(&cluster, "peer status", "lack of memory");
    let crashes = cluster.run(1, "peer service crashes shop_pool");
    assert!(
        crashes.contains("one of its processes was killed"),
        "{crashes}"
    );
    cluster.tear_down();
}

#[test]
fn search_finds_the_last_matches_among_old_lines() {
    let cluster = Cluster::shared(2);
    let program = "sh -c 'seq 20000; printf \"x%40000s\\n\" end; exec sleep 9999'";
    cluster.run(
        1,
        &format!(
            "{CREATE} shop_count --mode global {} {program}",
            busybox_image()
        ),
    );

    let search = "peer stack logs --raw --grep '^7+$' --tail 2 shop | sort -n | xargs";
    wait_for_text(&cluster, search, "777 777 7777 7777\n");

    // The engine splits this line into three parts.
    let long = "peer service logs --raw --grep '^x +end$' shop_count | wc -c";
    wait_for_text(&cluster, long, "80004\n");
    assert_eq!(
        cluster.run(1, "peer service logs --raw --tail 1 shop_count | wc -c"),
        "80004\n"
    );

    let follow = "timeout 5 peer stack logs --raw --follow --grep '^7+$' --tail 1 shop | xargs";
    assert_eq!(cluster.run(1, follow), "7777 7777\n");
    cluster.tear_down();
}

#[test]
fn volume_moves_back_unless_its_old_copy_was_changed() {
    let cluster = Cluster::own(2);
    let image = busybox_image();
    let program = "sh -c 'echo started >>/data/rows; exec sleep 9999'";
    cluster.run(1, "peer node update --availability pause node2");
    cluster.run(
        1,
        &format!("{CREATE} shop_db --mount src=data,dst=/data {image} {program}"),
    );

    for (from, to) in [("node1", "node2"), ("node2", "node1")] {
        cluster.run(1, &format!("peer node update --availability active {to}"));
        cluster.run(
            1,
            &format!("peer node update --availability drain --move-volumes --wait {from}"),
        );
    }
    wait_for_text(
        &cluster,
        "peer service exec shop_db wc -l /data/rows",
        "3 /data/rows",
    );

    // The old copy changes while a move to it is stopping the task.
    cluster.run(1, "peer node update --availability active node2");
    cluster.run(1, "peer service update --stop-grace-period 8s shop_db");
    let moving = std::thread::scope(|scope| {
        let moving = scope.spawn(|| cluster.try_run(1, "peer volume move data node2"));
        wait_for_text(&cluster, "peer volume inspect data", "moved");
        cluster.docker(
            2,
            &[
                "run",
                "--rm",
                "-v",
                "data:/data",
                &image,
                "touch",
                "/data/by-hand",
            ],
        );
        output_text(&moving.join().unwrap())
    });
    assert!(moving.contains("has changed during the move"), "{moving}");

    let refusal = output_text(&cluster.try_run(1, "peer volume move data node2"));
    assert!(refusal.contains("node2 already has data"), "{refusal}");
    cluster.tear_down();
}
