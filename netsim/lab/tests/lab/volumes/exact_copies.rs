//! Random trees, which must stay the same on each path that copies a volume.

use super::pre_copy::wait_until_quiet;
use super::{assert_refused, volume_dir, wait_for_text};
use crate::support::{Cluster, fresh_seed};
use crate::trees::{assert_same, describe, generate};
use netsim_lab::busybox_image;
use std::path::{Path, PathBuf};

const ENTRIES: usize = 150;

fn directory(cluster: &Cluster, node: usize, volume: &str) -> PathBuf {
    volume_dir(cluster, node, volume).into()
}

/// Starts the idle service `db` with these `mounts` and the empty volume `data` on node 1.
fn create_service(cluster: &Cluster, mounts: &str) {
    cluster.run(
        1,
        &format!(
            "set -e; head -c 1024 /dev/zero | peer volume import --node node1 data -
             peer service create -d --name db --stop-signal KILL --update-monitor 500ms \
               --mount src=data,dst=/data {mounts} {} sleep 9999",
            busybox_image()
        ),
    );
    cluster.wait_container(1, "db");
}

#[test]
fn volume_stays_exact_through_moves_archives_and_conversions() {
    let cluster = Cluster::own(2);
    create_service(&cluster, "");
    generate(&directory(&cluster, 1, "data"), fresh_seed(), ENTRIES);
    let expected = describe(&directory(&cluster, 1, "data"));
    let check =
        |node, volume, step| assert_same(&directory(&cluster, node, volume), &expected, step);
    let run = |script: &str| cluster.run(1, &format!("set -eo pipefail; {script}"));

    wait_until_quiet(&cluster, 1, "data");
    let output = run("peer volume move data node2 2>&1");
    assert!(output.contains("in advance"), "{output}");
    check(2, "data", "a move with a pre-copy");

    run("peer volume move data node1");
    check(1, "data", "a move back");

    // The outdated copy would block the conversion back on that node.
    cluster.run(
        2,
        "docker ps -aq --filter volume=data | xargs -r docker rm && docker volume rm data",
    );

    run("peer volume export data | peer volume import --node node2 stopped -");
    check(2, "stopped", "an export and an import");

    let pack = "tar --format pax --sparse --xattrs --xattrs-include='*' -c";
    let source = volume_dir(&cluster, 1, "data");
    run(&format!(
        "{pack} -C {source} . | peer volume import --node node2 packed -"
    ));
    check(2, "packed", "an import from GNU tar");

    let with_text_acls = format!("tar --acls -c -C {source} . | peer volume import other -");
    assert_refused(&cluster, &with_text_acls, "without `--acls`");

    run("peer service update --label-add peer.standby=manual db");
    wait_for_text(
        &cluster,
        "volume inspect -f {{.Standby.State}} data",
        "current",
    );
    run("peer volume export --live data | peer volume import --node node2 snapshot -");
    check(2, "snapshot", "a conversion, and the export of a snapshot");

    run("peer volume failover data; peer service update --label-rm peer.standby db");
    cluster.wait_until(1, "the volume is plain again", || {
        run("peer volume inspect -f '{{json .Standby}}' data").trim() == "null"
    });
    run("peer volume export data | peer volume import --node node1 plain -");
    check(1, "plain", "a failover, and a conversion back");
    cluster.tear_down();
}

#[test]
fn host_paths_stay_exact_through_moves_without_pre_copy() {
    let cluster = Cluster::own(2);
    let host = |node, name| cluster.lab.host_directory(node).join(name);
    let seed = fresh_seed();

    std::fs::create_dir(host(1, "files")).unwrap();
    generate(&host(1, "files"), seed, ENTRIES);
    create_file_with_attribute(&host(1, "file.db"));
    create_service(
        &cluster,
        "--mount type=bind,src=/srv/files,dst=/files --mount type=bind,src=/srv/file.db,dst=/file.db",
    );
    generate(&directory(&cluster, 1, "data"), seed + 1, ENTRIES);

    let paths = |node| {
        [
            directory(&cluster, node, "data"),
            host(node, "files"),
            host(node, "file.db"),
        ]
    };
    let expected = paths(1).map(|path| describe(&path));

    // The move back replaces the old data with a staged copy.
    for node in [2, 1] {
        cluster.run(1, &format!("peer volume move --replace data node{node}"));
        for (path, expected) in paths(node).iter().zip(&expected) {
            assert_same(path, expected, &path.display().to_string());
        }
    }
    cluster.tear_down();
}

/// Creates an empty sparse file that is larger than any disk of the lab.
fn create_file_with_attribute(path: &Path) {
    let file = std::fs::File::create(path).unwrap();
    file.set_len(1 << 40).unwrap();
    rustix::fs::fsetxattr(file, "user.type", b"db", rustix::fs::XattrFlags::empty()).unwrap();
}
