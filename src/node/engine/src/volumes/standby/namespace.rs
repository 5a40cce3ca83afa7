//! Paths and commands in the engine's mount namespace.
//!
//! The agent's systemd unit has a mount namespace of its own, whose mounts the engine does not see.
//! All work on copies therefore happens in the engine's: commands enter it with `nsenter`, and files
//! are reached through `/proc/PID/root`.

use crate::refused;
use crate::volumes::{DISK_TIMEOUT, on_disk};
use peer_model::engine::OpError;
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use tokio::process::Command;
use tokio::time::timeout;

/// The directories that a service's `PATH` may lack.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The programs that a copy needs, each with the package that has it.
const PROGRAMS: [(&str, &str); 6] = [
    ("btrfs", "btrfs-progs"),
    ("mkfs.btrfs", "btrfs-progs"),
    ("nsenter", "util-linux"),
    ("losetup", "mount"),
    ("mount", "mount"),
    ("umount", "mount"),
];

/// The mount namespace of a running engine.
#[derive(Debug, Clone)]
pub(crate) struct EngineNamespace {
    /// The process that listens on the engine's socket. It is 0 in another pid namespace.
    pub pid: i32,
    /// The engine's data directory, as the engine sees it.
    pub root: PathBuf,
    /// True if the engine is rootless or uses `userns-remap`.
    pub has_user_namespace: bool,
}

impl EngineNamespace {
    /// Returns the agent's path of a file that the engine has at the absolute `path`.
    pub fn reach(&self, path: &Path) -> PathBuf {
        let mut reached = OsString::from(format!("/proc/{}/root", self.pid));
        reached.push(path);
        reached.into()
    }

    /// Returns a command that runs `program` in this namespace. Dropping its child closes the
    /// program's pipes, which ends a transfer.
    pub(super) fn command(&self, program: &str) -> Command {
        // The programs read `/proc/self`, which exists only in the pid namespace of that `/proc`.
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &self.pid.to_string()])
            .args(["--mount", "--pid", "--", program])
            .env("PATH", search_path())
            .env("LC_ALL", "C")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    /// Returns why this machine cannot have copies, if it cannot, as a clause with the fix.
    pub(super) async fn obstacle(&self) -> Option<String> {
        let namespace = self.clone();
        let checking = on_disk("checking for btrfs", move || Ok(namespace.find_obstacle()));
        checking
            .await
            .unwrap_or_else(|error| Some(error.to_string()))
    }

    fn find_obstacle(&self) -> Option<String> {
        if !cfg!(target_os = "linux") || !rustix::process::geteuid().is_root() {
            return Some("its agent does not run as root on Linux: start it as root".into());
        }
        if self.has_user_namespace {
            return Some("its engine is rootless or uses userns-remap: use another node".into());
        }
        if !self.reach(&self.root.join("volumes")).is_dir() {
            return Some(
                "its agent cannot see the engine's process: run the agent on the machine itself"
                    .into(),
            );
        }

        if !kernel_has_btrfs() {
            return Some(
                "its kernel has no btrfs: install a kernel that has it (that of RHEL does not)"
                    .into(),
            );
        }
        if !self.reach(Path::new("/dev/loop-control")).exists() {
            return Some("it has no loop devices: run `modprobe loop` there".into());
        }

        let mut programs = PROGRAMS.iter();
        if let Some((program, package)) = programs.find(|(program, _)| !self.has_program(program)) {
            return Some(format!(
                "it lacks the program {program}: run `apt-get install {package}` there, or install \
                 that package with its own package manager"
            ));
        }

        is_setgid_forbidden().then(|| {
            "its systemd unit has RestrictSUIDSGID, which a standby would violate: set it to `no` \
             with `systemctl edit peer` there, and restart the agent"
                .into()
        })
    }

    fn has_program(&self, program: &str) -> bool {
        let is_executable = |path: PathBuf| {
            // A link may be absolute, and would then be resolved outside the namespace.
            let metadata = path.symlink_metadata();
            metadata.is_ok_and(|file| !file.is_dir() && file.permissions().mode() & 0o111 != 0)
                && path.metadata().is_ok_and(|file| file.len() > 0)
        };

        let path = search_path();
        let mut directories = std::env::split_paths(&path).filter(|path| path.is_absolute());
        directories.any(|directory| is_executable(self.reach(&directory.join(program))))
    }
}

/// Runs a command to its end, and returns its output. `activity` describes it for errors.
pub(super) async fn run(activity: &str, command: &mut Command) -> Result<String, OpError> {
    let output = timeout(DISK_TIMEOUT, command.output())
        .await
        .map_err(|_| OpError::TimedOut(activity.to_owned()))?;
    check_exit(activity, output)
}

/// Returns the output of a command that has succeeded, or else an error with its last message.
pub(super) fn check_exit(
    activity: &str,
    output: std::io::Result<Output>,
) -> Result<String, OpError> {
    let output = output.map_err(|error| refused(format!("{activity} failed: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }

    let messages = String::from_utf8_lossy(&output.stderr);
    let mut lines = messages.lines().map(str::trim);
    let first_error = lines.clone().find(|line| line.starts_with("ERROR"));
    let message = first_error.or_else(|| lines.find(|line| !line.is_empty()));
    Err(refused(match message {
        Some(message) => format!("{activity} failed: {message}"),
        None => format!("{activity} failed: {}", output.status),
    }))
}

fn search_path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    if !path.is_empty() {
        path.push(":");
    }
    path.push(SYSTEM_PATH);
    path
}

/// Returns true if the kernel has btrfs, or has the module that `mount` would load.
fn kernel_has_btrfs() -> bool {
    let file_systems = std::fs::read_to_string("/proc/filesystems").unwrap_or_default();
    if file_systems.split_whitespace().any(|name| name == "btrfs") {
        return true;
    }

    let system = rustix::system::uname();
    let release = system.release().to_string_lossy();
    Path::new(&format!("/lib/modules/{release}/kernel/fs/btrfs")).exists()
}

/// Returns true if a system call filter keeps this process from setting the setgid bit.
fn is_setgid_forbidden() -> bool {
    // The filter refuses the call before the kernel finds that the path is empty.
    let result = std::fs::set_permissions("", std::fs::Permissions::from_mode(0o2700));
    result.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}
