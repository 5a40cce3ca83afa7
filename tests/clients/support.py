"""Helpers for tests of the cluster at DOCKER_HOST."""

import os
import time
import unittest

import docker

IMAGE_1, IMAGE_2, JOB_IMAGE = "demo/greeter:1", "demo/greeter:2", "demo/job:1"
TIMEOUT_SECS = 60


def wait_until(description, check):
    """Repeats `check` until its result is true, and returns that result."""
    deadline = time.monotonic() + TIMEOUT_SECS
    while not (result := check()):
        assert time.monotonic() < deadline, f"timed out waiting for: {description}"
        time.sleep(0.1)
    return result


class ClusterTest(unittest.TestCase):
    """A test with a client. Services that it leaves behind are removed."""

    maxDiff = None

    def setUp(self):
        self.client = docker.DockerClient(os.environ["DOCKER_HOST"], version="auto")
        self.api = self.client.api
        self.addCleanup(self.client.close)

    def tearDown(self):
        for service in self.client.services.list():
            service.remove()

    def request(self, method, path, body=None, **query):
        """Sends a request that the SDK does not alter. Returns the response's JSON."""
        url = f"{self.api.base_url}/v{self.api.api_version}{path}"
        response = self.api.request(method, url, json=body, params=query, timeout=TIMEOUT_SECS)
        self.assertTrue(response.ok, f"{method} {path}: {response.status_code} {response.text}")
        return response.json() if response.content else None

    def wait_for_tasks(self, service, count, replaced=frozenset()):
        """Waits until the update has ended and `count` tasks run, none of which is in `replaced`.

        Returns their ids.
        """

        def converged():
            tasks = self.api.tasks({"service": service, "desired-state": "running"})
            running = {task["ID"] for task in tasks if task["Status"]["State"] == "running"}
            state = self.api.inspect_service(service).get("UpdateStatus", {}).get("State")
            is_done = state in (None, "completed", "rollback_completed")
            return is_done and len(tasks) == len(running - replaced) == count and running

        return wait_until(f"{count} running tasks of {service}", converged)
