//! Runs the commands of the book on fresh machines, from the files of a release.

#[path = "../../../../tests/book/blocks.rs"]
mod blocks;
mod internet;
mod terminal;

use crate::examples::{build_images, image_variables};
use crate::https::HOST;
use crate::machines::Fixture;
use crate::setup_teardown::lab_ok;
use crate::support::{TIMEOUT, get, output_text};
use internet::{Internet, SITE_NODE};
use netsim_lab::example_images;
use std::process::Command;

pub use terminal::Terminals;

/// The manual's workstation. At the end, it becomes the first node of the restored cluster.
const WORKSTATION: usize = 5;

const BACKUPS: &str = "guides/backups.md";
const TROUBLESHOOTING: &str = "guides/troubleshooting.md";

/// Machines 1 to 3 form the tutorial's cluster, and machine 4 replaces machine 3.
#[test]
fn manual_leads_from_fresh_machines_to_site_that_survives_lost_nodes() {
    build_images(&["django", "postgres"]);
    let machines = Fixture::up(WORKSTATION);
    let mut terminals = Terminals::open(&machines);
    prepare_workstation(&machines, &terminals);
    let internet = Internet::start(&machines, &mut terminals, WORKSTATION);

    let output = terminals.run_page("tutorial.md");
    assert_contains(&output, &["Hello, visitor 1", "Welcome, visitor 3"]);
    internet.alerts.recv_timeout(TIMEOUT).unwrap();

    for page in ["deploy", "updates", "networking", "monitoring", "security"] {
        terminals.run_page(&format!("guides/{page}.md"));
    }
    let output = terminals.run_page("guides/jobs.md");
    assert_contains(&output, &["[X] 0001_initial", "Deleted 0 visits"]);

    let saved_visits = visit_site(&terminals, SITE_NODE);
    terminals.run_section(BACKUPS, "Add a repository");
    terminals.run_section(BACKUPS, "Schedule the backups of a volume");
    terminals.run_section(BACKUPS, "Test a backup");

    lose_database_node(&machines, &terminals);
    terminals.run_section(TROUBLESHOOTING, "The database's node is lost");
    assert!(visit_site(&terminals, SITE_NODE) > saved_visits);

    terminals.run_page("guides/cluster.md");
    terminals.run_page("guides/volumes.md");
    assert!(is_database_on(&terminals, 4));

    upgrade(&machines, &terminals);

    // The worker has exited at each outage of the database. That is a crash loop until it has run
    // for a while.
    let recovery = "until peer doctor >/dev/null 2>&1; do sleep 5; done";
    terminals.run(WORKSTATION, recovery);
    terminals.run_page("guides/checklist.md");

    recover_quorum(&machines, &mut terminals);

    power_off(&machines, 1);
    machines.run(WORKSTATION, "cp restic /usr/local/bin/");
    terminals.run(WORKSTATION, "unset PEER_HOST");
    terminals.run_section(BACKUPS, "Restore the whole cluster");
    assert!(visit_site(&terminals, WORKSTATION) > saved_visits);

    drop(internet);
    machines.tear_down();
}

/// Provides what a reader downloads: the release, restic and the public images.
fn prepare_workstation(machines: &Fixture, terminals: &Terminals) {
    machines.copy_release(WORKSTATION);

    let restic = Command::new("sh")
        .args(["-c", "realpath \"$(command -v restic)\""])
        .output()
        .unwrap();
    assert!(restic.status.success(), "restic is not installed");
    machines.copy_to(WORKSTATION, output_text(&restic).trim(), "/root/restic");

    example_images::import(machines.lab(), &[1, 2, 3, 4, WORKSTATION], &["postgres"]).unwrap();
    example_images::import(machines.lab(), &[WORKSTATION], &["django"]).unwrap();
    terminals.run(
        WORKSTATION,
        &format!(
            "docker tag {} python:3.13-slim && export {}",
            example_images::name("django"),
            image_variables(&["postgres"])
        ),
    );
}

/// Returns the number of visits that the tutorial's site has stored, including this one.
fn visit_site(terminals: &Terminals, node: usize) -> u64 {
    let curl = "curl -fsS --retry 10 --retry-all-errors";
    let request = format!("{curl} --connect-to ::node{node}: https://{HOST}/");

    let body = terminals.run(WORKSTATION, &request);
    let count = body.trim().strip_prefix("Welcome, visitor ");
    count.unwrap_or_else(|| panic!("{body}")).parse().unwrap()
}

fn is_database_on(terminals: &Terminals, node: usize) -> bool {
    let script = "peer volume ls | awk '$1 == \"visits_db\" { print $2 }'";
    terminals.run(WORKSTATION, script).trim() == format!("node{node}")
}

/// Cuts the power of machine 3, which has the database in the manual's procedure.
fn lose_database_node(machines: &Fixture, terminals: &Terminals) {
    if !is_database_on(terminals, 3) {
        terminals.run(WORKSTATION, "peer volume move visits_db node3");
        visit_site(terminals, SITE_NODE);
    }

    power_off(machines, 3);
    wait_for_condition(machines, "volume-unavailable");
}

fn upgrade(machines: &Fixture, terminals: &Terminals) {
    // An extra byte turns one node's binary into another build, so that the upgrade replaces it.
    machines.run(
        2,
        "cd /usr/local/bin && cp peer ~/released && cp peer old && echo >> old && mv old peer",
    );
    machines.run(2, "systemctl restart peer");

    machines.wait_until("all nodes are ready again", || {
        [1, 2].into_iter().all(|node| {
            let output = machines.try_run(node, "peer node ls --format '{{.Status}}'");
            output.stdout == b"Ready\nReady\nReady\n"
        })
    });

    terminals.run(WORKSTATION, "cd ~/release");
    terminals.run_page("guides/upgrade.md");
    machines.run(
        2,
        "cmp released /proc/$(systemctl show --property MainPID --value peer)/exe",
    );
}

/// Leaves machine 1 as the only survivor of three, and checks that it accepts changes again.
fn recover_quorum(machines: &Fixture, terminals: &mut Terminals) {
    power_off(machines, 2);
    power_off(machines, 4);
    wait_for_condition(machines, "quorum-lost");

    machines.run(1, "mkdir release");
    terminals.replace("cluster recover", "cluster recover --yes".to_owned());
    terminals.run_section(TROUBLESHOOTING, "The quorum is lost");

    machines.run(1, "peer node rm node2 node4");
}

fn power_off(machines: &Fixture, node: usize) {
    lab_ok(
        &machines.lab().config.dir,
        &["power-off", &node.to_string()],
    );
}

/// Waits until machine 1 reports a condition of this kind.
fn wait_for_condition(machines: &Fixture, kind: &str) {
    machines.wait_until(&format!("peer status reports {kind}"), || {
        output_text(&machines.try_run(1, "peer status --format json")).contains(kind)
    });
}

#[track_caller]
fn assert_contains(output: &str, texts: &[&str]) {
    for text in texts {
        assert!(output.contains(text), "no `{text}` in:\n{output}");
    }
}

/// Machines 1 to 3 run `examples/three-tier`, and machine 4 receives its backup.
#[test]
fn reference_serves_own_certificate_and_traefik_and_restores_from_files() {
    const PROGRAMS: [&str; 5] = ["nginx", "python", "postgres", "redis", "whoami"];
    build_images(&PROGRAMS);
    build_images(&["traefik"]);

    let machines = Fixture::up(4);
    for node in 1..=4 {
        machines.copy_release(node);
    }
    example_images::import(machines.lab(), &[1, 2, 3, 4], &PROGRAMS).unwrap();
    example_images::import(machines.lab(), &[1], &["traefik"]).unwrap();

    let mut terminals = Terminals::open(&machines);
    terminals.replace("traefik:v3.7", example_images::name("traefik"));
    terminals.replace("traefik/whoami:v1.11", example_images::name("whoami"));
    terminals.run(
        4,
        &format!(
            "sh install.sh
             peer node add --init --label data=true root@node1 root@node2 root@node3
             openssl rand -hex 16 | peer -H ssh://root@node1 secret create db_password -
             {} peer -H ssh://root@node1 deploy \
               -c /usr/local/share/doc/peer/examples/three-tier/stack.yml shop",
            image_variables(&PROGRAMS)
        ),
    );

    // This page removes its route again, which leaves ports 80 and 443 to Traefik.
    let output = terminals.run_page("reference/networking.md");
    assert_contains(&output, &["Hostname: "]);

    let output = terminals.run_page("recipes/traefik.md");
    assert_contains(&output, &["Hostname: ", "https://app.example.com/"]);

    let saved_visits = visit_shop(&machines, 1);
    terminals.run_page("reference/recovery.md");
    assert!(visit_shop(&machines, 4) > saved_visits);
    machines.tear_down();
}

/// Returns the number of visits that `examples/three-tier` has stored, including this one.
fn visit_shop(machines: &Fixture, node: usize) -> u64 {
    let mut visits = None;
    machines.wait_until(&format!("the example responds on machine {node}"), || {
        visits = get(node, 8_080)
            .ok()
            .and_then(|body| body.split_once("visit ")?.1.split(',').next()?.parse().ok());
        visits.is_some()
    });
    visits.unwrap()
}
