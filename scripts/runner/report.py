"""The results and times of a run, and its summary."""

import contextlib
import enum
import time
from collections import Counter
from dataclasses import dataclass

SLOWEST_COUNT = 10


class Status(enum.Enum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"


@dataclass(frozen=True)
class Result:
    test_id: str
    status: Status
    seconds: float = 0.0
    # Why the test was skipped, or why it failed without running.
    reason: str = ""


@dataclass(frozen=True)
class Step:
    title: str
    seconds: float


def format_duration(seconds: float) -> str:
    minutes, seconds = divmod(round(seconds), 60)
    return f"{minutes}:{seconds:02}"


class Report:
    def __init__(self):
        self.started_at = time.monotonic()
        self.steps = []
        self.results = []
        # Where the results of each step are saved, if the run can be resumed.
        self.journal = None

    def elapsed(self) -> float:
        """Returns the seconds since the run started."""
        return time.monotonic() - self.started_at

    def log(self, text: str):
        print(f"\n== {format_duration(self.elapsed())} {text}")

    @contextlib.contextmanager
    def step(self, title: str):
        """Announces a step and records its time."""
        self.log(title)
        started_at = time.monotonic()
        try:
            yield
        finally:
            self.steps.append(Step(title, time.monotonic() - started_at))

    def add(self, result: Result):
        self.results.append(result)

    def with_status(self, status: Status) -> list:
        return [result for result in self.results if result.status is status]

    def write_times(self, file):
        """Writes the time of every step and test as tab-separated values."""
        lines = ["seconds\tkind\tname"]
        for step in self.steps:
            lines.append(f"{step.seconds:.1f}\tstep\t{step.title}")
        for result in self.results:
            lines.append(f"{result.seconds:.1f}\t{result.status.value}\t{result.test_id}")

        file.write_text("\n".join(lines) + "\n")

    def print_slowest(self):
        print("\nSlowest steps:")
        for step in sorted(self.steps, key=lambda step: -step.seconds)[:SLOWEST_COUNT]:
            print(f"{format_duration(step.seconds):>8}  {step.title}")

        print("\nSlowest tests:")
        for result in sorted(self.results, key=lambda result: -result.seconds)[:SLOWEST_COUNT]:
            print(f"{format_duration(result.seconds):>8}  {result.test_id}")

    def print_problems(self):
        """Lists the failed tests. Tests that did not run are counted by their reason."""
        for status in (Status.SKIPPED, Status.FAILED):
            results = self.with_status(status)
            reasons = Counter(result.reason for result in results if result.reason)
            for reason, count in reasons.items():
                print(f"{status.name}: {count} {'test' if count == 1 else 'tests'}: {reason}")

            for result in results:
                if not result.reason:
                    print(f"{status.name}: {result.test_id}")

    def totals(self) -> str:
        return ", ".join(f"{len(self.with_status(status))} {status.value}" for status in Status)
