"""The last commit that passed the gate, and the files that have changed since.

The record holds the commit's id and its list of files. A clone can therefore be compared with a
commit that it does not contain, because it is shallow or the commit was rebased.
"""

from dataclasses import dataclass
from typing import Optional

from shell import output, target_dir

# `.ci/run` keeps these files when it deletes the builds. The first holds only the id, because
# the runners of older commits share the target directory and read it too.
FILE_NAME = "last-passed-commit"
TREE_FILE_PREFIX = "last-passed-tree-"
POSTPONED_FILE_NAME = "last-passed-postponed"


@dataclass(frozen=True)
class PassedCommit:
    id: str
    # The output of `list_tree`.
    tree: str


def list_tree(commit: str) -> Optional[str]:
    """Returns the mode, hash and path of each file, or None if this clone lacks the commit."""
    return output("git", "ls-tree", "-r", "-z", commit)


def last_passed_commit() -> Optional[PassedCommit]:
    """Returns the commit, or None if none has passed or its files are unknown."""
    file = target_dir() / FILE_NAME
    if not file.exists():
        return None

    commit = file.read_text().strip()
    tree_file = target_dir() / f"{TREE_FILE_PREFIX}{commit}"
    tree = tree_file.read_text() if tree_file.exists() else list_tree(commit)
    return PassedCommit(commit, tree) if tree else None


def postponed_tests() -> list:
    """Returns the ids of the added tests for which the last run that passed had no time."""
    file = target_dir() / POSTPONED_FILE_NAME
    return file.read_text().splitlines() if file.exists() else []


def files_changed_since(commit: PassedCommit) -> list:
    """Returns the files that differ from `commit`, including uncommitted and new ones."""
    # Without `-z`, git puts quotes around a path that is not ASCII.
    tree = list_tree("HEAD")
    uncommitted = output("git", "diff", "-z", "--name-only", "--no-renames", "HEAD", quiet=False)
    untracked = output("git", "ls-files", "-z", "--others", "--exclude-standard", quiet=False)
    if None in (tree, uncommitted, untracked):
        raise SystemExit("error: git cannot list the changed files")

    files = set((uncommitted + untracked).split("\0")) - {""}
    for entry in set(tree.split("\0")) ^ set(commit.tree.split("\0")):
        files.add(entry.partition("\t")[2])

    return sorted(files)


def clean_commit():
    """Returns the id of the current commit, or None if there are uncommitted changes."""
    if output("git", "status", "--porcelain") != "":
        return None

    commit = output("git", "rev-parse", "HEAD")
    return commit.strip() if commit else None


def record_pass(commit: str, postponed=()):
    """Records that `commit` has passed, except for the tests with the ids in `postponed`.

    Records nothing if the files have changed since the run started.
    """
    if clean_commit() != commit:
        print("The files have changed during the run, so the commit is not recorded as passed.")
        return

    for old_file in target_dir().glob(f"{TREE_FILE_PREFIX}*"):
        old_file.unlink()

    (target_dir() / POSTPONED_FILE_NAME).write_text("\n".join(postponed))
    (target_dir() / f"{TREE_FILE_PREFIX}{commit}").write_text(list_tree(commit) or "")
    (target_dir() / FILE_NAME).write_text(f"{commit}\n")
