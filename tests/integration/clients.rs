//! Runs the tests in `tests/clients`, which use clients that were written for Swarm.
//!
//! `PEER_TEST_VENV` names a Python environment with the packages in that directory's
//! `requirements.txt`. `scripts/test` creates it.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, command};
use crate::support::{require_env_var, require_program};
use std::path::Path;

const CLIENTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients");

/// Runs a Python module against a new agent and asserts that it succeeds.
async fn run_module(args: &str) {
    let venv = require_env_var("PEER_TEST_VENV");
    require_program("docker");
    let dir = tempfile::tempdir().unwrap();
    let agent = AgentProcess::start(dir.path(), 1, "").await;
    agent.wait_for_ready_nodes(1).await;

    let mut python = command(Path::new(&venv).join("bin/python"), dir.path());
    python.arg("-m").words(args).current_dir(CLIENTS_DIR);
    python
        .env("DOCKER_HOST", format!("unix://{}", agent.socket.display()))
        .env("LC_ALL", "C.UTF-8");
    python
        .env("ANSIBLE_HOME", dir.path())
        .env("ANSIBLE_REMOTE_TMP", dir.path())
        .env("ANSIBLE_PIPELINING", "1");

    // Ansible can need more than the usual timeout on a busy machine. nextest ends a test that
    // hangs.
    let output = python.output().await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");

    // Before Python 3.12, unittest succeeds if it finds no test.
    assert!(!text.contains("Ran 0 tests"), "{text}");
}

#[tokio::test]
async fn python_sdk_manages_every_kind_of_object() {
    run_module("unittest test_sdk").await;
}

#[tokio::test]
async fn ansible_reports_only_real_changes() {
    run_module("ansible playbook playbook.yml").await;
}

#[tokio::test]
async fn portainer_requests_edit_a_service() {
    run_module("unittest test_portainer").await;
}

#[tokio::test]
async fn swarm_cronjob_requests_run_a_job_repeatedly() {
    run_module("unittest test_cronjob").await;
}

#[tokio::test]
async fn shepherd_commands_report_only_real_updates() {
    run_module("unittest test_shepherd").await;
}
