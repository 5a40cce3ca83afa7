//! Volumes that outgrow their image, and full disks on either side.

use super::{Database, start_cluster};
use crate::support::Cluster;
use netsim_lab::standby::{Program, SERVICE, Volume};

/// The size of each engine's disk. A new image takes about 1 GiB of it.
const DISK_MIB: u64 = 4_096;
/// More than a new image can hold.
const LARGE_MIB: u64 = 1_280;
const CHUNK_MIB: u64 = 64;

fn cluster_with_small_disks() -> Cluster {
    let cluster = start_cluster(2);
    for node in [1, 2] {
        cluster.lab.stop_engine(node).unwrap();
        cluster.lab.shrink_engine_disk(node, DISK_MIB).unwrap();
        cluster.lab.start_engine(node).unwrap();

        // An agent does not see a disk that was mounted after its start.
        cluster.restart_agent(node);
    }
    cluster
}

impl Database {
    /// Leaves `free_mib` of the disk of a node's engine.
    fn fill_disk(&self, node: usize, free_mib: u64) {
        let dir = self.cluster.lab.engine_data_dir(node);
        let script = format!(
            "cd {} && fallocate -l $(($(df -m --output=avail . | tail -n 1) - {free_mib}))M ballast",
            dir.display()
        );
        self.cluster.run(node, &script);
    }

    fn free_disk(&self, node: usize) {
        let dir = self.cluster.lab.engine_data_dir(node);
        std::fs::remove_file(dir.join("ballast")).unwrap();
    }

    /// Writes a file of [`CHUNK_MIB`] in the task. Returns false if that fails.
    fn write_chunk(&self, node: usize, number: u64) -> bool {
        let container = self.cluster.wait_container(node, SERVICE);
        let script =
            format!("dd if=/dev/zero of=/data/chunk{number} bs=1M count={CHUNK_MIB} conv=fsync");

        let output = self.cluster.try_exec(node, &container, &script);
        output.status.success()
    }

    /// Writes [`LARGE_MIB`]. A write may be faster than the growth of the image, and is repeated.
    fn write_large_data(&self, node: usize) {
        for number in 0..LARGE_MIB / CHUNK_MIB {
            self.wait_until("the image has space", || {
                let has_succeeded = self.write_chunk(node, number);
                if !has_succeeded {
                    println!("Chunk {number} did not fit");
                }
                has_succeeded
            });
        }
    }
}

#[test]
fn images_grow_and_full_standby_does_not_stop_the_primary() {
    let label = ["--label=peer.standby=manual"];
    let db = Database::create(cluster_with_small_disks(), Program::Files, &label);
    let pair = db.wait_for_standby();

    db.fill_disk(pair.standby, 100);
    db.write_large_data(pair.primary);
    db.wait_for_condition(1, "standby-full");
    db.wait_for_commit_on(pair.primary);
    assert_eq!(db.starts(pair.primary), 1);

    db.free_disk(pair.standby);
    db.wait_for_standby();
    db.cluster.run(1, "peer volume failover data");

    let size = db.exec(pair.standby, "cat /data/chunk* | wc -c");
    assert_eq!(size, (LARGE_MIB << 20).to_string());
    db.check_nothing_lost();
    db.tear_down();
}

#[test]
fn full_primary_is_reported_and_stays_writable() {
    let label = ["--label=peer.standby=manual"];
    let db = Database::create(cluster_with_small_disks(), Program::Files, &label);
    let pair = db.wait_for_standby();

    // The image cannot grow, so the task fills it.
    db.fill_disk(pair.primary, 2);
    let mut chunks = 0..DISK_MIB / CHUNK_MIB;
    assert!(chunks.any(|number| !db.write_chunk(pair.primary, number)));
    db.wait_for_condition(pair.primary, "standby-full");

    // The file system has not turned read-only, and no snapshot keeps the deleted data permanently.
    db.free_disk(pair.primary);
    db.exec(pair.primary, "rm /data/chunk*");
    db.wait_until("the task can write", || db.write_chunk(pair.primary, 0));

    db.wait_for_standby();
    db.wait_until("the condition has ended", || {
        !db.has_condition(pair.primary, "standby-full")
    });
    db.check_nothing_lost();
    db.tear_down();
}

#[test]
fn conversion_without_space_leaves_the_old_task_running() {
    let db = Database::create(cluster_with_small_disks(), Program::Files, &[]);
    let node = db.wait_for_writer();
    let update = "peer service update --force --label-add peer.standby=manual db";

    db.fill_disk(node, 600);
    db.cluster.run(1, &format!("! {update}"));
    db.wait_for_condition(1, "standby-conversion-failed");

    let volume = Volume::inspect(&db.cluster.lab, 1).unwrap();
    assert!(volume.standby.is_none());
    assert_eq!(db.starts(node), 1);
    assert_eq!(db.image_count(node), 0);

    db.free_disk(node);
    db.cluster.run(1, update);
    db.wait_for_standby();
    db.check_nothing_lost();
    db.tear_down();
}
