"""The Docker SDK for Python creates, repeats, modifies and removes each kind of object."""

from docker.errors import APIError, NotFound
from docker.types import ConfigReference, SecretReference, ServiceMode, UpdateConfig

from support import IMAGE_1, IMAGE_2, ClusterTest, wait_until

QUICK_UPDATE = UpdateConfig(parallelism=0, monitor=100_000_000)
# Without this, the SDK sends the spec with its defaults filled in, and Swarm replaces the tasks.
AS_GIVEN = {"fetch_current_spec": False}


class Sdk(ClusterTest):
    def assert_status(self, status, call, *args, **kwargs):
        with self.assertRaises(APIError) as raised:
            call(*args, **kwargs)
        self.assertEqual(raised.exception.status_code, status, raised.exception)

    def test_service_tasks_are_replaced_only_by_a_change(self):
        services = self.client.services
        settings = {
            "name": "web",
            "env": ["A=1"],
            "mode": ServiceMode("replicated", 2),
            "update_config": QUICK_UPDATE,
            "stop_grace_period": 100_000_000,
        }
        service = services.create(IMAGE_1, **settings)
        self.assertEqual(service.attrs["Spec"]["Mode"], {"Replicated": {"Replicas": 2}})
        first = self.wait_for_tasks("web", 2)
        self.assert_status(409, services.create, IMAGE_1, **settings)

        service.reload()
        spec = service.attrs["Spec"]
        service.update(image=IMAGE_1, **settings, **AS_GIVEN)
        service.reload()
        self.assertEqual(service.attrs["Spec"], spec)
        self.assertEqual(service.attrs["PreviousSpec"], spec)
        self.assertEqual(self.wait_for_tasks("web", 2), first)

        services.get("web").scale(3)
        scaled = self.wait_for_tasks("web", 3)

        services.get("web").update(image=IMAGE_2, env=["A=2"])
        updated = self.wait_for_tasks("web", 3, replaced=scaled)
        for task in updated:
            container = self.api.inspect_task(task)["Spec"]["ContainerSpec"]
            self.assertEqual((container["Image"], container["Env"]), (IMAGE_2, ["A=2"]))

        services.get("web").force_update()
        self.wait_for_tasks("web", 3, replaced=updated)
        self.assertEqual(services.get("web").attrs["Spec"]["TaskTemplate"]["ForceUpdate"], 1)
        self.assert_status(500, service.update, env=["A=stale version"])

        service.remove()
        self.assertRaises(NotFound, services.get, "web")
        self.assertNotEqual(services.create(IMAGE_1, **settings).id, service.id)

    def test_secret_and_config_get_a_new_id_with_new_content(self):
        kinds = [
            ("secrets", self.client.secrets, SecretReference),
            ("configs", self.client.configs, ConfigReference),
        ]
        for kind, objects, reference in kinds:
            with self.subTest(kind):
                first = objects.create(name="key", data=b"1", labels={"a": "1"})
                self.assert_status(409, objects.create, name="key", data=b"1")
                self.assertEqual([o.id for o in objects.list(filters={"label": "a=1"})], [first.id])

                # The SDK has no method for an update.
                first.reload()
                spec = {**first.attrs["Spec"], "Labels": {"a": "2"}}
                version = first.attrs["Version"]["Index"]
                self.request("POST", f"/{kind}/{first.id}/update", spec, version=version)
                self.assertEqual(objects.get("key").attrs["Spec"], spec)

                references = {kind: [reference(first.id, "key")]}
                user = self.client.services.create(IMAGE_1, name=f"uses-{kind}", **references)
                self.assert_status(400, first.remove)
                user.remove()
                first.remove()
                self.assertRaises(NotFound, objects.get, "key")

                second = objects.create(name="key", data=b"2")
                self.assertNotEqual(second.id, first.id)
                second.remove()

    def test_node_label_is_added_changed_and_removed(self):
        node = self.client.nodes.get(self.client.info()["Swarm"]["NodeID"])
        for labels in [{"zone": "a"}, {"zone": "a"}, {"zone": "b"}, {}]:
            spec = {**node.attrs["Spec"], "Labels": labels}
            node.update(spec)
            node.reload()
            self.assertEqual(node.attrs["Spec"], spec)
            in_zone = self.client.nodes.list(filters={"node.label": "zone=a"})
            self.assertEqual(len(in_zone), int(labels == {"zone": "a"}))

    def test_stack_is_found_and_removed_by_its_label(self):
        """The API has no stacks. Clients treat the objects with one namespace label as a stack."""
        labels = {"com.docker.stack.namespace": "shop"}
        in_stack = {"filters": {"label": "com.docker.stack.namespace=shop"}}
        services, networks = self.client.services, self.client.networks
        network = networks.create("shop_default", driver="overlay", labels=labels)
        settings = {"labels": labels, "networks": [network.id], "stop_grace_period": 100_000_000}
        settings |= {"update_config": QUICK_UPDATE, "mode": ServiceMode("replicated", 1)}
        for name in ["shop_web", "shop_db"]:
            services.create(IMAGE_1, name=name, **settings)
        services.create(IMAGE_1, name="other")
        web, db = self.wait_for_tasks("shop_web", 1), self.wait_for_tasks("shop_db", 1)

        for service in services.list(**in_stack):
            image = IMAGE_2 if service.name == "shop_web" else IMAGE_1
            service.update(image=image, name=service.name, **settings, **AS_GIVEN)
        self.wait_for_tasks("shop_web", 1, replaced=web)
        self.assertEqual(self.wait_for_tasks("shop_db", 1), db)

        for service in services.list(**in_stack):
            service.remove()
        wait_until("the stack's tasks are deleted", lambda: len(self.api.tasks()) == 1)
        for found in networks.list(**in_stack):
            found.remove()
        wait_until("the network is deleted", lambda: not networks.list(**in_stack))
        self.assertEqual([service.name for service in services.list()], ["other"])
