"""The tables that decide which tests run for a change.

Every test has an id of the form TIER/NAME, and `scripts/test --list` prints the ids. The tables hold
shell patterns for these ids. The check `lint/tiers` fails if a pattern matches no test.
"""

from dataclasses import dataclass
from fnmatch import fnmatchcase

# The tests that every change must pass.
GATE = [
    "lint/tiers",
    "unit/*",
    "integration/*",
    "sim/*",
    "lab/lifecycle::service_lifecycle_works_with_kernel_mesh",
    "lab/docker_cli::stack_deploys_*",
    "lab/exec::*",
    "lab/network::tasks_reach_and_resolve_*",
    "lab/network::no_request_between_services_*",
    "lab/mesh::no_request_fails_while_*",
    "lab/faults::update_continues_when_leader_is_killed",
    "lab/faults::acknowledged_write_*",
    "lab/consistency::*",
]

# Exceptions from the patterns above. These tests run only if a rule below adds them.
NOT_IN_GATE = [
    "unit/peer-membership::statistical_tests::*",
    "unit/peer-orchestrator::tests::properties::*",
    "integration/api_load::*",
    "integration/clients::*",
    "integration/dashboard::browser::*",
    "integration/dashboard::cost::*",
    "integration/demo_command::tour_*",
    "integration/security::floods::*",
    "integration/security::request_limits::*",
    "sim/linearity::*",
    "sim/model::*",
    "sim/runs::runs_keep_invariants_under_random_faults",
    "sim/simulator::removed_nodes_and_names_*",
    "sim/sweep-200-seeds",
]


@dataclass(frozen=True)
class Rule:
    """Adds `tests` to the gate if a file in one of `paths` has changed."""

    paths: list
    tests: list

    def applies_to(self, file: str) -> bool:
        return any(file == path or file.startswith(f"{path}/") for path in self.paths)


RULES = [
    Rule(
        paths=["src/mesh", "src/routing", "src/linux", "src/netd", "src/network", "src/tunnel"],
        tests=[
            "lab/mesh::*",
            "lab/held_ports::*",
            "lab/private_ports::*",
            "lab/network::*",
            "lab/attachments::*",
            "lab/canary_kernel::*",
            "lab/security::*",
        ],
    ),
    Rule(
        paths=["src/restic", "src/api/src/volumes", "src/core/src/repositories"],
        tests=["lab/backups::*"],
    ),
    Rule(
        paths=["src/alerts", "src/agent/src/notifier.rs"],
        tests=["long/alerts::lost_quorum_*"],
    ),
    Rule(
        paths=["src/mesh/src/firewall", "src/mesh/src/kernel"],
        tests=["lab/firewall::*"],
    ),
    Rule(
        paths=["src/acme", "src/mesh/src/edge"],
        tests=["lab/https::*"],
    ),
    Rule(
        paths=["src/engine", "src/executor", "src/api/src/volumes", "src/api/src/images"],
        tests=[
            "lab/engine_conformance::*",
            "lab/volumes::*",
            "lab/images::*",
            "lab/disk_space::*",
            "lab/docker_socket::*",
        ],
    ),
    Rule(
        paths=[
            "src/core",
            "src/lease",
            "src/log",
            "src/store",
            "src/membership",
            "src/orchestrator",
            "src/scheduler",
        ],
        tests=["unit/*", "sim/*", "lab/faults::*", "lab/canary::*"],
    ),
    Rule(
        paths=["src/model", "netsim/src", "netsim/tests"],
        tests=["sim/*"],
    ),
    Rule(
        paths=["src/network", "src/routing", "src/executor"],
        tests=["sim/linearity::*"],
    ),
    Rule(
        paths=["src/api", "src/api-types", "src/compose"],
        tests=["lab/differential::*", "lab/docker_cli::*", "integration/clients::*"],
    ),
    Rule(
        paths=["src/agent", "src/api", "src/mesh", "src/transport"],
        tests=["integration/api_load::*", "integration/security::*"],
    ),
    Rule(
        paths=["src/cli", "src/demo"],
        tests=["integration/demo_command::*"],
    ),
    Rule(
        paths=["tests/clients", "tests/integration"],
        tests=["integration/*"],
    ),
    Rule(
        paths=["tests/integration/engine_conformance.rs", "tests/conformance/engine.rs"],
        tests=["lab/engine_conformance::*"],
    ),
    Rule(
        paths=["src/cli/src/stack", "netsim/lab/tests/stacks"],
        tests=["lab/stacks::*_on_peer"],
    ),
    Rule(
        paths=["tests/differences.toml"],
        tests=["lab/differential::*"],
    ),
    Rule(
        paths=["tests/book/blocks.rs"],
        tests=["lab/book::*"],
    ),
    Rule(
        paths=["src/dashboard"],
        tests=["integration/dashboard::*"],
    ),
    Rule(
        paths=["deploy", "examples", "src/cli/src/hosts", "src/cli/src/ssh", "src/cli/src/migrate"],
        tests=[
            "release/*",
            "lab/install::*",
            "lab/ssh::*",
            "lab/book::*",
            "lab/migrate::*",
            "lab/examples::*",
        ],
    ),
    Rule(
        paths=["deploy", "src/core/src/machine_shutdown.rs", "src/io-util/src/engine_socket.rs"],
        tests=["lab/maintenance::*"],
    ),
    Rule(
        paths=["scripts/release", "scripts/test-release"],
        tests=["release/*"],
    ),
    Rule(
        paths=["netsim/lab/src"],
        tests=["lab/setup_teardown::*", "lab/scale::*", "lab/bench::*"],
    ),
    Rule(
        paths=["Cargo.lock", "deny.toml"],
        tests=["long/dependency-policy"],
    ),
]

LAB_TESTS_DIR = "netsim/lab/tests/lab/"


def matches(test_id: str, patterns) -> bool:
    return any(fnmatchcase(test_id, pattern) for pattern in patterns)


def patterns_for_changes(files) -> list:
    """Returns the patterns of the tests that these changed files add to the gate."""
    patterns = set()

    for file in files:
        for rule in RULES:
            if rule.applies_to(file):
                patterns.update(rule.tests)

        # A changed module of lab tests runs itself.
        if file.startswith(LAB_TESTS_DIR):
            module = file.removeprefix(LAB_TESTS_DIR).split("/")[0].removesuffix(".rs")
            patterns.add(f"lab/{module}::*")

    return sorted(patterns)


@dataclass(frozen=True)
class Selection:
    """The tests of one run."""

    # The patterns on the command line.
    requested: list
    # Whether the run includes the fixed part of the gate.
    has_gate: bool
    # The patterns that changed files have added.
    added: list

    def requires(self, test_id: str) -> bool:
        """Returns whether the test runs regardless of the changed files."""
        if matches(test_id, self.requested):
            return True

        return self.has_gate and matches(test_id, GATE) and not matches(test_id, NOT_IN_GATE)

    def includes(self, test_id: str) -> bool:
        return self.requires(test_id) or matches(test_id, self.added)

    def touches(self, tier: str) -> bool:
        """Returns whether the run can include a test of this tier."""
        patterns = self.requested + self.added + (GATE if self.has_gate else [])
        return any(fnmatchcase(tier, pattern.split("/")[0]) for pattern in patterns)
