"""Child processes, and the directories that they work in."""

import functools
import json
import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def run(*command, **options) -> bool:
    """Runs a command with its output on the terminal. Returns whether it succeeded."""
    try:
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, **options)
    except OSError as error:
        print(f"error: cannot run {command[0]}: {error}")
        return False

    try:
        return child.wait() == 0
    finally:
        # If this process is interrupted, the child gets the chance to clean up.
        child.terminate()
        child.wait()


def output(*command, quiet=True):
    """Returns a command's standard output, or None if it fails. `quiet` hides its errors."""
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL if quiet else None,
            text=True,
        )
    except OSError:
        return None

    return result.stdout if result.returncode == 0 else None


def succeeds(*command) -> bool:
    """Runs a command without output. Returns whether it succeeded."""
    return output(*command) is not None


def is_root() -> bool:
    return os.geteuid() == 0


@functools.cache
def cargo_metadata() -> dict:
    text = output("cargo", "metadata", "--format-version=1", "--no-deps", quiet=False)
    if text is None:
        raise SystemExit("error: `cargo metadata` failed; is Rust 1.95 or newer installed?")

    return json.loads(text)


def target_dir() -> Path:
    """Returns Cargo's target directory, which also holds all downloads."""
    path = Path(cargo_metadata()["target_directory"])
    path.mkdir(parents=True, exist_ok=True)
    return path
