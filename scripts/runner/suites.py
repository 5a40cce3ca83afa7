"""The assignment of every Rust test to a tier, and to the environment that it runs in."""

from dataclasses import dataclass
from typing import Callable

from labs import no_lab, shared_lab, single_engine, virtual_machines
from nextest import PROGRAMS, SIMULATOR, UNIT, Build, RustTest
from selection import matches

INTEGRATION = "peer::integration"
LAB = "netsim-lab::lab"
VM = "netsim-lab::vm"


@dataclass(frozen=True)
class Suite:
    """Rust tests that belong to one tier and run in the same way."""

    title: str
    tier: str
    build: Build
    # Patterns for the ids of the test binaries, and for the names of the tests.
    binaries: tuple = ("*",)
    names: tuple = ("*",)
    # Whether the suite holds the tests with `#[ignore]`, or those without.
    ignored: bool = False
    # A context manager from `labs`.
    environment: Callable = no_lab
    # Whether each module of tests is a step of its own. The runner can stop between steps.
    step_per_module: bool = False

    def contains(self, test: RustTest) -> bool:
        if test.build != self.build or test.is_ignored != self.ignored:
            return False

        return matches(test.binary, self.binaries) and matches(test.name, self.names)

    def id_of(self, test: RustTest) -> str:
        if test.build != UNIT:
            return f"{self.tier}/{test.name}"

        # The names of unit tests are unique only within their package.
        package = test.binary.split("::")[0]
        return f"{self.tier}/{package}::{test.name}"


# A test belongs to the first suite that contains it.
SUITES = [
    Suite("unit tests", "unit", UNIT),
    Suite(
        "conformance of the Docker driver",
        "lab",
        PROGRAMS,
        binaries=(INTEGRATION,),
        names=("engine_conformance::*docker*",),
        environment=single_engine,
    ),
    Suite("integration tests", "integration", PROGRAMS, binaries=(INTEGRATION,)),
    Suite("simulator tests", "sim", SIMULATOR),
    Suite(
        "long tests on real engines",
        "long",
        PROGRAMS,
        binaries=(LAB,),
        names=(
            "applications::*",
            "alerts::*",
            "backups::faults::*",
            "backups::postgres::*",
            "django::*",
            "https::*::*",
            "mesh::no_avoidable_failure_when_replicas_exit_immediately",
            "network::one_node_runs_200_networks",
            "runs::hook_*",
            "volumes::kinds::upgrade_*",
            "runs::schedule_*",
            "examples::prometheus_discovers_same_targets_as_on_swarm",
        ),
    ),
    Suite(
        "tests in the shared lab",
        "lab",
        PROGRAMS,
        binaries=(LAB,),
        names=(
            "docker_cli::*",
            "mesh::direct_ports_*",
            "mesh::no_request_fails_while_*",
            "mesh::start_first_update_*",
            "network::no_request_between_services_*",
            "network::tasks_reach_and_resolve_*",
        ),
        environment=shared_lab,
    ),
    Suite("tests with their own lab", "lab", PROGRAMS, binaries=(LAB,), step_per_module=True),
    Suite("tests on virtual machines", "vm", PROGRAMS, binaries=(VM,), environment=virtual_machines),
    Suite(
        "benchmarks on virtual machines",
        "bench",
        PROGRAMS,
        binaries=(VM,),
        ignored=True,
        environment=virtual_machines,
    ),
    Suite("benchmarks of crates", "bench", UNIT, names=("*::benchmark_*",), ignored=True),
    Suite("benchmarks on real engines", "bench", PROGRAMS, names=("*::benchmark_*",), ignored=True),
]

# Ignored tests that no suite runs, as "BINARY NAME".
RUN_ELSEWHERE = [
    # The check `long/lease-soak` runs these in an optimized build.
    "peer-lease *::soak_*",
    # The check `long/kernel-wireguard` runs these in a virtual machine.
    "peer-tunnel tests::kernel*",
    # The check `bench/tunnel` runs this in an optimized build.
    "peer-tunnel tests::benchmark::*",
    # The checks `long/lab-newest-engine-*` run these with a newer Docker Engine.
    "netsim-lab::lab buildx::*",
    # This is a generator of test data, not a test.
    "peer::integration formats::data_dir::regenerate_data_dir",
]


def suite_of(test: RustTest):
    """Returns the suite that a test belongs to, or None."""
    return next((suite for suite in SUITES if suite.contains(test)), None)


def is_in_no_tier(test: RustTest) -> bool:
    return suite_of(test) is None and not matches(f"{test.binary} {test.name}", RUN_ELSEWHERE)
