//! Tests of restores, and of retention.

use super::Site;
use crate::support::fresh_seed;
use crate::trees;
use crate::volumes::volume_dir;
use std::path::PathBuf;

const ATTRIBUTES: &str = "stat -c '%N %F %u %g %a %h %Y' *; cat file";

#[test]
fn lost_volumes_return_on_another_node_and_old_machine_keeps_its_data() {
    let site = Site::up(3);
    let cluster = &site.cluster;
    cluster.wait_voters(1, 3);
    site.create_service(2, &["data", "wal"]);

    site.in_volume(
        2,
        "data",
        "echo a >file; ln file hard; ln -s ../../none soft; chown -h 3000000:71 *",
    );
    site.in_volume(2, "wal", "echo saved >log");
    let attributes = site.in_volume(2, "data", ATTRIBUTES);
    let status = site.run("peer status 2>&1");
    assert!(
        status.contains("data, wal has no scheduled backup"),
        "{status}"
    );

    let id = site.run("peer volume backup data");
    assert!(
        site.run("peer volume inspect -f '{{.LastBackup.ID}}' data")
            .starts_with(&id)
    );
    site.wait_for_task(2);
    site.in_volume(2, "wal", "echo later >log");
    site.expect_error("volume restore data", "add --replace");

    // restic and tar are enough to read it.
    let plain = cluster.lab.config.dir.join("plain").display().to_string();
    let extract =
        format!("mkdir {plain}; cd {plain}; restic dump {id} /data.tar | tar -x --numeric-owner");
    assert_eq!(site.run(&format!("{extract}; {ATTRIBUTES}")), attributes);

    site.run("peer node update --availability pause node1");
    cluster.lab.power_off(2).unwrap();
    cluster.wait_ready(1, 2);

    assert_eq!(site.run("peer volume restore data"), "data\nwal");
    site.wait_for_task(3);
    assert_eq!(site.in_volume(3, "data", ATTRIBUTES), attributes);
    assert_eq!(site.in_volume(3, "wal", "cat log"), "saved");

    cluster.lab.power_on(2).unwrap();
    cluster.wait_ready(1, 3);
    site.wait_until("the old task has ended", || {
        let tasks = cluster.tasks(1, "db");
        tasks.iter().filter(|task| task.state == "Running").count() == 1
    });

    let starts = "docker events --since 1 --until 0s --filter event=start";
    assert_eq!(cluster.run(2, starts), "");
    assert_eq!(site.in_volume(2, "wal", "cat log"), "later");
    site.tear_down();
}

#[test]
fn retention_keeps_manual_backups_and_those_of_lost_volume() {
    let site = Site::up(1);
    site.create_service(1, &["data"]);
    site.set_labels(&["repo=offsite", "keep=daily=1", "consistency=live"]);
    let listed = || site.run("peer volume snapshots -q data");

    site.in_volume(1, "data", "seq 9999 >rows");
    let first = site.run("peer volume backup data");
    let manual = site.run("peer volume backup data");
    assert_ne!(first, manual);
    assert_eq!(listed(), manual);

    site.set_labels(&["schedule=* * * * * *"]);
    for _ in 0..3 {
        let last = || site.run("peer volume inspect -f '{{.LastBackup.ID}}' data");
        let previous = last();
        site.wait_until("a scheduled backup succeeds", || last() != previous);
    }
    site.run(
        "peer service update -d --label-rm peer.backup.schedule db; peer volume repo check offsite",
    );
    let kept = listed();
    assert!(
        kept.starts_with(&manual) && kept.lines().count() == 2,
        "{kept}"
    );

    assert_eq!(
        site.run("peer volume snapshots --format '{{.Trigger}}' data"),
        "manual\nscheduled"
    );

    // A missing volume is no empty backup.
    site.run(
        "peer service scale db=0; docker ps -aq | xargs -r docker rm -f; docker volume rm data",
    );
    site.expect_error("volume backup data", "the data is missing");

    site.run("peer volume release data; peer service scale db=1");
    let empty = site.run("peer volume backup data");
    assert_eq!(listed(), format!("{kept}\n{empty}"));
    assert_eq!(
        site.run("peer volume snapshots --format '{{.Series}}' data | uniq | wc -l"),
        "2"
    );
    site.expect_error("volume restore --replace data", "may be of an empty volume");

    site.run(
        "peer service scale db=0; docker ps -aq | xargs -r docker rm -f
         docker volume rm data; docker volume create data; peer volume move --no-copy data node1",
    );
    let accepted = site.run("peer volume backup data");
    assert_eq!(listed(), format!("{kept}\n{empty}\n{accepted}"));
    site.tear_down();
}

#[test]
fn damaged_backup_of_second_volume_replaces_neither_volume() {
    let site = Site::up(1);
    site.create_service(1, &["data", "wal"]);
    site.in_volume(1, "wal", "head -c 40M /dev/urandom >log");
    site.run("peer volume backup data");
    site.in_volume(1, "data", "echo current >file");

    // The start of the archive stays readable, so the restore begins.
    let packs = site.cluster.lab.config.dir.join("repository/data");
    site.run(&format!(
        "for pack in $(find {} -size +15M); do
           dd if=/dev/zero of=$pack bs=1M seek=15 count=1 conv=notrunc
         done",
        packs.display()
    ));

    let late_failure = site.run("peer volume restore -o - wal 2>&1 >/dev/null || echo status $?");
    assert!(
        late_failure.contains("incomplete: restic") && late_failure.ends_with("status 1"),
        "{late_failure}"
    );
    site.expect_error("volume restore --replace data wal", "data: copied");

    assert_eq!(site.in_volume(1, "data", "cat file"), "current");
    assert_eq!(site.run("docker volume ls -q"), "data\nwal");
    site.wait_for_task(1);

    site.expect_error("volume repo check --read-data offsite", "contains errors");
    site.expect_error("volume repo check offsite", "contains errors");
    site.tear_down();
}

#[test]
fn random_tree_is_restored_exactly() {
    let site = Site::up(1);
    site.create_service(1, &["data"]);
    let directory = |volume| PathBuf::from(volume_dir(&site.cluster, 1, volume));
    trees::generate(&directory("data"), fresh_seed(), 150);
    let expected = trees::describe(&directory("data"));

    site.run("peer volume backup --consistency live data; peer volume restore --to trial data");
    trees::assert_same(&directory("trial"), &expected, "a live backup");

    site.run("peer volume backup data; peer volume restore --replace data");
    trees::assert_same(&directory("data"), &expected, "a backup with a stop");
    site.tear_down();
}
