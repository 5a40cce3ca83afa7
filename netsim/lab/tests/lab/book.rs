//! Runs the commands of the book on fresh machines, from the files of a release.
//!
//! `tests/book/blocks.rs` describes how a page marks the blocks to run.

#[path = "../../../../tests/book/blocks.rs"]
mod blocks;

use crate::examples::build_images;
use crate::machines::{Fixture, REPOSITORY};
use crate::support::get;
use netsim_lab::example_images;
use std::time::Instant;

/// Each stand-in, and the public image that it replaces.
const IMAGES: [(&str, &str); 6] = [
    ("nginx", "nginx:1.28-alpine"),
    ("python", "python:3.13-slim"),
    ("postgres", "postgres:17-alpine"),
    ("redis", "redis:7-alpine"),
    ("traefik", "traefik:v3.7"),
    ("whoami", "traefik/whoami:v1.11"),
];

/// Runs the marked blocks of a page in `/root/release`, each in a new shell. Panics if a command
/// fails. Returns the output.
pub fn run_page(machines: &Fixture, page: &str) -> String {
    let text = std::fs::read_to_string(format!("{REPOSITORY}/docs/{page}")).unwrap();
    let blocks = blocks::parse(&text);
    assert!(
        blocks.iter().any(|block| !block.machines.is_empty()),
        "{page} marks no block to run"
    );

    let mut output = String::new();
    for block in blocks {
        let script = format!("cd release\n{}", block.commands.join("\n")).replace('\'', r"'\''");
        for node in block.machines {
            let started_at = Instant::now();
            output += &machines.run(
                node,
                &format!("timeout 240 bash -x -e -o pipefail -c '{script}'"),
            );
            eprintln!(
                "{page}:{} on node{node}: {:.1?}",
                block.line,
                started_at.elapsed()
            );
        }
    }
    output
}

/// Returns the number of visits that the example has stored in PostgreSQL, including this one.
fn visit(machines: &Fixture, node: usize) -> u64 {
    let mut visits = None;
    machines.wait_until(&format!("the example responds on machine {node}"), || {
        visits = get(node, 8_080)
            .ok()
            .and_then(|body| body.split_once("visit ")?.1.split(',').next()?.parse().ok());
        visits.is_some()
    });
    visits.unwrap()
}

#[test]
fn book_leads_from_fresh_machines_to_https_upgrade_and_restore() {
    let programs = IMAGES.map(|(program, _)| program);
    // Machine 4 is the workstation of the quick start, and later receives the backup.
    build_images(&programs);
    let machines = Fixture::up(4);
    let release = machines.release();

    std::thread::scope(|scope| {
        for node in 1..=4 {
            let machines = &machines;
            let release = &release;
            scope.spawn(move || {
                machines.copy_to(node, release, "/root/release");
                // Traefik's image is large, and only one node runs it.
                for (program, public) in IMAGES
                    .into_iter()
                    .filter(|(program, _)| *program != "traefik" || node == 1)
                {
                    example_images::import(machines.lab(), &[node], &[program]).unwrap();
                    machines.run(
                        node,
                        &format!("docker tag {} {public}", example_images::name(program)),
                    );
                }
            });
        }
    });

    let quick_start = blocks::parse(
        &std::fs::read_to_string(format!("{REPOSITORY}/docs/quickstart.md")).unwrap(),
    );
    let marked = quick_start
        .iter()
        .filter(|block| !block.machines.is_empty());
    assert_eq!(marked.map(|block| block.commands.len()).sum::<usize>(), 5);
    let output = run_page(&machines, "quickstart.md");
    assert!(output.contains("Hello from version 1 on node"), "{output}");
    let are_all_ready = |node| {
        machines
            .try_run(node, "peer node ls --format '{{.Status}}'")
            .stdout
            == b"Ready\nReady\nReady\n"
    };
    assert!(are_all_ready(1));

    // This page removes its route again, which leaves ports 80 and 443 to Traefik.
    let output = run_page(&machines, "guides/https.md");
    assert!(output.contains("Hostname: "), "{output}");

    let output = run_page(&machines, "guides/traefik.md");
    for expected in ["Hostname: ", "https://app.example.com/"] {
        assert!(output.contains(expected), "no `{expected}` in:\n{output}");
    }

    // An extra byte turns one node's binary into another build, so that the upgrade replaces it.
    machines.run(
        3,
        "cd /usr/local/bin && cp peer ~/released && cp peer old && echo >> old && mv old peer",
    );
    machines.run(3, "systemctl restart peer");

    machines.wait_until("all nodes are ready again", || {
        are_all_ready(3) && are_all_ready(1)
    });
    run_page(&machines, "guides/upgrade.md");
    machines.run(
        3,
        "cmp released /proc/$(systemctl show --property MainPID --value peer)/exe",
    );

    run_page(&machines, "guides/checklist.md");

    let before = [1, 2, 3].map(|node| visit(&machines, node))[2];
    run_page(&machines, "guides/backup.md");
    assert!(
        visit(&machines, 4) > before,
        "the restored database has lost rows"
    );
    machines.tear_down();
}
