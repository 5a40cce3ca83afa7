//! The backup of volumes that have a standby.

use super::Site;
use netsim_lab::standby::{Client, Pair, Program, SERVICE};

#[test]
fn backup_reads_a_snapshot_without_a_stop_and_can_be_restored() {
    let site = Site::up(2);
    let lab = &site.cluster.lab;
    let label = ["--label=peer.standby=manual"];
    Program::Files.create_service(lab, &label).unwrap();

    let client = Client::start(lab, Program::Files);
    let primary = client.wait_for_commit(|_| true).unwrap();
    let containers = site.cluster.containers(primary, SERVICE);
    let saved_row = client.history().sessions[0].last().row;

    site.run("peer volume backup data");
    let exported = site.run("peer volume export --live data | tar -xO --wildcards '*rows'");
    assert!(exported.lines().count() as u64 >= saved_row);
    assert_eq!(site.cluster.containers(primary, SERVICE), containers);

    // The restore returns both volumes to the same instant.
    site.run("peer service exec db touch /data/later /more/later");
    site.run("peer volume restore --replace data more");
    client.wait_for_commit(|_| true).unwrap();
    assert!(client.history().sessions.last().unwrap().first().row > saved_row);

    // The standby follows the restored data.
    let pair = Pair::wait(lab, 1).unwrap();
    site.run("peer volume failover data");
    client.wait_for_commit(|node| node == pair.standby).unwrap();
    site.wait_for_task(pair.standby);
    site.run("peer service exec db test ! -e /data/later -a ! -e /more/later");
    Program::Files.check_integrity(lab, 1).unwrap();

    drop(client);
    site.tear_down();
}
