//! Classification of paths: those of the machine itself, and those for temporary files.

use std::path::{Component, Path};

/// Paths whose whole tree belongs to the machine.
const MACHINE_TREES: &[&str] = &[
    "/bin",
    "/boot",
    "/dev",
    "/etc/containerd",
    "/etc/docker",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/network",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/peer",
    "/etc/pki",
    "/etc/resolv.conf",
    "/etc/shadow",
    "/etc/ssh",
    "/etc/ssl/certs",
    "/etc/systemd",
    "/etc/timezone",
    "/lib",
    "/lib64",
    "/proc",
    "/run",
    "/sbin",
    "/sys",
    "/usr/bin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/libexec",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/share/ca-certificates",
    "/usr/share/fonts",
    "/usr/share/zoneinfo",
    "/var/lib/containerd",
    "/var/lib/dbus",
    "/var/lib/docker",
    "/var/lib/peer",
    "/var/lock",
    "/var/run",
];

/// Directories that belong to the machine, although an application can keep its data below them.
const MACHINE_PARENTS: &[&str] = &[
    "/",
    "/etc",
    "/home",
    "/opt",
    "/root",
    "/tmp",
    "/usr",
    "/usr/local",
    "/usr/share",
    "/usr/src",
    "/var",
    "/var/lib",
    "/var/log",
    "/var/tmp",
];

/// Trees in a container whose content does not have to outlive it, unless the spec mounts them.
const TEMPORARY_TREES: &[&str] = &[
    "/dev",
    "/run",
    "/sys",
    "/tmp",
    "/var/cache",
    "/var/log",
    "/var/run",
    "/var/tmp",
];

/// Returns true if the name of a path shows that it is a socket.
pub fn is_socket(path: &str) -> bool {
    path.ends_with(".sock") || path.ends_with(".socket")
}

/// Returns true if a path of the host is a socket, a device, or one of the machine's own files.
pub fn belongs_to_machine(path: &str) -> bool {
    let is_in_volume = matches!(
        clean_parts(path)[..],
        ["var", "lib", "docker", "volumes", _, "_data", ..]
    );
    let path = clean_path(path);

    is_socket(&path)
        || MACHINE_PARENTS.contains(&path.as_str())
        || (is_in_any(&path, MACHINE_TREES) && !is_in_volume)
}

/// Returns true if a path in a container is meant for temporary files, caches or logs.
pub fn is_temporary_path(path: &str) -> bool {
    is_in_any(&clean_path(path), TEMPORARY_TREES)
}

/// Returns the absolute `path` without `.`, `..`, and repeated or trailing slashes.
pub fn clean_path(path: &str) -> String {
    format!("/{}", clean_parts(path).join("/"))
}

fn is_in_any(path: &str, trees: &[&str]) -> bool {
    trees.iter().any(|tree| Path::new(path).starts_with(tree))
}

/// Returns the parts of an absolute path, with `.` and `..` resolved as the engine resolves them.
pub(super) fn clean_parts(path: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    for component in Path::new(path).components() {
        match component {
            Component::Normal(part) => parts.extend(part.to_str()),
            Component::ParentDir => {
                parts.pop();
            }
            _ => {}
        }
    }
    parts
}
