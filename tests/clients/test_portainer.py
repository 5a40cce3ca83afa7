"""The requests of Portainer's service editor (app/docker/views/services/edit)."""

import json

from support import IMAGE_1, IMAGE_2, ClusterTest

SECOND = 1_000_000_000


class Portainer(ClusterTest):
    def open_editor(self):
        """Loads the page. Returns the service's version, and the body that its buttons send."""
        service = self.request("GET", "/services/web")
        tasks = self.request("GET", "/tasks", filters=json.dumps({"service": ["web"]}))
        self.assertEqual({task["ServiceID"] for task in tasks}, {service["ID"]})
        for path in ["/nodes", "/secrets", "/configs", "/networks"]:
            self.assertIsInstance(self.request("GET", path), list)
        # `RollbackConfig` is not sent.
        spec = service["Spec"]
        objects = ["Labels", "TaskTemplate", "Mode", "UpdateConfig", "EndpointSpec"]
        body = {key: spec.get(key, {}) for key in objects}
        return service["Version"]["Index"], {**body, "Name": "web", "Networks": spec.get("Networks", [])}

    def fill_form(self):
        """Like `open_editor`, but adds the empty values that the form always sends."""
        version, body = self.open_editor()
        template = body["TaskTemplate"]
        for key in ["Env", "Secrets", "Configs", "Hosts", "Mounts"]:
            template["ContainerSpec"].setdefault(key, [])
        template["ContainerSpec"].setdefault("Labels", {})
        for key in ["Constraints", "Preferences"]:
            template.setdefault("Placement", {}).setdefault(key, [])
        template.setdefault("LogDriver", None)
        body["EndpointSpec"].setdefault("Mode", "vip")
        return version, body

    def submit(self, version, body, **query):
        self.request("POST", "/services/web/update", body, version=version, **query)
        return self.request("GET", "/services/web")["Spec"]

    def test_editor_applies_changes_rolls_back_and_forces_an_update(self):
        network = self.client.networks.create("front", driver="overlay")
        secret = self.client.secrets.create(name="key", data=b"1")
        config = self.client.configs.create(name="settings", data=b"1")
        for created in [network, secret, config]:
            self.addCleanup(created.remove)
        container = {"Image": IMAGE_1, "StopGracePeriod": SECOND // 10}
        spec = {"Name": "web", "TaskTemplate": {"ContainerSpec": container}}
        spec |= {"Mode": {"Replicated": {"Replicas": 1}}, "UpdateConfig": {"Monitor": SECOND // 10}}
        self.request("POST", "/services/create", spec)
        first = self.wait_for_tasks("web", 1)

        version, body = self.fill_form()
        body["registryId"] = 0
        body["Labels"] = {"owner": "ann"}
        body["Mode"]["Replicated"]["Replicas"] = 2
        body["UpdateConfig"] = {"Parallelism": 2, "Delay": 0, "FailureAction": "pause", "Order": "start-first"}
        template = body["TaskTemplate"]
        body["Networks"] = template["Networks"] = [{"Target": network.id}]
        file = {"UID": "0", "GID": "0", "Mode": 0o444}
        template["ContainerSpec"] |= {
            "Image": IMAGE_2,
            "Env": ["A=1"],
            "Hosts": ["10.0.0.1 db"],
            "Secrets": [{"SecretID": secret.id, "SecretName": "key", "File": {"Name": "key", **file}}],
            "Configs": [
                {"ConfigID": config.id, "ConfigName": "settings", "File": {"Name": "/s", **file}, "Runtime": None}
            ],
        }
        template["Placement"] = {
            "Constraints": ["node.role==manager"],
            "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}],
        }
        template["Resources"] = {
            "Limits": {"NanoCPUs": 0, "MemoryBytes": 64 << 20},
            "Reservations": {"NanoCPUs": 0, "MemoryBytes": 0},
        }
        template["RestartPolicy"] = {"Condition": "on-failure", "Delay": 5 * SECOND, "MaxAttempts": 0, "Window": 0}
        edited = self.submit(version, body)
        self.assertEqual(edited["Labels"], {"owner": "ann"})
        self.assertEqual(edited["UpdateConfig"]["Order"], "start-first")
        for key in ["Networks", "Placement"]:
            self.assertEqual(edited["TaskTemplate"][key], template[key])
        for key in ["Image", "Env", "Hosts", "Secrets"]:
            self.assertEqual(edited["TaskTemplate"]["ContainerSpec"][key], template["ContainerSpec"][key])
        self.assertEqual(edited["TaskTemplate"]["Resources"]["Limits"], {"MemoryBytes": 64 << 20})
        second = self.wait_for_tasks("web", 2, replaced=first)

        # The rollback button sends the form too. The server ignores it.
        restored = self.submit(*self.fill_form(), rollback="previous")
        self.assertEqual(restored["TaskTemplate"]["ContainerSpec"]["Image"], IMAGE_1)
        self.assertEqual(restored["Mode"], {"Replicated": {"Replicas": 1}})
        third = self.wait_for_tasks("web", 1, replaced=second)

        # Portainer adds one to the value that it has read, so the field must be present.
        version, body = self.open_editor()
        body["TaskTemplate"]["ForceUpdate"] += 1
        self.assertEqual(self.submit(version, body)["TaskTemplate"]["ForceUpdate"], 1)
        self.wait_for_tasks("web", 1, replaced=third)

        self.request("DELETE", "/services/web")
        self.assertEqual(self.request("GET", "/services"), [])
