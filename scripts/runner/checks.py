"""The tests that are commands instead of Rust test functions. Each counts as one test."""

import os
import sys
import time
from dataclasses import dataclass
from typing import Callable

import docker_sdk
from nextest import BUILDS, PROGRAMS, SIMULATOR, UNIT, build_and_list
from needs import NEEDS, newer_engine_programs, old_release_binary
from selection import GATE, NOT_IN_GATE, RULES, matches
from shell import ROOT, cargo_metadata, output, run, target_dir
from suites import LAB, is_in_no_tier, suite_of

FUZZ_WORKSPACE = "--manifest-path=tests/fuzz/Cargo.toml"
IO_CRATES = {"tokio", "quinn", "hyper", "bollard", "redb"}
FAULT_PROFILES = ["calm", "one", "swarm", "storm", "rewind"]

# The lab tests that also run on the newest engine, once with each image store.
CORE_LAB_TESTS = [
    "deploy::folder_is_deployed_once_and_crashing_release_rolls_back",
    "docker_cli::stack_deploys_updates_and_is_removed_completely",
    "exec::task_containers_are_reachable_from_other_nodes",
    "images::images_reach_all_nodes_without_a_registry",
    "images::services_survive_the_loss_of_the_only_node_that_had_their_image",
    "images::small_change_on_large_base_sends_only_missing_layers",
    "lifecycle::service_lifecycle_works_with_kernel_mesh",
    "network::tasks_reach_and_resolve_only_their_own_networks",
    "volumes::pre_copy::move_stops_task_only_for_changed_files",
    "volumes::volume_has_one_writer_and_is_never_lost_silently",
]

# The first of the seeds that no earlier run has tried.
FRESH_SEED = int(time.time()) * 1000


@dataclass(frozen=True)
class Check:
    id: str
    # Runs the check, and returns whether it passed.
    run: Callable
    # The builds whose programs the check uses.
    builds: tuple = ()


def command(*words) -> Callable:
    return lambda: run(*words)


def check_format() -> bool:
    workspace = run("cargo", "fmt", "--all", "--check")
    fuzz_targets = run("cargo", "fmt", FUZZ_WORKSPACE, "--check")
    return workspace and fuzz_targets


def check_sans_io() -> bool:
    # netsim links every sans-IO crate, so its dependency tree covers them all.
    tree = output("cargo", "tree", "-pnetsim", "--edges=normal", "--prefix=none", quiet=False)
    if tree is None:
        return False

    found = IO_CRATES & {line.split(" ")[0] for line in tree.splitlines()}
    for crate in sorted(found):
        print(f"error: a sans-IO crate depends on {crate}; see ARCHITECTURE.md")

    return not found


def check_tiers() -> bool:
    """Checks that every test is in a tier, and that the tables name only what exists."""
    tests = [test for build in BUILDS for test in build_and_list(build) or []]
    test_ids = [check.id for check in CHECKS]
    test_ids += [suite_of(test).id_of(test) for test in tests if suite_of(test)]

    problems = [
        *find_unbuilt_targets(tests),
        *find_tests_without_tier(tests),
        *find_unused_patterns(test_ids),
        *find_missing_paths(),
    ]
    for problem in problems:
        print(f"error: {problem}")

    return not problems


def find_unbuilt_targets(tests):
    binaries = {test.binary for test in tests}

    for package in cargo_metadata()["packages"]:
        for target in package["targets"]:
            binary = f"{package['name']}::{target['name']}"
            if target["kind"] == ["test"] and binary not in binaries:
                yield f"{binary} is in no tier; add it to a build in scripts/runner/nextest.py"


def find_tests_without_tier(tests):
    for test in tests:
        if is_in_no_tier(test):
            yield f"{test.binary} {test.name} is in no tier; add it in scripts/runner/suites.py"


def find_unused_patterns(test_ids):
    patterns = GATE + NOT_IN_GATE + [f"lab/{name}" for name in CORE_LAB_TESTS]
    for entry in RULES + NEEDS:
        patterns += entry.tests

    for pattern in sorted(set(patterns)):
        if not any(matches(test_id, [pattern]) for test_id in test_ids):
            yield f"{pattern} matches no test; update it in scripts/runner"


def find_missing_paths():
    for rule in RULES:
        for path in rule.paths:
            if not (ROOT / path).exists():
                yield f"{path} does not exist; update it in scripts/runner/selection.py"


def check_release_files() -> bool:
    return run("scripts/test-release", target_dir() / "debug/peer")


def sweep(*options) -> Callable:
    options = ("--profile=all", f"--jobs={os.cpu_count()}", *options)
    return lambda: run(target_dir() / "sim/netsim", "sweep", *options)


def check_log_model() -> bool:
    return run(target_dir() / "sim/netsim", "model", "--long", f"--seed={FRESH_SEED}")


def compare_run_hashes() -> bool:
    """Checks that a debug build and an optimized build simulate identically."""
    for profile in FAULT_PROFILES:
        for seed in ("1", "2", "3"):
            arguments = ["run", seed, f"--profile={profile}", "--secs=60"]
            debug = output(target_dir() / "debug/netsim", *arguments)
            optimized = output(target_dir() / "sim/netsim", *arguments)

            if debug is None or debug != optimized:
                print(f"netsim {' '.join(arguments)}\ndebug: {debug}\noptimized: {optimized}")
                return False

    return True


def check_run_hashes() -> bool:
    # Building a test target builds the programs of its package, with the features of the others.
    return run("cargo", "test", "--workspace", "--test=sim", "--no-run") and compare_run_hashes()


def check_api_documentation() -> bool:
    options = ["--workspace", "--lib", "--no-deps", "--document-private-items", "--keep-going"]
    return run("env", "RUSTDOCFLAGS=-D warnings", "cargo", "doc", *options)


def check_fuzz_targets() -> bool:
    # If --locked fails, run `cargo update -w` in tests/fuzz.
    options = ["--locked", "--all-features", f"--target-dir={target_dir()}"]
    return run("cargo", "check", FUZZ_WORKSPACE, *options)


def check_mixed_engines() -> bool:
    """Runs the tests of the cluster network with two versions of the Docker Engine."""
    tests = f"binary_id(={LAB}) & test(/^network::/) & not test(200_networks)"
    variable = f"PEERLAB_OTHER_ENGINE_PATH={newer_engine_programs()}"
    options = [*PROGRAMS.options, "--no-tests=fail", "-E", tests]
    return run("env", variable, "cargo", "nextest", "run", *options)


def core_tests_on_newest_engine(image_store: str) -> Callable:
    """Runs the core lab tests with the newest Docker Engine and this image store on every node."""
    filters = [f"--filterset=binary_id(={LAB}) & test(={name})" for name in CORE_LAB_TESTS]

    # The host's engine is too old for these, so they are ignored elsewhere.
    prefix = "buildx::" if image_store == "containerd" else "buildx::project_"
    filters.append(f"--filterset=binary_id(={LAB}) & test(/^{prefix}/)")
    options = [*PROGRAMS.options, "--no-tests=fail", "--run-ignored=all", *filters]

    def check() -> bool:
        programs = newer_engine_programs()
        if not run(programs / "dockerd", "--version"):
            return False

        # Each test must start its own lab, because a shared one may have other engines.
        variables = [
            "--unset=PEER_TEST_LAB",
            "--unset=PEERLAB_OTHER_ENGINE_PATH",
            f"PEERLAB_ENGINE_PATH={programs}",
            f"PEERLAB_IMAGE_STORE={image_store}",
        ]
        return run("env", *variables, "cargo", "nextest", "run", *options)

    return check


def ignored_tests(package: str, name: str, profile: str) -> Callable:
    """Runs the ignored unit tests with `name` in their names, in a build with this profile."""
    selection = ["--package", package, "--lib", "--profile", profile]
    cargo_test = ["cargo", "test", *selection, "--", "--ignored", name]

    def check() -> bool:
        listing = output(*cargo_test, "--list", quiet=False)
        if listing is None:
            return False

        # `cargo test` succeeds if its filter matches nothing.
        if not any(line.endswith(": test") for line in listing.splitlines()):
            print(f"error: no ignored test of {package} has `{name}` in its name")
            return False

        return run(*cargo_test, "--nocapture")

    return check


def lab(*arguments) -> Callable:
    return lambda: run(target_dir() / "debug/lab", *arguments)


def check_upgrade() -> bool:
    return run(target_dir() / "debug/lab", "faults", "upgrade", "--old", old_release_binary())


CLIPPY = ["clippy", "--locked", "--workspace", "--all-targets", "--all-features"]
FRESH_SEEDS = f"--seeds={FRESH_SEED}..{FRESH_SEED + 40}"

CHECKS = [
    Check("lint/format", check_format),
    Check("lint/sans-io", check_sans_io),
    Check("lint/runner", command(sys.executable, "-B", "scripts/runner/test_runner.py")),
    Check("lint/clippy", command("cargo", *CLIPPY, "--", "-Dwarnings")),
    Check("lint/tiers", check_tiers, tuple(BUILDS)),
    Check("release/files-and-installer", check_release_files, (PROGRAMS,)),
    Check("sim/sweep-40-seeds", sweep("--seeds=1..41"), (SIMULATOR,)),
    Check("sim/sweep-200-seeds", sweep("--seeds=1..201", "--probes"), (SIMULATOR,)),
    Check("long/dependency-policy", command("scripts/audit", "policy")),
    Check("long/advisories", command("scripts/audit", "advisories")),
    Check("long/api-documentation", check_api_documentation),
    Check("long/documentation-tests", command("cargo", "test", "--workspace", "--doc"), (UNIT,)),
    Check("long/run-hashes", check_run_hashes, (SIMULATOR,)),
    Check("long/sweep-fresh-seeds", sweep(FRESH_SEEDS, "--secs=600"), (SIMULATOR,)),
    Check("long/lease-soak", ignored_tests("peer-lease", "soak", profile="sim")),
    Check("long/log-model", check_log_model, (SIMULATOR,)),
    Check("long/fuzz-targets-compile", check_fuzz_targets),
    Check("long/fuzzing", command("scripts/fuzz", "20")),
    Check("long/kernel-wireguard", command("scripts/test-kernel-wireguard"), (UNIT,)),
    Check("long/docker-sdk-suite", docker_sdk.check_suite, (PROGRAMS,)),
    Check("long/lab-mixed-engines", check_mixed_engines, (PROGRAMS,)),
    Check("long/lab-newest-engine-classic", core_tests_on_newest_engine("classic"), (PROGRAMS,)),
    Check(
        "long/lab-newest-engine-containerd",
        core_tests_on_newest_engine("containerd"),
        (PROGRAMS,),
    ),
    Check("long/lab-faults", lab("faults"), (PROGRAMS,)),
    Check("long/lab-upgrade", check_upgrade, (PROGRAMS,)),
    Check("long/lab-chaos", lab("chaos", "--minutes=4", f"--seed={FRESH_SEED}"), (PROGRAMS,)),
    Check("long/lab-soak", lab("soak", "--minutes=4", f"--seed={FRESH_SEED}"), (PROGRAMS,)),
    Check(
        "long/lab-consistency",
        lab("consistency", "--rounds=6", f"--seed={FRESH_SEED}"),
        (PROGRAMS,),
    ),
    Check("bench/tunnel", ignored_tests("peer-tunnel", "benchmark", profile="dist")),
]
