"""The requests of swarm-cronjob 1.16 (internal/worker and internal/docker)."""

import json

from support import IMAGE_1, JOB_IMAGE, ClusterTest, wait_until

LABELS = {"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "* * * * *"}


class Cronjob(ClusterTest):
    def list(self, path, **filters):
        filters = {key: {value: True for value in values} for key, values in filters.items()}
        return self.request("GET", path, filters=json.dumps(filters))

    def create(self, image):
        container = {"Image": image, "StopGracePeriod": 100_000_000}
        template = {"ContainerSpec": container, "RestartPolicy": {"Condition": "none"}}
        spec = {"Name": "job", "Labels": LABELS, "TaskTemplate": template}
        self.request("POST", "/services/create", {**spec, "Mode": {"Replicated": {"Replicas": 0}}})

    def is_skipped(self):
        """Returns whether `swarm.cronjob.skip-running` would skip a run now."""
        [service] = self.list("/services", name=["job"])
        nodes = {node["ID"] for node in self.list("/nodes") if node["Status"]["State"] != "down"}
        return any(
            task["DesiredState"] != "shutdown"
            or (task["Status"]["State"] == "running" and task["NodeID"] in nodes)
            for task in self.list("/tasks", service=[service["ID"]])
        )

    def update(self, replicas):
        """Scales the job and forces an update. Returns the value of `ForceUpdate`."""
        [service] = self.list("/services", name=["job"])
        spec, version = service["Spec"], service["Version"]["Index"]
        spec["Mode"]["Replicated"]["Replicas"] = replicas
        spec["TaskTemplate"]["ForceUpdate"] = version
        path = f"/services/{service['ID']}/update"
        self.request("POST", path, spec, version=version, registryAuthFrom="spec")
        return version

    def wait_for_run(self, run, replicas):
        def is_complete():
            tasks = [t for t in self.list("/tasks", service=["job"]) if t["Spec"]["ForceUpdate"] == run]
            [service] = self.list("/services", name=["job"])
            is_updating = service.get("UpdateStatus", {}).get("State") == "updating"
            return not is_updating and [t["Status"]["State"] for t in tasks] == ["complete"] * replicas

        wait_until("the run is complete", is_complete)
        wait_until("the next run would not be skipped", lambda: not self.is_skipped())

    def test_job_is_discovered_by_labels_and_events(self):
        events = self.client.events(filters={"type": "service"}, decode=True)
        self.addCleanup(events.close)
        self.create(JOB_IMAGE)
        event = next(events)
        self.assertEqual((event["Action"], event["Actor"]["Attributes"]["name"]), ("create", "job"))
        self.client.services.create(IMAGE_1, name="other", labels={"swarm.cronjob.enable": "true"})
        self.assertEqual([s["Spec"]["Name"] for s in self.list("/services", label=LABELS)], ["job"])

    def test_finished_job_runs_again(self):
        self.create(JOB_IMAGE)
        self.assertFalse(self.is_skipped())
        for _ in range(3):
            self.wait_for_run(self.update(1), 1)

    def test_job_with_several_replicas_is_scaled_down_before_each_run(self):
        self.create(JOB_IMAGE)
        for _ in range(2):
            self.update(0)
            # The tool does not wait here. Without the wait, the result on Swarm depends on timing.
            wait_until("the old tasks are deleted", lambda: not self.list("/tasks", service=["job"]))
            self.wait_for_run(self.update(2), 2)

    def test_running_job_is_skipped(self):
        self.create(IMAGE_1)
        self.update(1)
        self.wait_for_tasks("job", 1)
        self.assertTrue(self.is_skipped())
