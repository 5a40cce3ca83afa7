"""Runs the swarm tests of the Docker SDK for Python, unmodified, against one agent.

The tests read the logs of containers and run commands in them, so they need a real engine.
"""

import os
import tempfile
from pathlib import Path

import labs
from nextest import parse_junit
from shell import ROOT, run

FILES = ROOT / "tests/docker-sdk"
MODULES = [
    "api_config_test",
    "api_secret_test",
    "api_service_test",
    "api_swarm_test",
    "models_nodes_test",
    "models_services_test",
    "models_swarm_test",
]

# The tests use these images, but need only busybox's commands.
IMAGES = ["alpine:3.10", "alpine:latest", "busybox:latest"]

# The modules have 118 tests. `test_init_swarm_force_new_cluster` always skips itself.
EXPECTED_TEST_COUNT = 117

TIMEOUT_SECS = 30 * 60


def check_suite() -> bool:
    """Runs the tests, and returns whether exactly the expected ones failed."""
    try:
        with labs.standby_agent(IMAGES) as prefix:
            results = run_pytest(prefix)
    except labs.LabError as error:
        print(f"error: {error}")
        return False

    expected_failures = read_expected_failures()
    for test, reason in expected_failures.items():
        print(f"expected to fail: {test}: {reason}")

    problems = list(find_problems(results, expected_failures))
    for problem in problems:
        print(f"error: {problem}")

    return not problems


def run_pytest(prefix) -> dict:
    """Returns whether each test passed, by MODULE::TEST. Skipped tests are left out."""
    python = Path(os.environ["PEER_TEST_SDK_VENV"]) / "bin/python"
    files = [f"tests/integration/{module}.py" for module in MODULES]

    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory) / "junit.xml"

        # `--runxfail` reports the real result of the tests that the SDK allows to fail.
        # `-rfEs` lists the failed and the skipped tests.
        pytest = [python, "-m", "pytest", "--runxfail", "-rfEs", f"--junitxml={report}", *files]

        # An expected failure also makes pytest fail, so only the report counts.
        source = os.environ["PEER_TEST_SDK_SOURCE"]
        run(*prefix, "timeout", str(TIMEOUT_SECS), *pytest, cwd=source)
        outcomes = parse_junit(report.read_text()) if report.exists() else {}

    results = {}
    for (class_path, name), outcome in outcomes.items():
        module = class_path.removeprefix("tests.integration.").split(".")[0]
        results[f"{module}::{name}"] = outcome.passed

    return results


def read_expected_failures() -> dict:
    """Returns the reason for each expected failure, by MODULE::TEST."""
    reasons = {}

    for line in (FILES / "expected-failures.txt").read_text().splitlines():
        if line and not line.startswith("#"):
            test, reason = line.split(maxsplit=1)
            reasons[test] = reason

    return reasons


def find_problems(results: dict, expected_failures):
    if len(results) < EXPECTED_TEST_COUNT:
        yield f"only {len(results)} of {EXPECTED_TEST_COUNT} tests ran"

    for test, passed in results.items():
        if not passed and test not in expected_failures:
            yield f"{test} failed"

    for test in expected_failures:
        if test not in results:
            yield f"{test} is expected to fail, but did not run"
        elif results[test]:
            yield f"{test} passed; remove it from tests/docker-sdk/expected-failures.txt"
