//! The search for mounts of deleted files in `/proc`, and their replacement inside a namespace.
//!
//! A container keeps the old file when the source of its bind mount is deleted and created again,
//! as its API socket is when the agent restarts. Such a mount is *stale*.

use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount_change,
    mount_remount, move_mount, open_tree, unmount,
};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A line of `/proc/PID/mountinfo`. See proc_pid_mountinfo(5).
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    /// The file system, as `MAJOR:MINOR`.
    device: Vec<u8>,
    /// The mounted file or directory, relative to the root of its file system.
    root: PathBuf,
    is_deleted: bool,
    mount_point: PathBuf,
    is_read_only: bool,
}

/// The mount of a deleted file, with its mount namespace.
pub(super) struct StaleMount {
    namespace: Arc<File>,
    mount: Mount,
}

/// Returns the mounts of deleted files in all namespaces that this process may inspect.
pub(super) fn find_stale_mounts() -> Vec<StaleMount> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };

    let mut visited = BTreeSet::new();
    let mut stale_mounts = Vec::new();
    for entry in entries.flatten() {
        let is_process = entry
            .file_name()
            .as_encoded_bytes()
            .iter()
            .all(u8::is_ascii_digit);
        if !is_process {
            continue;
        }

        // The process may have exited, or may belong to another user.
        if let Ok(mounts) = stale_mounts_of(&entry.path(), &mut visited) {
            stale_mounts.extend(mounts);
        }
    }
    stale_mounts
}

/// Returns the mounts of deleted files in the namespace of `process`, which is a directory in
/// `/proc`. Adds the namespace to `visited`, and returns nothing if it was already there.
fn stale_mounts_of(process: &Path, visited: &mut BTreeSet<u64>) -> io::Result<Vec<StaleMount>> {
    // The descriptor keeps referring to this process even if its id is reused.
    let process = File::open(process)?;

    let namespace = Arc::new(open_in(&process, "ns/mnt")?);
    let id = namespace.metadata()?.ino();
    if visited.contains(&id) {
        return Ok(Vec::new());
    }

    let mounts = read_mounts(open_in(&process, "mountinfo")?)?;
    visited.insert(id);

    let deleted = mounts.into_iter().filter(|mount| mount.is_deleted);
    Ok(deleted
        .map(|mount| StaleMount {
            namespace: namespace.clone(),
            mount,
        })
        .collect())
}

fn open_in(dir: &File, name: &str) -> io::Result<File> {
    let descriptor = openat(dir, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    Ok(File::from(descriptor))
}

/// Mounts `file` in place of those `stale_mounts` that had the same path. Tries all of them,
/// and returns the first error.
pub(super) fn replace(file: &Path, stale_mounts: &[StaleMount]) -> io::Result<()> {
    let file = fs::canonicalize(file)?;
    let own_mounts = read_mounts(File::open("/proc/self/mountinfo")?)?;
    let (device, root) =
        locate(&file, &own_mounts).ok_or_else(|| io::Error::other("the file is on no mount"))?;

    let mut results = Vec::new();
    for stale in stale_mounts {
        if stale.mount.device == device && stale.mount.root == root {
            results.push(mount_on_new_thread(&file, stale));
        }
    }

    if results.is_empty() {
        return Err(io::Error::other(
            "the container's mounts are not accessible",
        ));
    }
    results.into_iter().collect()
}

/// A thread cannot return from a container's namespace, so each mount gets its own.
fn mount_on_new_thread(file: &Path, stale: &StaleMount) -> io::Result<()> {
    std::thread::scope(|scope| {
        let thread =
            std::thread::Builder::new().spawn_scoped(scope, || enter_and_mount(file, stale))?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Moves the calling thread into the namespace of `stale`, and mounts `file` in its place.
fn enter_and_mount(file: &Path, stale: &StaleMount) -> io::Result<()> {
    let device = fs::metadata(file)?.dev();
    let new_mount = open_tree(
        CWD,
        file,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;

    // Gives the thread its own root and working directory.
    unshare(CloneFlags::CLONE_FS)?;
    setns(&*stale.namespace, CloneFlags::CLONE_NEWNS)?;

    // The container can rename directories, but not the mount point within its directory.
    let Mount {
        mount_point,
        is_read_only,
        ..
    } = &stale.mount;
    let (dir, name) = mount_point
        .parent()
        .zip(mount_point.file_name())
        .ok_or(io::ErrorKind::InvalidInput)?;
    rustix::process::chdir(dir)?;

    let old = fs::symlink_metadata(name)?;
    let is_deleted_file = old.dev() == device && old.nlink() == 0;
    if !is_deleted_file {
        return Err(io::Error::other(format!(
            "another file is now at {}",
            mount_point.display()
        )));
    }

    // The kernel does not mount anything on top of a deleted file.
    unmount(name, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    move_mount(
        &new_mount,
        "",
        CWD,
        name,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?;

    mount_change(name, MountPropagationFlags::PRIVATE)?;
    if *is_read_only {
        mount_remount(name, MountFlags::BIND | MountFlags::RDONLY, "")?;
    }
    Ok(())
}

/// Returns the device of the canonical path `file`, and its path within that file system.
fn locate<'a>(file: &Path, mounts: &'a [Mount]) -> Option<(&'a [u8], PathBuf)> {
    let containing = mounts
        .iter()
        .filter(|mount| file.starts_with(&mount.mount_point));
    // Of several mounts on one directory, the last is visible.
    let mount = containing.max_by_key(|mount| mount.mount_point.as_os_str().len())?;

    let below_mount_point = file.strip_prefix(&mount.mount_point).ok()?;
    Some((&mount.device, mount.root.join(below_mount_point)))
}

/// Returns the mount points that a process sees. `process` is a pid or `self`.
pub(super) fn mount_points(process: &str) -> io::Result<Vec<PathBuf>> {
    let mounts = read_mounts(File::open(format!("/proc/{process}/mountinfo"))?)?;
    Ok(mounts.into_iter().map(|mount| mount.mount_point).collect())
}

fn read_mounts(mut mountinfo: impl Read) -> io::Result<Vec<Mount>> {
    let mut text = Vec::new();
    mountinfo.read_to_end(&mut text)?;
    Ok(text
        .split(|byte| *byte == b'\n')
        .filter_map(parse_mount)
        .collect())
}

fn parse_mount(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ').skip(2);
    let device = fields.next()?;
    let root = fields.next()?;
    let mount_point = fields.next()?;
    let options = fields.next()?;

    let deleted = root.strip_suffix(b"//deleted");
    Some(Mount {
        device: device.to_vec(),
        root: unescape(deleted.unwrap_or(root))?,
        is_deleted: deleted.is_some(),
        mount_point: unescape(mount_point)?,
        is_read_only: options.starts_with(b"ro"),
    })
}

/// Decodes a path in which every backslash starts an octal escape, such as `\040` for a space.
fn unescape(field: &[u8]) -> Option<PathBuf> {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next()?.to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(3)?;
        path.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
        path.extend(rest);
    }
    Some(OsString::from_vec(path).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_mount_matches_the_location_of_its_file() {
        let text = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
                    2 1 0:20 / /run rw shared:5 - tmpfs tmpfs rw\n\
                    3 2 0:21 /sub /run rw - tmpfs tmpfs rw\n\
                    4 1 0:21 /sub/a/api.sock//deleted /my\\040dir/docker.sock ro,nosuid - tmpfs tmpfs rw\n";
        let mounts = read_mounts(text.as_bytes()).unwrap();
        let (device, root) = locate(Path::new("/run/a/api.sock"), &mounts).unwrap();
        let mount_point = "/my dir/docker.sock".into();
        let expected = Mount {
            device: device.to_vec(),
            root,
            is_deleted: true,
            mount_point,
            is_read_only: true,
        };
        assert_eq!(mounts[3], expected);
        assert!(!mounts[2].is_deleted && !mounts[2].is_read_only);
    }
}
