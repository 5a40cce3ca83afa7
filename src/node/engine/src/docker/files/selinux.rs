//! SELinux labels of the files that the agent mounts into containers.

use rustix::fs::XattrFlags;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// A file that exists only while SELinux is enabled, in the enforcing or the permissive mode.
const SELINUX_ENFORCE_FILE: &str = "/sys/fs/selinux/enforce";
/// The SELinux label of files that every confined container may use.
const CONTAINER_FILE_LABEL: &str = "system_u:object_r:container_file_t:s0";

/// Returns true if the node's kernel has SELinux enabled.
pub(in crate::docker) fn is_selinux_enabled() -> bool {
    Path::new(SELINUX_ENFORCE_FILE).exists()
}

/// Lets containers that SELinux confines read a file. The engine does not relabel the source of a
/// bind mount.
///
/// A failure is only logged, because most engines do not confine their containers.
pub(in crate::docker) fn label_for_containers(path: &Path) {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);

    let Err(error) = set_selinux_label(path, Path::new(SELINUX_ENFORCE_FILE)) else {
        return;
    };

    let has_warned = HAS_WARNED.swap(true, Ordering::Relaxed);
    if !has_warned {
        tracing::warn!(
            path = %path.display(),
            %error,
            "cannot set a file's SELinux label; if the engine confines containers, they cannot \
             read their secrets, configs, project files or resolv.conf"
        );
    }
}

/// Gives a file the [`CONTAINER_FILE_LABEL`]. Does nothing unless `enforce_file` exists.
pub(super) fn set_selinux_label(path: &Path, enforce_file: &Path) -> io::Result<()> {
    if !enforce_file.exists() {
        return Ok(());
    }

    let label = CONTAINER_FILE_LABEL.as_bytes();
    rustix::fs::setxattr(path, "security.selinux", label, XattrFlags::empty())
        .map_err(io::Error::from)
}
