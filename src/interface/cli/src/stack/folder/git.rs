//! Queries to Git about the files of a project.

use super::files::find_file;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The files of a path that [`Git::files`] lists.
#[derive(Clone, Copy)]
pub enum Selection {
    Tracked,
    /// Neither tracked nor ignored.
    Untracked,
    /// A directory that has only ignored files is listed in their place.
    Ignored,
}

/// The repository of a project.
pub struct Git {
    /// The top of the work tree, without symbolic links.
    pub root: PathBuf,
}

impl Git {
    /// Returns the repository that contains `dir`, if there is one and Git is installed.
    pub fn open(dir: &Path) -> Option<Self> {
        let output = run(dir, &["rev-parse", "--show-toplevel"], None)?;
        let root = Path::new(OsStr::from_bytes(output.strip_suffix(b"\n")?));
        let git = Self {
            root: root.canonicalize().ok()?,
        };

        // A repository that ignores the whole project, such as one for a home directory, would make
        // every folder look like data.
        let is_ignored = git.files(dir, Selection::Tracked)?.is_empty()
            && git.files(dir, Selection::Untracked)?.is_empty();
        (!is_ignored).then_some(git)
    }

    /// Returns files at or below `path`, which has no symbolic links. Returns `None` if `path` is in
    /// no repository.
    pub fn files(&self, path: &Path, selection: Selection) -> Option<Vec<PathBuf>> {
        let mut args = vec!["ls-files", "-z"];
        args.extend_from_slice(match selection {
            Selection::Tracked => &["--cached"],
            Selection::Untracked => &["--others", "--exclude-standard"],
            Selection::Ignored => &["--others", "--exclude-standard", "--ignored", "--directory"],
        });

        // Git runs in the parent, because a database's folder is often closed to the user.
        if path != self.root
            && let (Some(parent), Some(name)) = (path.parent(), path.file_name())
            && let Some(output) = run(parent, &args, Some(name))
        {
            return Some(parse_paths(parent, &output));
        }

        Some(parse_paths(path, &run(path, &args, None)?))
    }

    /// Returns the outermost paths below `dir` that Git ignores, and that have more than placeholders.
    pub fn ignored_paths(&self, dir: &Path) -> Vec<PathBuf> {
        let listed = self.files(dir, Selection::Ignored).unwrap_or_default();

        // `components` drops the slash at the end of a directory.
        let mut paths: Vec<PathBuf> = Vec::new();
        for path in BTreeSet::from_iter(listed) {
            let is_inner = paths.last().is_some_and(|outer| path.starts_with(outer));
            if !is_inner && find_file(&path, &|_| true).is_some() {
                paths.push(path.components().collect());
            }
        }
        paths
    }

    /// Returns true if Git ignores a new file in `dir`, whatever its name. Unlike the files that are
    /// there, this is the same in each checkout.
    pub fn ignores_new_files(&self, dir: &Path) -> bool {
        let Ok(relative) = dir.strip_prefix(&self.root) else {
            return false;
        };

        // This command refuses literal paths. With `./`, a leading colon has no special meaning.
        let probe = Path::new(".").join(relative).join("any-new-file");
        let args = ["--no-literal-pathspecs", "check-ignore", "--no-index", "-q"];
        run(&self.root, &args, Some(probe.as_os_str())).is_some()
    }

    /// Returns true if Git tracks `file`.
    pub fn tracks(&self, file: &Path) -> bool {
        let tracked = self.files(file, Selection::Tracked);
        tracked.is_some_and(|files| !files.is_empty())
    }
}

/// The commit from which a folder is deployed.
#[derive(Default)]
pub struct Commit {
    pub id: String,
    /// True if the folder has changed or untracked files.
    pub has_local_changes: bool,
}

/// Returns the commit of `dir`, if Git tracks a file in it.
pub fn current_commit(dir: &Path) -> Option<Commit> {
    let here = Some(OsStr::new("."));
    let args = [
        "--no-optional-locks",
        "status",
        "--porcelain=v2",
        "--branch",
    ];
    let output = run(dir, &args, here)?;
    if run(dir, &["ls-files"], here)?.is_empty() {
        return None;
    }

    // Lines with `#` describe the branch. Without a commit, the ID is `(initial)`.
    let text = String::from_utf8_lossy(&output);
    let id = text
        .lines()
        .find_map(|line| line.strip_prefix("# branch.oid "));
    Some(Commit {
        id: id.filter(|id| !id.starts_with('('))?.to_owned(),
        has_local_changes: text.lines().any(|line| !line.starts_with('#')),
    })
}

fn parse_paths(dir: &Path, output: &[u8]) -> Vec<PathBuf> {
    output
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
        .map(|name| dir.join(OsStr::from_bytes(name)))
        .collect()
}

/// Runs Git in `dir`, for the file `name` or for all. Returns its output if it succeeds.
pub fn run(dir: &Path, args: &[&str], name: Option<&OsStr>) -> Option<Vec<u8>> {
    let mut command = Command::new("git");
    command.arg("--literal-pathspecs").args(args);
    if let Some(name) = name {
        command.arg("--").arg(name);
    }

    // In a hook, these variables have paths that are relative to another directory.
    for variable in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"] {
        command.env_remove(variable);
    }

    let output = command
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .ok()?;
    output.status.success().then_some(output.stdout)
}
