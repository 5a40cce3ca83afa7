//! Tests `peer port-forward` with PostgreSQL and `psql` on real engines.

use crate::examples::build_images;
use crate::support::{Cluster, KillOnDrop, output_text};
use netsim_lab::example_images;
use std::process::Output;

/// Runs SQL through the forward on node 1.
fn psql(cluster: &Cluster, sql: &str) -> Output {
    let script = format!(
        "docker run --rm --network host --entrypoint psql -e PGPASSWORD=secret {} \
         -h 127.0.0.1 -p 15432 -U postgres -qAtc '{sql}'",
        example_images::name("postgres")
    );
    cluster.try_run(1, &script)
}

fn wait_for_database(cluster: &Cluster) {
    cluster.wait_until(1, "psql connects through the forward", || {
        psql(cluster, "SELECT 1").status.success()
    });
}

#[test]
fn psql_reconnects_through_forward_after_update() {
    build_images(&["postgres"]);
    let cluster = Cluster::shared(2);
    example_images::import(&cluster.lab, &[1, 2], &["postgres"]).unwrap();
    cluster.wait_ready(1, 2);

    let create = format!(
        "printf secret | peer secret create password - && \
         peer network create -d overlay back && \
         peer service create -q --name db --no-resolve-image --constraint node.hostname==node2 \
         --network back --secret password -e POSTGRES_PASSWORD_FILE=/run/secrets/password \
         --mount type=volume,src=data,dst=/var/lib/postgresql/data --update-monitor 500ms {}",
        example_images::name("postgres")
    );
    cluster.run(1, &create);

    let command = ["peer", "port-forward", "db", "15432:5432"].map(str::to_owned);
    let forward = KillOnDrop(cluster.lab.command(1, &command).spawn().unwrap());
    wait_for_database(&cluster);

    // The connection arrives on the container's loopback interface.
    let created = psql(
        &cluster,
        "SET synchronous_commit = on; CREATE TABLE seen AS SELECT inet_server_addr() AS address",
    );
    assert!(created.status.success(), "{}", output_text(&created));

    let old_container = cluster.wait_container(2, "db");
    cluster.run(1, "peer service update -q --env-add V=2 db");
    assert_ne!(cluster.wait_container(2, "db"), old_container);

    wait_for_database(&cluster);
    let selected = psql(&cluster, "SELECT host(address) FROM seen");
    assert_eq!(output_text(&selected).trim(), "127.0.0.1");

    drop(forward);
    cluster.tear_down();
}
