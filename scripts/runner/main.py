"""Runs the tests and installs what they need.

Usage: scripts/test [--list] [--resume] [WHAT...]

WHAT is one or more of:
  gate          what every change must pass, plus the tests for the files that have changed since
                the last commit that passed (default)
  full          every test of every tier
  a tier        lint         formatting, clippy and the dependency rules
                unit         the tests inside each crate
                integration  real agents on loopback, with the built-in engine
                release      the release files and the installer
                sim          the simulator, the model checker and the injected bugs
                lab          real Docker Engines in network namespaces; needs root
                vm           virtual machines with a stock kernel, systemd and ufw; needs root
                long         fuzzing, fresh seeds, audits and long scenarios
                bench        the benchmarks, to check that they still work
  a pattern     for the ids of tests, such as 'lab/mesh::*'

--list prints the ids of the selected tests instead of running them.
--resume saves the results of this commit after each step, and runs only the tests that have none.

Debian packages are installed only as root. A test that cannot run on this machine is counted as
skipped, or as failed if the environment variable CI is set.
"""

import os
import signal
import sys
import time
from dataclasses import dataclass
from typing import Optional

import history
import needs
import nextest
from checks import CHECKS, Check
from journal import Journal
from labs import LabError
from report import Report, Result, Status, format_duration
from selection import Selection, matches, patterns_for_changes
from shell import target_dir
from suites import SUITES, Suite, suite_of

# The tiers run in this order, cheapest first.
TIERS = ["lint", "unit", "integration", "release", "sim", "lab", "vm", "long", "bench"]

# The time in which the fixed tests of the gate should run on two cores, without set-up and builds.
# If the gate exceeds it, make tests faster or move them to `selection.NOT_IN_GATE`.
GATE_BUDGET_SECS = 25 * 60

# After this time, the gate starts no more of the tests that changed files have added. A change to
# many crates would otherwise exceed the time limit of a CI job.
ADDED_TESTS_DEADLINE_SECS = 65 * 60


@dataclass(frozen=True)
class Test:
    """A selected test: either a `check`, or a `rust_test` with its `suite`."""

    id: str
    check: Optional[Check] = None
    rust_test: Optional[nextest.RustTest] = None
    suite: Optional[Suite] = None

    def step_title(self) -> str:
        """Returns the title of the step that runs this test. Tests with one title run together."""
        if self.check:
            return self.id
        if self.suite.step_per_module:
            return f"{self.suite.title}: {self.rust_test.name.split('::')[0]}"
        return self.suite.title

    def order(self) -> tuple:
        tier = TIERS.index(self.id.split("/")[0])
        if self.check:
            return (tier, len(SUITES) + CHECKS.index(self.check), "")
        return (tier, SUITES.index(self.suite), self.id)


def parse_selection(arguments) -> Selection:
    requested = []
    for argument in arguments:
        if argument == "full":
            requested.append("*")
        elif argument in TIERS:
            requested.append(f"{argument}/*")
        elif "/" in argument:
            requested.append(argument)
        elif argument != "gate":
            print(f'error: unknown tier "{argument}"; see `scripts/test --help`', file=sys.stderr)
            raise SystemExit(2)

    has_gate = "gate" in arguments or not arguments
    if not has_gate:
        return Selection(requested, has_gate, added=[])

    postponed = history.postponed_tests()
    if postponed:
        print(f"The last run had no time for {len(postponed)} tests, which this run adds.")

    return Selection(requested, has_gate, added=find_added_patterns() + postponed)


def find_added_patterns() -> list:
    """Returns the patterns of the tests that the changed files add to the gate."""
    commit = history.last_passed_commit()
    if commit is None:
        print("The last commit that passed is unknown, so no tests are added for changed files.")
        return []

    patterns = patterns_for_changes(history.files_changed_since(commit))
    print(f"The changes since {commit.id[:8]} add these tests: {' '.join(patterns) or 'none'}")
    return patterns


def build_tests(selection: Selection, report: Report) -> Optional[list]:
    """Builds the selected tests, and returns them in order. Returns None if a build fails."""
    checks = [check for check in CHECKS if selection.includes(check.id)]
    tests = [Test(check.id, check=check) for check in checks]

    builds = {suite.build for suite in SUITES if selection.touches(suite.tier)}
    builds.update(build for check in checks for build in check.builds)
    if builds and (unmet := needs.meet([needs.NEXTEST])):
        raise SystemExit(f"error: {unmet[needs.NEXTEST.name]}")

    for build in sorted(builds, key=nextest.BUILDS.index):
        with report.step(f"build: {build.title}"):
            rust_tests = nextest.build_and_list(build)
        if rust_tests is None:
            return None

        for rust_test in rust_tests:
            suite = suite_of(rust_test)
            if suite and selection.includes(suite.id_of(rust_test)):
                tests.append(Test(suite.id_of(rust_test), rust_test=rust_test, suite=suite))

    return sorted(tests, key=Test.order)


def set_up(tests, report: Report) -> list:
    """Installs what the tests need. Returns the tests that can run, and reports the others."""
    needed = [need for need in needs.NEEDS if any(need.applies_to(test.id) for test in tests)]
    with report.step("set-up"):
        unmet = needs.meet(needed)

    status = Status.FAILED if os.environ.get("CI") else Status.SKIPPED
    runnable = []
    for test in tests:
        lacking = [need for need in needed if need.name in unmet and need.applies_to(test.id)]
        if lacking:
            report.add(Result(test.id, status, reason=unmet[lacking[0].name]))
        else:
            runnable.append(test)

    return runnable


def group_into_steps(tests) -> dict:
    steps = {}
    for test in tests:
        steps.setdefault(test.step_title(), []).append(test)
    return steps


def run_check(check: Check) -> Result:
    started_at = time.monotonic()
    status = Status.PASSED if check.run() else Status.FAILED
    return Result(check.id, status, time.monotonic() - started_at)


def run_rust_tests(tests) -> list:
    """Runs tests of one suite. A test without an outcome has failed."""
    try:
        with tests[0].suite.environment() as prefix:
            outcomes = nextest.run_tests([test.rust_test for test in tests], prefix)
    except LabError as error:
        return [Result(test.id, Status.FAILED, reason=str(error)) for test in tests]

    results = []
    for test in tests:
        outcome = outcomes.get(test.rust_test)
        if outcome is None:
            results.append(Result(test.id, Status.FAILED, reason="nextest reported no result"))
        else:
            status = Status.PASSED if outcome.passed else Status.FAILED
            results.append(Result(test.id, status, outcome.seconds))

    return results


def run_step(title: str, tests, report: Report):
    with report.step(title):
        results = [run_check(tests[0].check)] if tests[0].check else run_rust_tests(tests)

    for result in results:
        report.add(result)
    if report.journal:
        report.journal.append(results)


def resume(tests, commit: str, report: Report) -> list:
    """Reports the saved results of `commit`, and returns the tests that have none."""
    report.journal = Journal(commit)
    saved = report.journal.read()

    remaining = []
    for test in tests:
        if test.id in saved:
            report.add(saved[test.id])
        else:
            remaining.append(test)

    print(f"{len(tests) - len(remaining)} results are from {report.journal.file}")
    return remaining


def run_required(tests, report: Report) -> float:
    """Runs the tests. Returns the seconds that they took, except for the lints, which compile."""
    seconds = 0.0

    for title, step_tests in group_into_steps(tests).items():
        run_step(title, step_tests, report)
        if not title.startswith("lint/"):
            seconds += report.steps[-1].seconds

    return seconds


def run_added(tests, report: Report) -> list:
    """Runs the added tests until the deadline. Returns the ids of those that it had no time for."""
    reason = "out of time; the next run of the gate starts with them"
    postponed = []

    # Otherwise, a series of large changes would never reach the tests at the end of the order.
    overdue = set(history.postponed_tests())
    tests = sorted(tests, key=lambda test: test.id not in overdue)

    for title, step_tests in group_into_steps(tests).items():
        if report.elapsed() < ADDED_TESTS_DEADLINE_SECS:
            run_step(f"{title} (added)", step_tests, report)
            continue

        for test in step_tests:
            report.add(Result(test.id, Status.SKIPPED, reason=reason))
            postponed.append(test.id)

    return postponed


def print_summary(report: Report, commit, gate_seconds: float):
    times_file = target_dir() / "test-times.tsv"
    report.write_times(times_file)

    report.log(f"summary for {f'commit {commit[:8]}' if commit else 'uncommitted changes'}")
    report.print_slowest()
    print(f"\nAll times are in {times_file}\n")

    if gate_seconds > GATE_BUDGET_SECS:
        print(
            f"WARNING: the gate's fixed tests took {format_duration(gate_seconds)}, but their "
            f"budget is {format_duration(GATE_BUDGET_SECS)}; see scripts/runner/selection.py"
        )

    report.print_problems()
    print(report.totals())


def main(arguments) -> int:
    if "-h" in arguments or "--help" in arguments:
        print(__doc__, end="")
        return 0

    report = Report()
    commit = history.clean_commit()
    if "--resume" in arguments and not commit:
        print("error: --resume needs a commit; commit your changes first", file=sys.stderr)
        return 2

    selection = parse_selection([word for word in arguments if word not in ("--list", "--resume")])

    tests = build_tests(selection, report)
    if tests is None:
        report.add(Result("build", Status.FAILED))
        print_summary(report, commit, gate_seconds=0)
        return 1

    # A misspelled pattern must not pass unnoticed beside one that matches.
    for pattern in selection.requested:
        if not any(matches(test.id, [pattern]) for test in tests):
            hint = "`scripts/test --list full` prints all ids"
            print(f"error: no test matches {pattern}; {hint}", file=sys.stderr)
            return 2

    if "--list" in arguments:
        print("\n".join(test.id for test in tests))
        return 0

    if "--resume" in arguments:
        tests = resume(tests, commit, report)

    tests = set_up(tests, report)
    seconds = run_required([test for test in tests if selection.requires(test.id)], report)
    postponed = run_added([test for test in tests if not selection.requires(test.id)], report)

    is_only_gate = selection.has_gate and set(selection.requested) <= {"lint/*"}
    print_summary(report, commit, gate_seconds=seconds if is_only_gate else 0)

    # A commit with other skipped tests is not recorded, so that the next run adds them again.
    covers_gate = selection.has_gate or "*" in selection.requested
    results = [result for result in report.results if result.test_id not in postponed]
    all_passed = all(result.status is Status.PASSED for result in results)
    if commit and covers_gate and all_passed:
        history.record_pass(commit, postponed)

    return 1 if report.with_status(Status.FAILED) else 0


if __name__ == "__main__":
    # Turn these signals into an exception, so that a running lab is torn down. Under `nohup`,
    # SIGHUP stays ignored.
    for stop_signal in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(stop_signal) is not signal.SIG_IGN:
            signal.signal(stop_signal, lambda number, _frame: sys.exit(128 + number))

    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
