//! Tests of moves that copy most files while the task runs.

use super::{volume_dir, wait_for_text};
use crate::support::{Cluster, KillOnDrop};
use netsim_lab::busybox_image;

/// Creates 64 MiB that stay the same, some files that will change, and each type of file.
const FILL: &str = r#"long=$(printf %0200d 0); mkdir -p old/$long
    head -c 64M /dev/urandom >old/$long/large
    for f in patched mapped deleted capable setuid linked; do head -c 100k /dev/urandom >$f; done
    echo >small; ln small small2; ln linked old/link; ln -s $long//x/. soft; mkfifo pipe
    ln -s ../../outside old/up
    mknod device c 1 3; echo >"$(printf 'line\nbreak\377')"
    chown -hR 3000000:71 .; chmod 2750 . old; chmod 4755 setuid; chmod 404 linked
    setcap cap_net_raw+ep capable cap_chown+p small"#;

/// Changes files when the task stops, which is after the pre-copy.
const TASK: &str = r#"cd /d; stop() {
        cp -p patched /e/before; hostname 1<>patched; touch -r /e/before patched
        rm deleted; mv old new; touch stopping; until [ -e stored ]; do sleep 0.1; done; exit
    }; trap stop TERM; sleep 9999 & wait"#;

/// Stores twice to one page of a mapping. The page is still dirty when the move begins.
const MAPPER: &str = r#"import mmap, os, time
memory = mmap.mmap(os.open("mapped", os.O_RDWR), 0)
memory[:5] = b"first"
while not os.path.exists("stopping"):
    time.sleep(0.05)
memory[:6] = b"second"
open("stored", "w")"#;

fn spawn(cluster: &Cluster, node: usize, script: &str) -> KillOnDrop {
    let command = ["bash", "-c", script].map(str::to_owned);
    KillOnDrop(cluster.lab.command(node, &command).spawn().unwrap())
}

/// Waits until the large files of a volume on `node` are old enough for a pre-copy.
pub(super) fn wait_until_quiet(cluster: &Cluster, node: usize, volume: &str) {
    let dir = volume_dir(cluster, node, volume);
    let recent = format!("find {dir} -size +50k -newerct '11 seconds ago'");
    cluster.wait_until(1, "the files are old enough", || {
        cluster.run(node, &recent).is_empty()
    });
}

/// Describes the content and all attributes of the files in a volume.
fn describe(cluster: &Cluster, node: usize, volume: &str) -> String {
    let dir = volume_dir(cluster, node, volume);
    let list = "find . -exec stat -c '%N %F %u %g %a %h %t %T %Y' {} + -type f -exec cksum {} +";
    cluster.run(
        node,
        &format!("cd {dir}; ({list}; getcap -r .) | cat -v | sort"),
    )
}

/// Moves both volumes, and checks that the copies are exact and that little was left for the stop.
fn check_move(cluster: &Cluster, source: usize, destination: usize) {
    wait_until_quiet(cluster, source, "data");
    let output = cluster.run(
        1,
        &format!("peer volume move --replace data node{destination} 2>&1"),
    );

    let passes = Vec::from_iter(
        output
            .lines()
            .filter(|line| line.starts_with("data: copied")),
    );
    assert!(
        passes[0].contains("copied 64.") && passes[0].contains("in advance"),
        "{output}"
    );
    assert!(passes[1].contains("KiB"), "{output}");

    cluster.wait_container(destination, "db");
    for volume in ["data", "more"] {
        assert_eq!(
            describe(cluster, destination, volume),
            describe(cluster, source, volume)
        );
    }
}

/// Runs the script `interruption` during a slow pre-copy, with the command's process id in `$pid`.
/// Checks that the move fails, and that the task was never stopped.
fn check_interrupted_move(cluster: &Cluster, interruption: &str) {
    let containers = cluster.containers(1, "db");
    wait_until_quiet(cluster, 1, "data");
    cluster.run(
        2,
        "nft 'add table ip slow; add chain ip slow in { type filter hook input priority 0; }; \
         add rule ip slow in udp length gt 1000 limit rate over 200 kbytes/second counter drop'",
    );

    let pid_file = cluster
        .lab
        .config
        .dir
        .join("move.pid")
        .display()
        .to_string();
    let mut moving = spawn(
        cluster,
        1,
        &format!("echo $$ >{pid_file}; exec peer volume move data node2"),
    );
    wait_for_text(cluster, "volume ls", "Bound (being moved)");
    cluster.wait_until(1, "the copy has begun", || {
        !cluster
            .run(2, "nft list table ip slow")
            .contains("packets 0 ")
    });
    cluster.run(1, &format!("pid=$(cat {pid_file}); {interruption}"));
    cluster.run(2, "nft delete table ip slow");

    cluster.wait_until(1, "the hold and the copies are gone", || {
        !cluster.run(1, "peer volume ls").contains("being moved")
            && cluster.run(2, "docker volume ls -q").is_empty()
    });
    assert!(!moving.0.wait().unwrap().success());
    assert_eq!(cluster.containers(1, "db"), containers);
}

#[test]
fn move_stops_task_only_for_changed_files() {
    let cluster = Cluster::own(2);
    cluster.run(1, "head -c 1024 /dev/zero | peer volume import data -");
    let dir = volume_dir(&cluster, 1, "data");
    cluster.run(1, &format!("set -e; cd {dir}; {FILL}"));

    let mounts = "--mount src=data,dst=/d --mount src=more,dst=/e";
    let image = busybox_image();
    cluster.run(
        1,
        &format!("peer service create -d --name db {mounts} {image} sh -c '{TASK}'"),
    );
    cluster.wait_container(1, "db");

    check_interrupted_move(&cluster, "kill $pid");
    check_interrupted_move(&cluster, "peer node update --availability drain node2");
    cluster.run(1, "peer node update --availability active node2");

    let mapper = spawn(
        &cluster,
        1,
        &format!("cd {dir}; exec python3 -c '{MAPPER}'"),
    );
    let page_starts_with = |text: &str| {
        cluster
            .run(1, &format!("head -c 6 {dir}/mapped | cat -v"))
            .starts_with(text)
    };
    cluster.wait_until(1, "the page is dirty", || page_starts_with("first"));
    check_move(&cluster, 1, 2);
    assert!(page_starts_with("second"));
    drop(mapper);

    // The data for a worker passes through the coordinator, and is staged.
    cluster.run(1, "peer node demote node2");
    check_move(&cluster, 2, 1);
    check_move(&cluster, 1, 2);

    cluster.tear_down();
}

#[test]
fn mounts_inside_volume_are_copied_exactly() {
    let cluster = Cluster::own(2);
    cluster.run(1, "head -c 1024 /dev/zero | peer volume import data -");
    let dir = volume_dir(&cluster, 1, "data");

    // Each tmpfs counts its inodes from the same start. `sh` is the shell that gets the mounts.
    let mount = |sh: &str, name: &str| {
        let script = format!(
            "mkdir -p {dir}/{name}; mount -t tmpfs t {dir}/{name}; cd {dir}/{name}; \
             echo {name} >file; ln file link"
        );
        cluster.run(1, &format!("{sh} -ec '{script}'"));
    };
    let shell_of = |command: &str| {
        let node_dir = cluster.lab.config.dir.join("1");
        format!(
            "nsenter -m -t $(pgrep -of '^{command} {}/') sh",
            node_dir.display()
        )
    };

    let engine = shell_of("dockerd --data-root");
    mount(&engine, "a");
    mount(&engine, "wal");
    let output = cluster.run(1, "peer volume move data node2 2>&1");
    assert!(
        output.contains("only the engine sees the mount"),
        "{output}"
    );

    let copy = volume_dir(&cluster, 2, "data");
    cluster.run(
        2,
        &format!("grep -x wal {copy}/wal/link && grep -x a {copy}/a/link"),
    );
    cluster.tear_down();
}
