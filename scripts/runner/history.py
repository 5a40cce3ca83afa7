"""The last commit that passed the gate, and the files that have changed since."""

from shell import output, target_dir

FILE_NAME = "last-passed-commit"


def last_passed_commit():
    """Returns the commit's id, or None if none has passed or this clone does not contain it."""
    file = target_dir() / FILE_NAME
    if not file.exists():
        return None

    commit = output("git", "rev-parse", "--verify", f"{file.read_text().strip()}^{{commit}}")
    return commit.strip() if commit else None


def files_changed_since(commit: str) -> list:
    """Returns the files that differ from `commit`, including uncommitted and new ones."""
    changed = output("git", "diff", "--name-only", "--no-renames", commit, quiet=False)
    untracked = output("git", "ls-files", "--others", "--exclude-standard", quiet=False)
    if changed is None or untracked is None:
        raise SystemExit("error: git cannot list the changed files")

    return changed.splitlines() + untracked.splitlines()


def clean_commit():
    """Returns the id of the current commit, or None if there are uncommitted changes."""
    if output("git", "status", "--porcelain") != "":
        return None

    commit = output("git", "rev-parse", "HEAD")
    return commit.strip() if commit else None


def record_pass(commit: str):
    (target_dir() / FILE_NAME).write_text(f"{commit}\n")
