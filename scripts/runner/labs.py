"""Labs that the runner owns, because several test processes use them.

Each context manager yields the words to put before a command that uses the lab.
"""

import contextlib
import os
import tempfile
import time

from shell import output, run, succeeds, target_dir

GREETER = "10.77.0.254:5555/greeter"
BUSYBOX = "10.77.0.254:5555/busybox:1"
AGENT_START_TIMEOUT_SECS = 60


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


@contextlib.contextmanager
def virtual_machines():
    """A private network and a directory for the machines of the `vm` tier, which the tests boot."""
    # An emulated machine is too slow for a debug build.
    if not run("cargo", "build", "--locked", "--profile=sim", "--bin=peer"):
        raise LabError("the optimized agent does not build")

    accelerator = output("scripts/vm", "accelerator", quiet=False).strip()
    print(f"The virtual machines use the accelerator {accelerator}.")

    with tempfile.TemporaryDirectory(prefix="peer-vm-") as directory:
        yield [
            "env",
            f"PEER_BIN={target_dir()}/sim/peer",
            f"PEER_TEST_VM_DIR={directory}",
            f"VM_ACCELERATOR={accelerator}",
            "scripts/vm",
            "isolate",
        ]


@contextlib.contextmanager
def standby_agent(image_names):
    """One agent that is in no cluster, at DOCKER_HOST. Its engine has busybox under these names."""
    with running_lab("--nodes", "1", "--no-agents"):
        # `lab down` kills every process that has this variable, including the agent's children.
        on_node = lab_command("exec", "1", "--", "env", f"PEERLAB_DIR={lab_dir()}")

        if not run(*on_node, "docker", "pull", "-q", BUSYBOX):
            raise LabError(f"the engine cannot pull {BUSYBOX}")
        for name in image_names:
            if not run(*on_node, "docker", "tag", BUSYBOX, name):
                raise LabError(f"the engine cannot create the tag {name}")

        # The agent tries to pull an image before it uses the local one. Make that fail at once.
        if not run(*on_node, "iptables", "-A", "OUTPUT", "-o", "eth0", "-j", "REJECT"):
            raise LabError("cannot block the node's outgoing traffic")

        socket = start_standby_agent(on_node)
        yield [*on_node, f"DOCKER_HOST=unix://{socket}"]


def start_standby_agent(on_node) -> str:
    """Starts the agent of node 1 in the background. Returns its socket once it responds."""
    node_dir = f"{lab_dir()}/1"
    socket = f"{node_dir}/peer.sock"
    options = [
        "--standby",
        "--log-level=error",
        f"--data-dir={node_dir}/peer",
        f"--engine=unix://{node_dir}/docker.sock",
        f"--socket={socket}",
    ]
    run(*on_node, "setsid", "--fork", target_dir() / "debug/peer", "start", *options)

    deadline = time.monotonic() + AGENT_START_TIMEOUT_SECS
    while not succeeds("curl", "-sf", "-m", "2", "--unix-socket", socket, "http://peer/_ping"):
        if time.monotonic() > deadline:
            raise LabError("the agent did not start")
        time.sleep(0.1)

    return socket
