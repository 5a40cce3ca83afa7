"""Builds, lists and runs the Rust tests with cargo-nextest."""

import json
import xml.etree.ElementTree as xml
from dataclasses import dataclass

from shell import ROOT, output, run

# `.config/nextest.toml` enables this report.
JUNIT_REPORT = ROOT / "target/nextest/default/junit.xml"

# The elements that mark a test as failed. A flaky test is one that passed only on a retry, which
# the variable NEXTEST_RETRIES enables.
FAILURE_ELEMENTS = ["failure", "error", "flakyFailure", "flakyError"]


@dataclass(frozen=True)
class Build:
    """A set of test binaries, and the options of Cargo that select them."""

    title: str
    options: tuple


# The debug builds select the whole workspace. Cargo then resolves the same features for each, and
# compiles nothing twice. Building a test target also builds the programs of its package.
UNIT = Build("unit tests", ("--workspace", "--lib", "--bins"))
PROGRAMS = Build(
    "programs and their tests",
    ("--workspace", "--test=integration", "--test=lab", "--test=vm"),
)
SIMULATOR = Build(
    "optimized simulator",
    (
        "--cargo-profile=sim",
        "--package=netsim",
        "--features=inject-bugs",
        "--test=sim",
        "--test=injected_bugs",
        "--test=regressions",
    ),
)
BUILDS = [UNIT, PROGRAMS, SIMULATOR]


@dataclass(frozen=True)
class RustTest:
    build: Build
    # nextest's id of the test binary, such as `peer-core` or `peer::integration`.
    binary: str
    name: str
    is_ignored: bool


@dataclass(frozen=True)
class Outcome:
    passed: bool
    seconds: float


def build_and_list(build: Build):
    """Returns the tests of a build, or None if it does not compile."""
    command = ["cargo", "nextest", "list", "--locked", *build.options, "--message-format=json"]
    listing = output(*command, quiet=False)
    if listing is None:
        return None

    tests = []
    for binary, suite in json.loads(listing)["rust-suites"].items():
        for name, case in suite["testcases"].items():
            tests.append(RustTest(build, binary, name, case["ignored"]))

    return tests


def run_tests(tests, prefix=()) -> dict:
    """Runs tests of one build. Returns the `Outcome` of each test that ran.

    `prefix` holds words to put before the command.
    """
    command = [*prefix, "cargo", "nextest", "run", *tests[0].build.options]
    command += ["--profile=default", "--run-ignored=all", "--cargo-quiet"]
    for test in tests:
        command.append(f"--filterset=binary_id(={test.binary}) & test(={test.name})")

    # One line for each of a thousand quick tests would hide everything else.
    if len(tests) > 500:
        command.append("--status-level=slow")

    JUNIT_REPORT.unlink(missing_ok=True)
    has_succeeded = run(*command)
    if not JUNIT_REPORT.exists():
        return {}

    outcomes = parse_junit(JUNIT_REPORT.read_text())

    # A report that does not explain the failure is incomplete, or belongs to another run.
    if not has_succeeded and all(outcome.passed for outcome in outcomes.values()):
        print("error: nextest failed, but its report contains no failed test")
        return {}

    return {
        test: outcomes[test.binary, test.name]
        for test in tests
        if (test.binary, test.name) in outcomes
    }


def parse_junit(text: str) -> dict:
    """Returns the `Outcome` of each test that ran, by its binary and name."""
    outcomes = {}

    for case in xml.fromstring(text).iter("testcase"):
        if case.find("skipped") is not None:
            continue

        passed = all(case.find(element) is None for element in FAILURE_ELEMENTS)
        key = (case.get("classname"), case.get("name"))
        outcomes[key] = Outcome(passed, float(case.get("time", 0)))

    return outcomes
