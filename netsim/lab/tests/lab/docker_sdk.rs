//! The swarm tests of the Docker SDK for Python, unmodified, against one agent.
//!
//! They read the logs of containers and run commands in them, so they need a real engine.
//! `PEER_TEST_SDK_SOURCE` is the SDK's source, and `PEER_TEST_SDK_VENV` has what it imports.

use crate::support::{TIMEOUT, engine_without_agent, output_text, path_from_env, require_peer};
use netsim_lab::{Lab, busybox_image, http, wait_until};
use std::process::Stdio;

const MODULES: [&str; 7] = [
    "api_config_test",
    "api_secret_test",
    "api_service_test",
    "api_swarm_test",
    "models_nodes_test",
    "models_services_test",
    "models_swarm_test",
];

/// The tests use these images, but need only busybox's commands.
const IMAGES: &str = "alpine:3.10 alpine:latest busybox:latest";

/// `test_init_swarm_force_new_cluster` always skips itself.
const SUMMARY: &str = " 117 passed, 1 skipped";

#[test]
fn swarm_tests_of_python_sdk_pass() {
    let python = path_from_env("PEER_TEST_SDK_VENV").join("bin/python");
    let source = path_from_env("PEER_TEST_SDK_SOURCE");

    let lab = engine_without_agent();
    prepare_images(&lab);
    start_standby_agent(&lab);

    // `--runxfail` reports the real result of the tests that the SDK allows to fail.
    let output = lab
        .command(1, &[python.display().to_string()])
        .args(["-m", "pytest", "--runxfail", "-rfEs"])
        .args(MODULES.map(|module| format!("tests/integration/{module}.py")))
        .env("DOCKER_HOST", format!("unix://{}", lab.socket(1).display()))
        .current_dir(source)
        .output()
        .unwrap();

    let report = output_text(&output);
    assert!(output.status.success(), "{report}");
    assert!(report.contains(SUMMARY), "{report}");
}

fn prepare_images(lab: &Lab) {
    // The agent tries to pull an image before it uses the local one. The rule makes that fail at
    // once.
    let busybox = busybox_image();
    let script = format!(
        "docker pull -q {busybox}
         for name in {IMAGES}; do docker tag {busybox} $name; done
         iptables -A OUTPUT -o eth0 -j REJECT"
    );

    let command = ["sh", "-ec", &script].map(str::to_owned);
    let output = lab.exec(1, &command).unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Unlike the lab's own agents, this one has no address option, because the tests choose one.
fn start_standby_agent(lab: &Lab) {
    let status = lab
        .command(1, &["setsid", "--fork"].map(str::to_owned))
        .arg(require_peer())
        .args(["start", "--standby", "--log-level=error"])
        .arg(format!("--data-dir={}", lab.agent_data_dir(1).display()))
        .arg(format!(
            "--engine=unix://{}",
            lab.engine_socket(1).display()
        ))
        .arg(format!("--socket={}", lab.socket(1).display()))
        .stdin(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success());

    wait_until("the agent responds", TIMEOUT, || {
        http::request(&lab.socket(1), "GET", "/_ping", None).is_ok()
    })
    .unwrap();
}
