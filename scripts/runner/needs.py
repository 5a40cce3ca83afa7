"""The programs and privileges that tests need, and their installation.

A test fails if something that it needs is missing. The runner therefore leaves out the tests whose
needs it cannot meet, and counts them as skipped.
"""

import functools
import os
import platform
import shutil
import sys
import tempfile
from dataclasses import dataclass, field
from typing import Callable, Optional

from selection import matches
from shell import ROOT, is_root, output, run, succeeds, target_dir

# The commit of format version 1. The tests of upgrades start from its binary.
OLD_RELEASE_COMMIT = "ad6cbcdbeba1f1f304dcd9a36f1a7217b9adf192"
AXE_VERSION = "4.14.1"
# The name of the archive that tests/docker-sdk/source.txt pins.
SDK_SOURCE = "docker-7.0.0"
EXAMPLE_IMAGES = ["nginx", "python", "postgres", "redis", "whoami", "prometheus", "node-exporter"]


class Unavailable(Exception):
    """A need cannot be met on this machine. The message says why."""


@dataclass(frozen=True)
class Need:
    """Something that the tests which match `tests` cannot run without."""

    name: str
    tests: list
    # Programs that must be in PATH, each with its Debian package.
    programs: dict = field(default_factory=dict)
    # Runs after the programs are installed. Raises `Unavailable` if it fails.
    set_up: Optional[Callable] = None

    def applies_to(self, test_id: str) -> bool:
        return matches(test_id, self.tests)

    def missing_packages(self) -> list:
        return [package for program, package in self.programs.items() if not shutil.which(program)]


def require(condition, reason: str):
    if not condition:
        raise Unavailable(reason)


@functools.cache
def update_package_lists() -> bool:
    return is_root() and shutil.which("apt-get") is not None and run("apt-get", "update", "-qq")


def install_packages(packages):
    """Installs Debian packages if this process is allowed to. The caller checks the result."""
    if packages and update_package_lists():
        print(f"Installing {' '.join(packages)}")
        environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
        run("sh", "-c", 'apt-get install -y -qq "$@" >/dev/null', "sh", *packages, env=environment)


def download_dir(name: str):
    path = target_dir() / name
    path.mkdir(exist_ok=True)
    return path


def install_cargo_tool(name: str):
    """Installs a program from conda-forge, or from its crate if that fails, and adds it to PATH."""
    prefix = target_dir() / "tools" / name
    os.environ["PATH"] += f"{os.pathsep}{prefix / 'bin'}"

    if not shutil.which(name) and shutil.which("micromamba"):
        run("micromamba", "create", "-q", "-y", "-p", prefix, "-c", "conda-forge", name)
    if not shutil.which(name):
        run("cargo", "install", "--locked", "--root", prefix, name)

    require(shutil.which(name), f"cannot install {name}")


def install_from_conda_forge(name: str, *packages: str):
    """Puts the programs of conda-forge's `packages` first in PATH. One of them is `name`."""
    prefix = target_dir() / "tools" / name

    if not (prefix / "bin" / name).exists():
        require(shutil.which("micromamba"), "install micromamba")
        create = ["micromamba", "create", "-q", "-y", "-p", prefix, "-c", "conda-forge"]
        require(run(*create, "--no-deps", *packages), f"cannot install {name}")

    os.environ["PATH"] = f"{prefix / 'bin'}{os.pathsep}{os.environ['PATH']}"


def check_root():
    require(is_root(), "not running as root")


def check_namespaces():
    check_root()
    require(succeeds("unshare", "--net", "--mount", "true"), "cannot create network namespaces")


def check_ipv6():
    require(os.path.exists("/proc/net/if_inet6"), "the kernel has no IPv6")


def check_lint_components():
    is_installed = succeeds("cargo", "clippy", "--version") and succeeds("cargo", "fmt", "--version")
    require(is_installed, "run `rustup component add clippy rustfmt`")


def check_debian_on_x86():
    check_root()
    require(platform.machine() == "x86_64" and shutil.which("apt-get"), "not Debian on x86-64")


def fetch_axe():
    directory = download_dir(f"axe-{AXE_VERSION}")
    script = directory / "package/axe.min.js"

    if not script.exists():
        if not shutil.which("npm"):
            install_packages(["npm"])
        download = f"timeout 120 npm pack --silent axe-core@{AXE_VERSION} && tar xzf axe-core-*.tgz"
        require(run("sh", "-c", download, cwd=directory), "cannot download axe-core with npm")

    os.environ["PEER_TEST_AXE"] = str(script)


def unpack_program(package: str, path: str) -> str:
    """Returns a program from PATH, or from a Debian package whose installation would start a daemon."""
    name = os.path.basename(path)
    directory = download_dir(name)
    program = shutil.which(name) or directory / path

    if not os.path.exists(program):
        update_package_lists()
        download = f"timeout 120 apt-get download -qq {package} && dpkg-deb -x {package}_*.deb ."
        require(run("sh", "-c", download, cwd=directory), f"cannot download Debian's {package}")

    return str(program)


def fetch_promtool():
    os.environ["PROMTOOL"] = unpack_program("prometheus", "usr/bin/promtool")


def fetch_knot():
    program = unpack_program("knot", "usr/sbin/knotd")

    # knot-dnsutils has installed the other libraries.
    if not succeeds(program, "--version"):
        install_packages(["libcap-ng0", "liblmdb0", "liburcu8", "libzscanner4"])
    require(succeeds(program, "--version"), "install the libraries of Debian's knot")

    os.environ["PEER_TEST_KNOTD"] = program


def install_stream_libraries():
    # Debian's packages are only for its own interpreter, which may not be the one in PATH.
    check = ["sh", "-c", "/usr/bin/python3 -c 'import grpc, websockets'"]
    packages = ["python3-grpcio", "python3-websockets"]

    if not succeeds(*check):
        install_packages(packages)
    require(succeeds(*check), f"install these Debian packages: {' '.join(packages)}")


def create_python_environment(name: str, requirements):
    """Returns a virtual environment with the packages in the file `requirements`."""
    venv = target_dir() / name
    installed = venv / "requirements.txt"
    if installed.exists() and installed.read_text() == requirements.read_text():
        return venv

    # Debian's python3 needs a separate package to create environments.
    if not succeeds(sys.executable, "-c", "import ensurepip"):
        install_packages(["python3-venv"])
    require(run(sys.executable, "-m", "venv", "--clear", venv), "cannot run `python3 -m venv`")

    install = [venv / "bin/pip", "install", "--quiet", "--no-compile", "-r", requirements]
    require(run("timeout", "600", *install), f"cannot install {requirements.relative_to(ROOT)}")

    shutil.copy(requirements, installed)
    return venv


def install_swarm_clients():
    venv = create_python_environment("client-venv", ROOT / "tests/clients/requirements.txt")
    os.environ["PEER_TEST_VENV"] = str(venv)


def fetch_docker_sdk_suite():
    """Unpacks the source of the Docker SDK for Python, and installs what its tests import."""
    files = ROOT / "tests/docker-sdk"
    venv = create_python_environment("docker-sdk-venv", files / "requirements.txt")
    directory = download_dir("docker-sdk")
    archive = directory / f"{SDK_SOURCE}.tar.gz"

    # pip saves the archive only if it has the hash in source.txt.
    if not archive.exists():
        options = ["--quiet", "--no-deps", "--no-build-isolation", "-r", files / "source.txt"]
        download = ["timeout", "120", venv / "bin/pip", "download", *options]
        require(run(*download, cwd=directory), "cannot download the SDK's source with pip")

    require(run("tar", "xzf", archive, cwd=directory), f"cannot unpack {archive}")

    os.environ["PEER_TEST_SDK_VENV"] = str(venv)
    os.environ["PEER_TEST_SDK_SOURCE"] = str(directory / SDK_SOURCE)


def build_example_images(names):
    # The tests would build missing images too, but the downloads would count towards their timeouts.
    check_root()
    require(run("scripts/example-images", "build", *names), "scripts/example-images failed")


def build_traefik_image():
    require(shutil.which("micromamba"), "install micromamba")
    build_example_images(["traefik"])


def build_application_images():
    require(shutil.which("micromamba"), "install micromamba")
    build_example_images(["etcd", "mongo", "rabbitmq", "clients"])


def build_virtual_machines():
    check_debian_on_x86()
    check_namespaces()
    require(os.path.exists("/dev/net/tun"), "the kernel has no TUN devices")
    require(output("scripts/vm", "build", quiet=False), "scripts/vm failed")
    build_example_images(["iperf3", "nginx", "python", "postgres", "redis"])


def build_machines():
    check_root()
    require(output("scripts/machine", "build", quiet=False), "scripts/machine failed")


def newer_engine_programs():
    """Returns the directory that `fetch_newer_engine` fills with programs."""
    return target_dir() / "newer-engine/bin"


def unpack_from_unstable(name: str, packages):
    """Unpacks packages of Debian unstable from this machine's mirror, and returns their directory.

    apt verifies the signature of the package list, and the hash of each package.
    """
    # An interrupted attempt may have left packages of other versions.
    directory = download_dir(name)
    shutil.rmtree(directory)
    directory.mkdir()

    mirrors = output("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian")
    require(mirrors, "this machine has no Debian mirror")
    (directory / "sources.list").write_text(f"deb {mirrors.split()[0]} unstable main\n")
    (directory / "lists/partial").mkdir(parents=True, exist_ok=True)

    apt = [
        "apt-get",
        "-qq",
        f"-oDir::Etc::SourceList={directory}/sources.list",
        "-oDir::Etc::SourceParts=-",
        f"-oDir::State::Lists={directory}/lists",
        f"-oDir::Cache={directory}",
        "-oAPT::Sandbox::User=root",
    ]
    require(run(*apt, "update"), "cannot list the packages of Debian unstable")

    for package in packages:
        require(run(*apt, "download", package, cwd=directory), f"cannot download {package}")
        unpack = f"dpkg-deb -x {package}_*.deb ."
        require(run("sh", "-c", unpack, cwd=directory), f"cannot unpack {package}")

    return directory


def fetch_newer_pebble():
    """Unpacks Debian unstable's Pebble, in which a test can set a certificate's renewal window."""
    program = target_dir() / "newer-pebble/pebble"

    if not program.exists():
        unpacked = unpack_from_unstable("newer-pebble", ["pebble"]) / "usr/bin/pebble"
        require(run(unpacked, "-version"), "Debian unstable's pebble does not run here")
        unpacked.rename(program)

    os.environ["PEER_TEST_NEWER_PEBBLE"] = str(program)


def fetch_newer_engine():
    """Unpacks Debian unstable's Docker Engine and containerd."""
    if newer_engine_programs().exists():
        return

    # The host's runc stays, because that of Debian unstable needs a newer C library than Debian 12's.
    directory = unpack_from_unstable("newer-engine", ["docker.io", "containerd"])

    programs = directory / "usr/sbin"
    for name in ("containerd", "containerd-shim-runc-v2"):
        (directory / "usr/bin" / name).rename(programs / name)
    for name in ("dockerd", "containerd"):
        require(run(programs / name, "--version"), f"Debian unstable's {name} does not run here")

    programs.rename(newer_engine_programs())


def old_release_binary():
    """Returns the program that `build_old_release` creates."""
    return target_dir() / f"old-release-{OLD_RELEASE_COMMIT[:12]}/peer"


def build_old_release():
    program = old_release_binary()
    os.environ["PEER_TEST_OLD_RELEASE"] = str(program)
    if program.exists():
        return

    # With the same target directory, Cargo would overwrite the current build.
    with tempfile.TemporaryDirectory(dir=target_dir()) as source:
        export = ["git", "archive", f"--output={source}/source.tar", OLD_RELEASE_COMMIT]
        require(run(*export), f"commit {OLD_RELEASE_COMMIT} is missing; run `git fetch --unshallow`")
        require(run("tar", "xf", "source.tar", cwd=source), "cannot unpack its source")

        build = ["cargo", "build", "--locked", "--bin=peer", "--target-dir=target"]
        require(run("env", "CARGO_INCREMENTAL=0", *build, cwd=source), "it does not build")

        program.parent.mkdir(exist_ok=True)
        os.rename(f"{source}/target/debug/peer", program)


def set_up_advisory_audit():
    if "ADVISORY_DB" not in os.environ:
        database = "https://github.com/RustSec/advisory-db"
        is_reachable = succeeds("timeout", "30", "git", "ls-remote", database, "HEAD")
        require(is_reachable, f"cannot reach {database}; set ADVISORY_DB to a checkout")

    install_cargo_tool("cargo-audit")


NEXTEST = Need("cargo-nextest", tests=[], set_up=lambda: install_cargo_tool("cargo-nextest"))

NEEDS = [
    Need("clippy and rustfmt", tests=["lint/format", "lint/clippy"], set_up=check_lint_components),
    Need(
        "network namespaces",
        tests=[
            "unit/peer-mesh::kernel::tests::*",
            "unit/peer-netd::tests::*",
            "unit/peer-netd::probe::tests::*",
            "unit/peer-tunnel::tests::*",
            "bench/peer-netd::*",
            "bench/tunnel",
        ],
        programs={"ip": "iproute2", "nft": "nftables", "iptables": "iptables", "ethtool": "ethtool"},
        set_up=check_namespaces,
    ),
    Need(
        "root",
        tests=[
            "integration/security::process::socket_and_data_directory_*",
            "integration/security::process::agent_dumps_no_core_*",
        ],
        set_up=check_root,
    ),
    Need(
        "the docker CLI",
        tests=[
            "unit/peer-api::tests::docker_cli::*",
            "integration/canary::*",
            "integration/clients::*",
            "integration/compose::*",
            "integration/docker_cli::*",
            "integration/docker_compat::*",
            "integration/peer_cli::secrets_and_configs_*",
            "integration/peer_cli::stack_supports_*",
            "integration/remote_api::tcp_api_accepts_client_certificate_*",
            "integration/security::autolock::docker_cli_*",
            "integration/standby::*_docker_cli",
        ],
        programs={"docker": "docker.io"},
    ),
    Need("curl", tests=["integration/*"], programs={"curl": "curl"}),
    Need("setsid", tests=["integration/interrupt::*"], programs={"setsid": "util-linux"}),
    Need(
        "tmux",
        tests=["lab/exec::*", "long/lab-newest-engine-*"],
        programs={"tmux": "tmux"},
    ),
    Need(
        "Chromium and axe-core",
        tests=["integration/dashboard::browser::*"],
        programs={"chromium": "chromium", "chromedriver": "chromium-driver"},
        set_up=fetch_axe,
    ),
    Need("promtool", tests=["integration/dashboard::http::grafana_*"], set_up=fetch_promtool),
    Need("third-party clients", tests=["integration/clients::*"], set_up=install_swarm_clients),
    Need(
        "Debian's packaging tools",
        tests=["release/*"],
        programs={
            "lintian": "lintian",
            "shellcheck": "shellcheck",
            "readelf": "binutils",
            "nft": "nftables",
            "iptables": "iptables",
            "curl": "curl",
        },
    ),
    Need("Valgrind", tests=["sim/linearity::*"], programs={"valgrind": "valgrind"}),
    Need(
        "real engines",
        tests=[
            "lab/*",
            "long/docker-sdk-suite",
            "long/lab-*",
            "long/*::*",
            "bench/backups::*",
            "bench/images::*",
            "bench/volumes::*",
        ],
        programs={
            "dockerd": "docker.io",
            "docker-registry": "docker-registry",
            "ip": "iproute2",
            "iptables": "iptables",
            "nft": "nftables",
            "tini": "tini",
            "curl": "curl",
            "busybox": "busybox-static",
            "tcpdump": "tcpdump",
        },
        set_up=check_namespaces,
    ),
    Need(
        "musl",
        tests=["*/network::names_resolve_from_the_first_query", "long/lab-mixed-engines"],
        programs={"musl-gcc": "musl-tools", "pgrep": "procps"},
    ),
    Need(
        "restic and rclone",
        tests=["*/backups::*", "integration/*::backups::*", "long/alerts::each_*", "*/lab-soak"],
        programs={"openssl": "openssl", "pgrep": "procps"},
        # Debian 12's restic is too old.
        set_up=lambda: install_from_conda_forge("restic", "restic>=0.17.1", "rclone"),
    ),
    Need(
        "Docker Compose",
        tests=["unit/peer-compose::*oracle::*"],
        # The tests compare with one version, so that a new release cannot fail them.
        set_up=lambda: install_from_conda_forge("docker-compose", "docker-compose=5.5.1"),
    ),
    Need(
        "Docker Buildx",
        tests=["long/lab-newest-engine-*"],
        set_up=lambda: install_from_conda_forge("docker-buildx", "docker-buildx"),
    ),
    Need("IPv6", tests=["lab/mesh::*_mesh_balances_udp_*", "lab/private_ports::*"], set_up=check_ipv6),
    Need(
        "the images of the examples",
        tests=[
            "lab/book::*",
            "lab/examples::*",
            "lab/migrate::*",
            "lab/port_forward::*",
            "lab/volumes::*",
            "long/backups::postgres::*",
            "long/examples::*",
            "long/runs::*",
        ],
        set_up=lambda: build_example_images(EXAMPLE_IMAGES),
    ),
    Need(
        "the images of clustered applications",
        tests=["long/applications::*"],
        programs={"strip": "binutils"},
        set_up=build_application_images,
    ),
    Need(
        "the images of the Django example",
        tests=["long/django::*"],
        set_up=lambda: build_example_images(["django", "postgres"]),
    ),
    Need(
        "Pebble and h2load",
        tests=["*/https::*", "long/django::*"],
        programs={"pebble": "pebble", "h2load": "nghttp2-client", "openssl": "openssl"},
    ),
    Need("a newer Pebble", tests=["long/https::extensions::renewal_*"], set_up=fetch_newer_pebble),
    Need(
        "WebSocket and gRPC for Python",
        tests=["long/https::attacks::*", "long/https::connections::streams_*"],
        set_up=install_stream_libraries,
    ),
    Need(
        "slowhttptest",
        tests=["long/https::attacks::slow_clients_*"],
        programs={"slowhttptest": "slowhttptest"},
    ),
    Need("testssl", tests=["long/https::attacks::testssl_*"], programs={"testssl": "testssl.sh"}),
    Need(
        "Knot DNS",
        tests=["long/https::wildcard::*"],
        programs={"knsupdate": "knot-dnsutils", "kdig": "knot-dnsutils"},
        set_up=fetch_knot,
    ),
    Need("Traefik", tests=["lab/book::*", "lab/examples::traefik_*"], set_up=build_traefik_image),
    Need(
        "machines with systemd",
        tests=[
            "lab/book::*",
            "lab/install::*",
            "lab/maintenance::*",
            "lab/release_image::*",
            "lab/ssh::*",
        ],
        programs={
            "systemd-nspawn": "systemd-container",
            "mmdebstrap": "mmdebstrap",
            "ssh": "openssh-client",
            "readelf": "binutils",
        },
        set_up=build_machines,
    ),
    Need(
        "virtual machines",
        tests=["vm/*", "bench/wireguard::*"],
        programs={
            "qemu-system-x86_64": "qemu-system-x86",
            "qemu-img": "qemu-utils",
            "mmdebstrap": "mmdebstrap",
            "mkfs.ext4": "e2fsprogs",
            "ip": "iproute2",
            "ssh": "openssh-client",
            "objcopy": "binutils",
            "busybox": "busybox-static",
        },
        set_up=build_virtual_machines,
    ),
    Need("the Python SDK's tests", tests=["long/docker-sdk-suite"], set_up=fetch_docker_sdk_suite),
    Need(
        "a newer Docker Engine",
        tests=["long/lab-mixed-engines", "long/lab-newest-engine-*"],
        set_up=fetch_newer_engine,
    ),
    Need(
        "setcap",
        tests=["lab/volumes::pre_copy::*", "long/lab-newest-*"],
        programs={"setcap": "libcap2-bin"},
    ),
    Need(
        "the old release",
        tests=["long/lab-upgrade", "long/volumes::kinds::upgrade_*"],
        programs={"git": "git"},
        set_up=build_old_release,
    ),
    Need("a virtual machine", tests=["long/kernel-wireguard"], set_up=check_debian_on_x86),
    Need(
        "wireguard-go",
        tests=["bench/tunnel"],
        programs={"wireguard-go": "wireguard-go", "iperf3": "iperf3"},
    ),
    Need("a C++ compiler", tests=["long/fuzzing"], programs={"c++": "g++"}),
    Need(
        "cargo-deny",
        tests=["long/dependency-policy"],
        set_up=lambda: install_cargo_tool("cargo-deny"),
    ),
    Need("the advisory database", tests=["long/advisories"], set_up=set_up_advisory_audit),
]


def meet(needs) -> dict:
    """Installs what is missing. Returns the reason for each need that remains unmet, by name."""
    # The first round can remove a needed package whose version conflicts with the new ones.
    for _ in range(2):
        packages = {package for need in needs for package in need.missing_packages()}
        install_packages(sorted(packages))

    unmet = {}
    for need in needs:
        try:
            missing = need.missing_packages()
            require(not missing, f"install these Debian packages: {' '.join(missing)}")
            if need.set_up:
                need.set_up()
        except Unavailable as error:
            unmet[need.name] = f"cannot run without {need.name}: {error}"

    return unmet
