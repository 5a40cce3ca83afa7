"""The docker commands of shepherd 1.8, except for its queries of the registry."""

import subprocess

from support import IMAGE_1, IMAGE_2, TIMEOUT_SECS, ClusterTest

IMAGE = "TaskTemplate.ContainerSpec.Image"


def docker(*args):
    command = ["docker", *args]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT_SECS).stdout.strip()


def inspect(field):
    return docker("service", "inspect", "web", "-f", "{{%s}}" % field)


class Shepherd(ClusterTest):
    def run_round(self, image):
        """Returns whether shepherd would report an update. `image` stands for the tag's digest."""
        self.assertEqual(docker("service", "ls", "--quiet", "--filter", "", "--format", "{{.Name}}"), "web")
        self.assertEqual(inspect('index .Spec.Labels "shepherd.auth.config"'), "")
        self.assertEqual(docker("service", "ls", "-f", "name=web").splitlines()[1].split()[3], "1/1")
        docker("service", "update", "web", "--detach=false", "--no-resolve-image", f"--image={image}")
        self.assertEqual(inspect(f".Spec.{IMAGE}"), image)
        return inspect(f".PreviousSpec.{IMAGE}") != image

    def test_update_is_reported_only_in_the_round_with_a_new_image(self):
        options = ["--name=web", "--no-resolve-image", "--update-monitor=100ms", "--stop-grace-period=100ms"]
        docker("service", "create", "--detach", *options, IMAGE_1)
        first = self.wait_for_tasks("web", 1)
        self.assertFalse(self.run_round(IMAGE_1))
        self.assertTrue(self.run_round(IMAGE_2))
        second = self.wait_for_tasks("web", 1, replaced=first)
        self.assertFalse(self.run_round(IMAGE_2))
        self.assertEqual(self.wait_for_tasks("web", 1), second)
