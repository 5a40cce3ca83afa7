"""The results of a commit so far, which let `--resume` continue an interrupted run.

Failures are kept too. Resuming must not give a flaky test a second attempt.
"""

from report import Result, Status
from shell import target_dir


class Journal:
    def __init__(self, commit: str):
        self.file = target_dir() / f"results-{commit}.tsv"

    def read(self) -> dict:
        """Returns the results by the ids of their tests."""
        lines = self.file.read_text().splitlines() if self.file.exists() else []

        results = {}
        for line in lines:
            seconds, status, test_id = line.split("\t")
            results[test_id] = Result(test_id, Status(status), float(seconds))
        return results

    def append(self, results):
        lines = [f"{each.seconds:.1f}\t{each.status.value}\t{each.test_id}\n" for each in results]
        with self.file.open("a") as file:
            file.write("".join(lines))
