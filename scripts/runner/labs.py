"""Labs that the runner owns, because several test processes use them.

Each context manager yields the words to put before a command that uses the lab.
"""

import contextlib
import os

from shell import run, target_dir

GREETER = "10.77.0.254:5555/greeter"


class LabError(Exception):
    """A lab did not start."""


def lab_dir() -> str:
    return f"/tmp/peer-lab-{os.getpid()}"


def lab_command(*arguments) -> list:
    return [target_dir() / "debug/lab", "--dir", lab_dir(), *arguments]


@contextlib.contextmanager
def running_lab(*options):
    """Starts a lab with these options of `lab up`, and tears it down at the end."""
    try:
        if not run(*lab_command("up", *options)):
            raise LabError("the lab did not start")
        yield
    finally:
        if os.path.exists(lab_dir()):
            run(*lab_command("down"))


@contextlib.contextmanager
def no_lab():
    yield []


@contextlib.contextmanager
def shared_lab():
    """Three nodes, for the tests that call `Cluster::shared`."""
    with running_lab("--nodes", "3"):
        yield ["env", f"PEER_TEST_LAB={lab_dir()}"]


@contextlib.contextmanager
def single_engine():
    """One engine without an agent, for the conformance tests of the Docker driver."""
    with running_lab("--nodes", "1", "--no-agents"):
        # The tests run in the engine's network namespace, where they can reach its containers.
        on_node = lab_command("exec", "1", "--")

        for tag in ("1", "crash"):
            if not run(*on_node, "docker", "pull", "-q", f"{GREETER}:{tag}"):
                raise LabError(f"the engine cannot pull {GREETER}:{tag}")

        yield [
            *on_node,
            "env",
            f"PEER_TEST_DOCKER_SOCK={lab_dir()}/1/docker.sock",
            f"PEER_TEST_IMAGE_OK={GREETER}:1",
            f"PEER_TEST_IMAGE_BAD={GREETER}:crash",
        ]
