"""Tests of the runner's own decisions: which tests run, and how their results are counted."""

import contextlib
import io
import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import checks
import docker_sdk
import history
import main
import needs
import nextest
import suites
from nextest import PROGRAMS, UNIT, RustTest
from report import Report, Status
from selection import Selection, patterns_for_changes
from shell import ROOT


class ResumeTest(unittest.TestCase):
    def test_resumed_run_keeps_the_passes_and_failures_of_its_commit(self):
        tests = [
            main.Test("sim/good", checks.Check("sim/good", lambda: True)),
            main.Test("sim/bad", checks.Check("sim/bad", lambda: False)),
            main.Test("sim/later"),
        ]

        with contextlib.ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            stack.enter_context(mock.patch("journal.target_dir", return_value=directory))
            stack.enter_context(contextlib.redirect_stdout(io.StringIO()))

            first = Report()
            main.run_required(main.resume(tests[:2], "one", first), first)

            second = Report()
            self.assertEqual(main.resume(tests, "one", second), tests[2:])
            self.assertEqual(len(second.with_status(Status.FAILED)), 1)
            self.assertEqual(main.resume(tests, "other", Report()), tests)


class SelectionTest(unittest.TestCase):
    def test_gate_leaves_out_slow_tests_until_a_change_adds_them(self):
        unchanged = Selection(requested=[], has_gate=True, added=[])
        self.assertTrue(unchanged.requires("sim/sweep-40-seeds"))
        self.assertFalse(unchanged.includes("sim/sweep-200-seeds"))

        added = patterns_for_changes(["src/lease/src/lib.rs"])
        changed = Selection(requested=[], has_gate=True, added=added)
        self.assertTrue(changed.includes("sim/sweep-200-seeds"))
        self.assertFalse(changed.requires("sim/sweep-200-seeds"))

    def test_rule_matches_whole_path_segments(self):
        self.assertEqual(patterns_for_changes(["src/core-extra/lib.rs", "README.md"]), [])

    def test_changed_lab_test_adds_its_module(self):
        files = ["netsim/lab/tests/lab/ssh.rs", "netsim/lab/tests/lab/network/names.rs"]
        self.assertEqual(patterns_for_changes(files), ["lab/network::*", "lab/ssh::*"])

    def test_changed_input_of_lab_test_adds_that_test(self):
        for file, pattern in [
            ("tests/conformance/engine.rs", "lab/engine_conformance::*"),
            ("tests/differences.toml", "lab/differential::*"),
            ("tests/book/blocks.rs", "lab/book::*"),
        ]:
            self.assertIn(pattern, patterns_for_changes([file]))

    def test_unit_tier_builds_no_other_tier(self):
        selection = main.parse_selection(["unit"])
        self.assertEqual([tier for tier in main.TIERS if selection.touches(tier)], ["unit"])


class TierTest(unittest.TestCase):
    def test_new_ignored_test_is_in_no_tier(self):
        self.assertTrue(suites.is_in_no_tier(RustTest(UNIT, "peer-core", "slow", is_ignored=True)))
        self.assertFalse(suites.is_in_no_tier(RustTest(UNIT, "peer-core", "new", is_ignored=False)))

    def test_new_test_binary_is_in_no_tier(self):
        self.assertTrue(suites.is_in_no_tier(RustTest(PROGRAMS, "peer::new", "a", is_ignored=False)))

    def test_renamed_gate_test_is_reported(self):
        problems = checks.find_unused_patterns(["lab/renamed::test"])
        self.assertTrue(any(problem.startswith("lab/exec::* ") for problem in problems))


class ResultTest(unittest.TestCase):
    def setUp(self):
        self.report = Report()
        self.test = main.Test("lint/example", check=checks.Check("lint/example", lambda: True))

        silence = contextlib.redirect_stdout(io.StringIO())
        silence.__enter__()
        self.addCleanup(silence.__exit__, None, None, None)

    def set_up_with_unmet_need(self, environment):
        need = needs.Need("luck", [self.test.id], set_up=lambda: needs.require(False, "no luck"))
        with mock.patch.object(needs, "NEEDS", [need]):
            with mock.patch.dict(os.environ, environment):
                self.assertEqual(main.set_up([self.test], self.report), [])

    def test_unmet_need_skips_test(self):
        self.set_up_with_unmet_need({"CI": ""})
        self.assertEqual(self.report.totals(), "0 passed, 0 failed, 1 skipped")

    def test_unmet_need_fails_test_in_ci(self):
        self.set_up_with_unmet_need({"CI": "true"})
        self.assertEqual(self.report.totals(), "0 passed, 1 failed, 0 skipped")

    def test_added_test_after_deadline_is_skipped(self):
        self.report.started_at -= main.ADDED_TESTS_DEADLINE_SECS
        self.assertEqual(main.run_added([self.test], self.report), [self.test.id])
        self.assertEqual(self.report.totals(), "0 passed, 0 failed, 1 skipped")

    def test_postponed_test_runs_before_other_added_tests(self):
        overdue = main.Test("lab/overdue", check=checks.Check("lab/overdue", lambda: True))

        with mock.patch.object(history, "postponed_tests", return_value=[overdue.id]):
            main.run_added([self.test, overdue], self.report)
        self.assertEqual(self.report.results[0].test_id, overdue.id)

    def test_test_without_outcome_fails(self):
        rust_test = RustTest(UNIT, "peer-core", "lost", is_ignored=False)
        test = main.Test("unit/lost", rust_test=rust_test, suite=suites.suite_of(rust_test))

        with mock.patch.object(nextest, "run_tests", return_value={}):
            [result] = main.run_rust_tests([test])
        self.assertIs(result.status, Status.FAILED)

    def test_failed_nextest_run_without_failed_test_has_no_outcomes(self):
        test = RustTest(UNIT, "a", "passes", is_ignored=False)

        with mock.patch.object(nextest, "JUNIT_REPORT") as report:
            report.read_text.return_value = '<testcase classname="a" name="passes"/>'
            with mock.patch.object(nextest, "run", return_value=True):
                self.assertTrue(nextest.run_tests([test])[test].passed)
            with mock.patch.object(nextest, "run", return_value=False):
                self.assertEqual(nextest.run_tests([test]), {})

    def test_test_that_passes_on_retry_fails(self):
        outcomes = nextest.parse_junit('<testcase classname="a" name="b"><flakyFailure/></testcase>')
        self.assertFalse(outcomes["a", "b"].passed)

    def test_check_fails_if_its_filter_matches_no_test(self):
        check = checks.ignored_tests("peer-lease", "soak", profile="sim")

        with mock.patch.object(checks, "run", return_value=True):
            with mock.patch.object(checks, "output", return_value="0 tests, 0 benchmarks\n"):
                self.assertFalse(check())
            with mock.patch.object(checks, "output", return_value="tests::soak: test\n"):
                self.assertTrue(check())

    def test_junit_report_counts_only_clean_cases_as_passed(self):
        outcomes = nextest.parse_junit(
            """<testsuites><testsuite>
                <testcase classname="a" name="passes" time="1.5"/>
                <testcase classname="a" name="fails" time="1"><failure/></testcase>
                <testcase classname="a" name="crashes" time="1"><error/></testcase>
                <testcase classname="a" name="skips"><skipped/></testcase>
            </testsuite></testsuites>"""
        )
        passed = {name: outcome.passed for (_, name), outcome in outcomes.items()}
        self.assertEqual(passed, {"passes": True, "fails": False, "crashes": False})


class RepositoryTest(unittest.TestCase):
    """A base for tests that run in a new repository, whose only commit has passed."""

    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)
        self.target = self.root / "target"
        self.target.mkdir()

        # Variables such as GIT_DIR would lead git to the project's own repository.
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.root)}
        self.enter(mock.patch.dict(os.environ, environment, clear=True))
        self.enter(mock.patch.object(history, "target_dir", return_value=self.target))

        self.addCleanup(os.chdir, os.getcwd())
        self.git("init", self.root / "clone")
        os.chdir(self.root / "clone")
        self.commit_file("first")
        history.record_pass(history.clean_commit())

    def enter(self, context):
        context.__enter__()
        self.addCleanup(context.__exit__, None, None, None)

    def git(self, *arguments):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *identity, *arguments], check=True, capture_output=True)

    def commit_file(self, name: str):
        Path(name).write_text(name)
        self.git("add", name)
        self.git("commit", "--message", name)


class HistoryTest(RepositoryTest):
    def changed_files(self) -> list:
        return history.files_changed_since(history.last_passed_commit())

    def test_shallow_clone_without_passed_commit_finds_changes(self):
        self.commit_file("second")
        self.git("clone", "--depth=1", Path.cwd().as_uri(), self.root / "shallow")
        os.chdir(self.root / "shallow")
        self.assertEqual(self.changed_files(), ["second"])

    def test_renamed_file_changes_both_paths(self):
        self.git("mv", "first", "moved")
        self.assertEqual(self.changed_files(), ["first", "moved"])

        self.git("commit", "--message=move")
        self.assertEqual(self.changed_files(), ["first", "moved"])

    def test_unusual_paths_are_not_quoted(self):
        self.commit_file('a"committed')
        Path('b"new').touch()
        self.assertEqual(self.changed_files(), ['a"committed', 'b"new'])

    def test_commit_is_not_recorded_if_files_change_during_run(self):
        self.commit_file("second")
        commit = history.clean_commit()
        Path("second").write_text("edited")

        with contextlib.redirect_stdout(io.StringIO()):
            history.record_pass(commit)
        self.assertNotEqual(history.last_passed_commit().id, commit)

    def test_postponed_test_is_added_until_a_run_passes_without_postponing_it(self):
        with contextlib.redirect_stdout(io.StringIO()):
            history.record_pass(history.clean_commit(), postponed=["lab/ssh::late"])
            self.assertTrue(main.parse_selection(["gate"]).includes("lab/ssh::late"))

            history.record_pass(history.clean_commit())
            self.assertFalse(main.parse_selection(["gate"]).includes("lab/ssh::late"))

    def test_record_with_only_an_id_uses_files_of_that_commit(self):
        (self.target / f"{history.TREE_FILE_PREFIX}{history.clean_commit()}").unlink()
        self.commit_file("second")
        self.assertEqual(self.changed_files(), ["second"])


class CiScriptTest(RepositoryTest):
    """Tests of `.ci/run`, with a stub for each program that does real work."""

    def setUp(self):
        super().setUp()
        Path(".ci").mkdir()
        shutil.copy(ROOT / ".ci/run", ".ci/run")

        os.environ["PEER_CI_CACHE"] = str(self.root)
        os.environ["PATH"] = f"{self.root / 'bin'}{os.pathsep}{os.environ['PATH']}"
        self.write_stub("bin/rsync", "true")

    def write_stub(self, path: str, command: str):
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"#!/bin/sh\n{command}\n")
        file.chmod(0o755)

    def test_oversized_cache_keeps_passed_commit(self):
        self.write_stub("bin/du", "echo 1000")
        self.write_stub("checkout/scripts/test", "true")
        record = set(os.listdir(self.target))
        (self.target / "debug").mkdir()

        subprocess.run([".ci/run"], check=True, capture_output=True)
        self.assertEqual(set(os.listdir(self.target)), record)

    def test_runner_replaces_script_and_holds_lock(self):
        self.write_stub("checkout/scripts/test", "flock --nonblock ../lock true || echo $$")

        with subprocess.Popen([".ci/run"], stdout=subprocess.PIPE, text=True) as script:
            self.assertEqual(script.stdout.read(), f"{script.pid}\n")


class DockerSdkTest(unittest.TestCase):
    def problems(self, results, expected_failures):
        with mock.patch.object(docker_sdk, "EXPECTED_TEST_COUNT", 2):
            return list(docker_sdk.find_problems(results, expected_failures))

    def test_failure_is_accepted_only_if_listed(self):
        results = {"a": True, "b": False}
        self.assertEqual(self.problems(results, ["b"]), [])
        self.assertEqual(self.problems(results, []), ["b failed"])

    def test_expected_failure_that_passes_is_reported(self):
        [problem] = self.problems({"a": True, "b": True}, ["b"])
        self.assertIn("b passed", problem)

    def test_expected_failure_that_did_not_run_is_reported(self):
        [problem] = self.problems({"a": True, "b": True}, ["c"])
        self.assertIn("did not run", problem)

    def test_missing_test_is_reported(self):
        self.assertEqual(self.problems({"a": True}, []), ["only 1 of 2 tests ran"])


if __name__ == "__main__":
    unittest.main()
