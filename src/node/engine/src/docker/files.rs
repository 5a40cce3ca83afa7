//! Secret and config files that are bind-mounted into containers.
//!
//! The files are stored in a memory-backed directory that only the agent's user can read, and are
//! removed with their container. They are never written to disk. If no such directory is available,
//! creating a container with secrets or configs fails.
//!
//! `BASE/NODE/CONTAINER/N` is the N-th file of a container. That directory also holds the
//! container's [API socket](super::api_socket). The engine must see the same mounts as the agent,
//! which is normally true when both run on one machine.

mod selinux;

use super::id_mapping::{FileOwner, IdMapping};
use super::{lock, refused};
use bollard::models::{Mount, MountType};
use parking_lot::Mutex;
use peer_model::engine::{ContainerOwner, ContainerPlan, ObservedContainer, OpError};
use peer_model::secrets::{FileRef, ResolvedFile};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

// Magic numbers of memory-backed file systems; see statfs(2).
const TMPFS: u64 = 0x0102_1994;
const RAMFS: u64 = 0x8584_58f6;

pub(super) use selinux::{is_selinux_enabled, label_for_containers};

/// The reason why a container's files could not be stored.
#[derive(Debug, thiserror::Error)]
pub(super) enum MountError {
    #[error("cannot store the container's secrets: {0:?} is not a valid container name")]
    InvalidName(String),
    #[error(transparent)]
    NoBase(NoBaseDir),
    #[error("cannot store the container's secrets in {}: {error}", dir.display())]
    CreateDir { dir: PathBuf, error: io::Error },
    #[error(
        "cannot write {} {} for user {} and group {}: {error}",
        file.kind.as_str(),
        file.name,
        file.uid,
        file.gid
    )]
    Write {
        file: Box<FileRef>,
        error: io::Error,
    },
}

/// None of the candidates for the base directory is usable.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "secrets and configs need a directory in memory, but none is available ({})",
    failures.join("; ")
)]
pub(super) struct NoBaseDir {
    /// Each candidate with the reason why it was rejected.
    failures: Vec<String>,
}

/// The reason why one candidate for the base directory was rejected.
#[derive(Debug, thiserror::Error)]
enum UnusableDir {
    #[error("not in memory")]
    NotInMemory,
    #[error("{} is not private to this user", .0.display())]
    NotPrivate(PathBuf),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Manages the secret and config files of one agent's containers.
#[derive(Default)]
pub(super) struct MountedFiles {
    base: OnceLock<Result<PathBuf, NoBaseDir>>,
    /// Set once [`MountedFiles::remove_orphans`] has run.
    orphans_removed: AtomicBool,
    /// Held while directories are created or removed, because the node's directory is removed with
    /// its last container.
    dir_lock: Mutex<()>,
}

impl MountedFiles {
    /// Writes the plan's files and returns their bind mounts. Idempotent.
    pub fn write_files(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
        ids: IdMapping,
    ) -> Result<Vec<Mount>, OpError> {
        if plan.files.is_empty() {
            return Ok(Vec::new());
        }

        let dir = self
            .create_container_dir(owner, &plan.name)
            .map_err(refused)?;

        let mut mounts = Vec::new();
        for (number, file) in plan.files.iter().enumerate() {
            match write_resolved_file(&dir, number, file, ids) {
                Ok(mount) => mounts.push(mount),
                Err(error) => {
                    self.remove(owner, &plan.name);
                    return Err(error);
                }
            }
        }
        Ok(mounts)
    }

    /// Creates an empty directory for the container, replacing any existing one.
    fn create_container_dir(
        &self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<PathBuf, MountError> {
        let dir = self.container_dir(owner, name)?;
        let create_dir_error = |error| MountError::CreateDir {
            dir: dir.clone(),
            error,
        };

        if let Err(error) = fs::remove_dir_all(&dir)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(create_dir_error(error));
        }
        self.ensure_dir(&dir).map_err(create_dir_error)?;
        Ok(dir)
    }

    /// Returns the path of a container's directory, which may not exist.
    pub fn container_dir(&self, owner: ContainerOwner, name: &str) -> Result<PathBuf, MountError> {
        if !is_single_component(name) {
            return Err(MountError::InvalidName(name.to_owned()));
        }
        Ok(self.base()?.join(owner.node.to_string()).join(name))
    }

    /// Creates a container's directory if it does not exist.
    pub fn ensure_dir(&self, dir: &Path) -> io::Result<()> {
        let _guard = lock(&self.dir_lock);
        DirBuilder::new().recursive(true).mode(0o700).create(dir)
    }

    /// Removes a container's files. Failures are only logged.
    pub fn remove(&self, owner: ContainerOwner, name: &str) {
        if !is_single_component(name) {
            return;
        }

        // Without a base directory there are no files.
        let Ok(base) = self.base() else { return };

        let _guard = lock(&self.dir_lock);
        let node_dir = base.join(owner.node.to_string());
        let dir = node_dir.join(name);
        if let Err(error) = fs::remove_dir_all(&dir)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(dir = %dir.display(), %error, "cannot remove a container's secrets");
        }

        // Fails while other containers have files in the node's directory.
        let _ = fs::remove_dir(&node_dir);
    }

    /// Removes the files of containers that were deleted while the agent was down. Runs once, on
    /// the first list, before the agent creates any container.
    pub fn remove_orphans(&self, owner: ContainerOwner, containers: &[ObservedContainer]) {
        let has_run = self.orphans_removed.swap(true, Ordering::Relaxed);
        if has_run {
            return;
        }

        let Ok(base) = self.base() else { return };
        let known: BTreeSet<&str> = containers.iter().map(|c| c.name.as_str()).collect();
        let Ok(entries) = fs::read_dir(base.join(owner.node.to_string())) else {
            return;
        };

        for entry in entries.flatten() {
            if let Some(name) = entry.file_name().to_str()
                && !known.contains(name)
            {
                self.remove(owner, name);
            }
        }
    }

    fn base(&self) -> Result<&Path, MountError> {
        self.base
            .get_or_init(find_base)
            .as_deref()
            .map_err(|error| MountError::NoBase(error.clone()))
    }
}

/// Returns whether `name` is a single path component. This prevents path traversal, as the name
/// comes from a record written by another node.
fn is_single_component(name: &str) -> bool {
    let first = Path::new(name).components().next();
    matches!(first, Some(Component::Normal(_))) && !name.contains('/')
}

/// Returns a private directory in the first usable memory-backed location.
fn find_base() -> Result<PathBuf, NoBaseDir> {
    let user = rustix::process::geteuid().as_raw();
    let runtime = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let candidates = [
        Some(PathBuf::from("/run")),
        runtime,
        Some(PathBuf::from("/dev/shm")),
    ];

    let mut failures = Vec::new();
    for parent in candidates.into_iter().flatten() {
        let base = parent.join(format!("peer-files-{user}"));
        match ensure_private_dir(&parent, &base, user) {
            Ok(()) => return Ok(base),
            Err(reason) => failures.push(format!("{}: {reason}", parent.display())),
        }
    }
    Err(NoBaseDir { failures })
}

/// Creates `base` if needed. Fails unless it is memory-backed, owned by `user` and inaccessible to
/// others.
fn ensure_private_dir(parent: &Path, base: &Path, user: u32) -> Result<(), UnusableDir> {
    let kind = rustix::fs::statfs(parent).map_err(io::Error::from)?.f_type;
    #[allow(clippy::cast_sign_loss)]
    let in_memory = [TMPFS, RAMFS].contains(&(kind as u64 & 0xffff_ffff));
    if !in_memory {
        return Err(UnusableDir::NotInMemory);
    }

    let created = DirBuilder::new().mode(0o700).create(base);
    if let Err(error) = created
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(error.into());
    }

    let metadata = fs::symlink_metadata(base)?;
    let is_open_to_others = metadata.mode() & 0o077 != 0;
    if !metadata.is_dir() || metadata.uid() != user || is_open_to_others {
        return Err(UnusableDir::NotPrivate(base.to_owned()));
    }
    Ok(())
}

/// Writes the `number`-th file of a container to `dir`, and returns its bind mount.
fn write_resolved_file(
    dir: &Path,
    number: usize,
    resolved: &ResolvedFile,
    ids: IdMapping,
) -> Result<Mount, OpError> {
    let file = &resolved.file;
    let bytes = resolved.bytes().map_err(refused)?;

    let path = dir.join(number.to_string());
    write(&path, bytes, file, ids).map_err(|error| {
        refused(MountError::Write {
            file: Box::new(file.clone()),
            error,
        })
    })?;

    Ok(Mount {
        typ: Some(MountType::BIND),
        source: Some(path.display().to_string()),
        target: Some(file.target.clone()),
        read_only: Some(true),
        ..Default::default()
    })
}

fn write(path: &Path, bytes: &[u8], spec: &FileRef, ids: IdMapping) -> io::Result<()> {
    let mode = spec.mode;
    // The spec has the ids inside the container, which the engine may map to others on the node.
    let FileOwner { uid, gid } = ids.to_node(FileOwner {
        uid: spec.uid,
        gid: spec.gid,
    })?;

    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    label_for_containers(path);

    let metadata = file.metadata()?;
    let has_right_owner = metadata.uid() == uid && metadata.gid() == gid;
    if !has_right_owner && let Err(error) = chown(path, Some(uid), Some(gid)) {
        // A non-root agent cannot change the owner. A world-readable file works anyway, and its
        // parent directory keeps other host users out.
        let is_world_readable = mode & 0o004 != 0;
        if !is_world_readable || error.kind() != io::ErrorKind::PermissionDenied {
            return Err(error);
        }
    }

    // Set the mode last, because `chown` clears some mode bits.
    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::selinux::set_selinux_label;
    use super::*;
    use peer_model::ids::PublicId;
    use peer_model::secrets::{FileContent, ObjectKind};

    fn resolved(content: FileContent) -> ResolvedFile {
        let user = rustix::process::geteuid().as_raw();
        let group = rustix::process::getegid().as_raw();
        let file = FileRef {
            kind: ObjectKind::Secret,
            id: PublicId::from_u128(1),
            name: "token".into(),
            target: "/run/secrets/token".into(),
            uid: user,
            gid: group,
            mode: 0o440,
        };
        ResolvedFile {
            file,
            content,
            is_template: false,
        }
    }

    #[test]
    fn file_has_requested_mode_and_read_only_mount() {
        let dir = tempfile::tempdir().unwrap();
        let mount = write_resolved_file(
            dir.path(),
            0,
            &resolved(FileContent::Plain(b"hush".to_vec())),
            IdMapping::Identity,
        )
        .unwrap();
        let path = dir.path().join("0");
        assert_eq!(fs::read(&path).unwrap(), b"hush");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o440);
        assert_eq!(
            (mount.source, mount.read_only),
            (Some(path.display().to_string()), Some(true))
        );
        assert_eq!(mount.target.as_deref(), Some("/run/secrets/token"));
    }

    #[test]
    fn file_of_remapped_root_belongs_to_its_ids_on_the_node() {
        // Only root can give a file away, so any other user maps to itself.
        let user = rustix::process::geteuid();
        let uid = if user.is_root() { 1_000 } else { user.as_raw() };
        let gid = rustix::process::getegid().as_raw();
        let ids = IdMapping::Shifted(FileOwner { uid, gid });

        let mut secret = resolved(FileContent::Plain(b"hush".to_vec()));
        secret.file.uid = 0;
        secret.file.gid = 0;
        let dir = tempfile::tempdir().unwrap();
        write_resolved_file(dir.path(), 0, &secret, ids).unwrap();

        let metadata = fs::metadata(dir.path().join("0")).unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), (uid, gid));
    }

    #[test]
    fn container_name_with_path_traversal_is_rejected() {
        for name in [
            "..",
            ".",
            "",
            "/etc",
            "../../etc/cron.d/x.1.id",
            "a/..",
            "a/b",
            "a/",
        ] {
            assert!(!is_single_component(name), "{name}");
        }
        assert!(is_single_component("web.1.abc") && is_single_component("..web"));
        let owner = ContainerOwner {
            cluster: peer_model::ids::ClusterId::from_u128(1),
            node: peer_model::ids::NodeId::from_u128(2),
        };
        assert!(
            MountedFiles::default()
                .create_container_dir(owner, "../x")
                .unwrap_err()
                .to_string()
                .contains("not a valid container name")
        );
    }

    #[test]
    fn sealed_or_removed_secret_is_not_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let removed_error = write_resolved_file(
            dir.path(),
            0,
            &resolved(FileContent::Removed),
            IdMapping::Identity,
        )
        .unwrap_err()
        .to_string();
        assert_eq!(removed_error, "secret token was removed");
        let template_error = write_resolved_file(
            dir.path(),
            0,
            &resolved(FileContent::TemplateError("no secret x".into())),
            IdMapping::Identity,
        )
        .unwrap_err()
        .to_string();
        assert_eq!(
            template_error,
            "failed to expand the template in secret token: no secret x"
        );
        assert!(
            write_resolved_file(
                dir.path(),
                0,
                &resolved(FileContent::Encrypted(vec![1])),
                IdMapping::Identity
            )
            .unwrap_err()
            .to_string()
            .contains("decrypted")
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn base_dir_must_be_private_and_in_memory() {
        let user = rustix::process::geteuid().as_raw();
        let shm = tempfile::tempdir_in("/dev/shm").expect("this test needs a writable /dev/shm");
        let base = shm.path().join("base");
        ensure_private_dir(shm.path(), &base, user).unwrap();
        ensure_private_dir(shm.path(), &base, user).unwrap();
        assert!(
            ensure_private_dir(shm.path(), &base, user + 1)
                .unwrap_err()
                .to_string()
                .contains("not private to this user")
        );
        fs::set_permissions(&base, Permissions::from_mode(0o755)).unwrap();
        assert!(
            ensure_private_dir(shm.path(), &base, user)
                .unwrap_err()
                .to_string()
                .contains("not private to this user")
        );
        assert_eq!(
            ensure_private_dir(Path::new("/proc"), &base, user)
                .unwrap_err()
                .to_string(),
            "not in memory"
        );
    }

    #[test]
    fn label_is_set_only_if_selinux_is_enabled() {
        let dir = tempfile::tempdir().unwrap();
        let enforce_file = dir.path().join("enforce");
        // An attempt to label this file fails on every system.
        let missing = dir.path().join("missing");

        assert!(set_selinux_label(&missing, &enforce_file).is_ok());

        fs::write(&enforce_file, "1").unwrap();
        assert!(set_selinux_label(&missing, &enforce_file).is_err());
    }
}
