//! A power cut of both copies of a standby volume, with agents that run under their systemd unit.
//!
//! This needs only two machines and no stack, so it does not use the snapshot of the other tests.

use crate::cluster;
use crate::load::clock_slowdown;
use crate::machines::{Machines, run_on_host, stdout};
use netsim_lab::standby::Volume;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Instant;

/// The only voter, so that it can fail over alone.
const STANDBY: usize = 1;
const PRIMARY: usize = 2;
const NODES: [usize; 2] = [STANDBY, PRIMARY];

/// Appends numbered rows, and prints each one after it has been flushed.
const WRITE_ROWS: &str = "for n in $(seq 99999); do \
                              echo $n >>/data/rows; sync /data/rows; echo $n; sleep 0.2; \
                          done";
/// The unit's restrictions must not keep the agent from creating such files.
const CREATE_FILES: &str = "mkdir -m 2770 /data/shared; touch /data/tool; chmod 4755 /data/tool";

/// Returns the command that runs a script in the node's only container.
fn in_task(script: &str) -> String {
    format!("docker exec $(docker ps --quiet) sh -ec '{script}'")
}

fn start_cluster() -> Machines {
    let mut machines = Machines::new();
    machines.dir.push("standby");
    run_on_host(&format!("rm -rf '{}'", machines.dir.display()));

    let release = cluster::package(&machines, &cluster::peer_binary(), "release");
    for node in NODES {
        machines.power_on(node, &[]);
    }
    for node in NODES {
        machines.wait_for_success(node, "systemctl is-system-running --wait");
    }

    machines.copy(&release, STANDBY, "release");
    machines.run(STANDBY, "cd release; sh install.sh");
    machines.run(STANDBY, "peer node add --init root@node1 root@node2");
    cluster::import_example_image(&machines, "whoami", &NODES);
    machines
}

/// Waits until the standby has all writes from before this call.
fn wait_for_standby(machines: &Machines) {
    let started_at = Instant::now();

    machines.wait_until("the standby has caught up", || {
        let max_lag = started_at.elapsed() / clock_slowdown();
        let output = machines.try_run(STANDBY, "peer volume inspect data");

        let volume = Volume::parse(&stdout(&output)).ok();
        let lag = volume.and_then(|volume| volume.standby?.lag());
        lag.is_some_and(|lag| lag < max_lag)
    });
}

/// Returns the number of rows, and checks that they have no gap.
fn count_rows(rows: &str) -> usize {
    for (expected, row) in (1..).zip(rows.lines()) {
        assert_eq!(row.parse(), Ok(expected), "{rows:?}");
    }
    rows.lines().count()
}

#[test]
fn power_cut_of_primary_and_standby_keeps_what_each_has_acknowledged() {
    let machines = start_cluster();
    machines.run(
        STANDBY,
        "peer node update --availability pause node1
         peer service create --name db --stop-signal KILL --mount src=data,dst=/data whoami:1
         peer node update --availability active node1",
    );
    machines.run(PRIMARY, &in_task(CREATE_FILES));
    machines.run(
        STANDBY,
        "peer service update --label-add peer.standby=manual db",
    );

    // The power cut must not undo the set-up. No row exists yet.
    for node in NODES {
        machines.run(node, "sync");
    }

    let mut command = machines.command(PRIMARY, &in_task(WRITE_ROWS));
    let mut client = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut commits = BufReader::new(client.stdout.take().unwrap()).lines();
    let copied = commits.by_ref().take(10).count();
    assert_eq!(copied, 10);

    wait_for_standby(&machines);
    machines.cut_power(&NODES);
    let acknowledged = copied + commits.count();
    client.wait().unwrap();

    // The standby has flushed the snapshot that it has reported.
    machines.power_on(STANDBY, &[]);
    machines.wait_for_success(STANDBY, "peer volume failover --force data");
    let modes = in_task("stat -c %a /data/shared /data/tool");
    machines.wait_for_output(STANDBY, &modes, "2770\n4755");

    let promoted = count_rows(&machines.run(STANDBY, &in_task("cat /data/rows")));
    machines.log(&format!(
        "the standby has {promoted} of {acknowledged} rows"
    ));
    assert!(promoted >= copied);

    // A flush in the task has passed through the loop device to the primary's disk.
    machines.power_on(PRIMARY, &[]);
    machines.wait_for_success(
        PRIMARY,
        "peer status --format json | grep standby-copy-kept",
    );
    assert_eq!(cluster::containers(&machines, PRIMARY), "");

    let read_kept_copy = "docker run --rm --network none --entrypoint cat \
         -v $(docker volume ls --quiet --filter name=peer-standby):/data:ro whoami:1 /data/rows";
    assert!(count_rows(&machines.run(PRIMARY, read_kept_copy)) >= acknowledged);

    // The old primary also receives the new standby.
    wait_for_standby(&machines);
}
