//! The folder of a project, and the names of its paths in a stack.

use super::build_context::BuildContext;
use super::environments::EnvironmentFiles;
use super::files::resolve;
use super::git::Git;
use crate::error::CliError;
use crate::stack::build::Builder;
use peer_compose::{Stack, clean};
use ring::digest::{SHA256, digest};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The length of the part of a name that repeats the path.
const MAX_SLUG_CHARS: usize = 40;

/// The local side of a deploy.
pub struct Project {
    /// The folder of the first Compose file, without symbolic links.
    pub dir: PathBuf,
    pub git: Option<Git>,
    /// The main contexts of the builds, by image name.
    pub contexts: BTreeMap<String, BuildContext>,
    pub environments: EnvironmentFiles,
    /// The Compose files as they are written, before variables are expanded.
    text: String,
}

impl Project {
    /// Reads the project that has loaded `stack` from the Compose `files`.
    pub async fn open(files: &[PathBuf], stack: &Stack) -> Result<Self, CliError> {
        // `-` stands for stdin. Its parent is the current folder.
        let first = files.first().map_or(Path::new("-"), PathBuf::as_path);
        let first = std::path::absolute(first)
            .map_err(|error| CliError::new(format!("cannot read the current folder: {error}")))?;
        let dir = resolve(&clean(&first.join("..")));

        let mut contexts = BTreeMap::new();
        for (image, build) in &stack.builds {
            let uses_buildkit = Builder::select(build).await.is_buildkit();
            if let Some(context) = BuildContext::main(build, uses_buildkit) {
                contexts.insert(image.clone(), context);
            }
        }

        // A pipe cannot be read a second time.
        let mut text = String::new();
        for file in files.iter().filter(|file| file.is_file()) {
            text.push_str(&std::fs::read_to_string(file).unwrap_or_default());
        }

        Ok(Self {
            git: Git::open(&dir),
            environments: EnvironmentFiles::find(&dir, stack),
            dir,
            contexts,
            text,
        })
    }

    /// Returns the local path that the source of a bind mount stands for, or `None` if the source is
    /// a path on the nodes.
    pub fn local_path(&self, source: &str) -> Option<PathBuf> {
        let path = clean(&self.dir.join(source));
        if Path::new(source).is_relative() {
            return Some(path);
        }

        // `${PWD}` and `extends` make a path of the project absolute. A path that is spelled out
        // means the nodes, even if the project happens to be in /srv or in a home directory.
        if self.spells_out(source) || self.path_in_home(source).is_some() {
            return None;
        }

        // `${PWD}` can lead to the project through a symbolic link.
        let mut roots = vec![&self.dir];
        roots.extend(self.git.as_ref().map(|git| &git.root));

        // The root of the file system would make every path local.
        roots.retain(|root| root.parent().is_some());

        // Find the ancestor that is one of these roots, and spell the path from the real root.
        path.ancestors().find_map(|ancestor| {
            let root = roots.iter().find(|root| ***root == resolve(ancestor))?;
            Some(clean(&root.join(path.strip_prefix(ancestor).ok()?)))
        })
    }

    /// Returns the part of `source` after this user's home, if the Compose files give it as `~/...`.
    pub fn path_in_home<'a>(&self, source: &'a str) -> Option<&'a str> {
        let rest = source.strip_prefix(std::env::home_dir()?.to_str()?)?;
        let mut homes = ["~", "$HOME", "${HOME}"].into_iter();
        homes
            .any(|home| self.spells_out(&format!("{home}{rest}")))
            .then_some(rest)
    }

    /// Returns true if a value in the Compose files starts with `path`.
    fn spells_out(&self, path: &str) -> bool {
        let mut found = self.text.match_indices(path);
        found.any(|(index, _)| {
            self.text[..index].ends_with(|c: char| c.is_whitespace() || "'\"[,".contains(c))
        })
    }

    /// Returns the result of [`Git::ignored_paths`], which is empty outside of a repository.
    pub fn ignored_paths(&self, dir: &Path) -> Vec<PathBuf> {
        let git = self.git.as_ref();
        git.map(|git| git.ignored_paths(dir)).unwrap_or_default()
    }

    /// Returns a local path as the Compose file could give it, such as `./data` or `../common`.
    pub fn relative(&self, path: &Path) -> String {
        let mut relative = PathBuf::from(".");

        for (depth, ancestor) in self.dir.ancestors().enumerate() {
            if let Ok(rest) = path.strip_prefix(ancestor) {
                if depth > 0 {
                    relative = std::iter::repeat_n("..", depth).collect();
                }
                relative.extend(rest);
                break;
            }
        }

        relative.display().to_string()
    }
}

/// Returns a name for `text` that is valid for a volume and an image. The hash at its end keeps it
/// apart from similar paths and from the volumes that the files declare.
///
/// The volumes of deployed stacks have these names, so the result must never change.
pub fn stable_name(text: &str) -> String {
    let lowercase = text.to_ascii_lowercase();
    let words = lowercase.split(|c: char| !c.is_ascii_alphanumeric());

    let mut slug = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");
    slug.truncate(MAX_SLUG_CHARS);
    let hash = hex::encode(&digest(&SHA256, text.as_bytes()).as_ref()[..4]);

    match slug.trim_end_matches('-') {
        "" => format!("project-{hash}"),
        slug => format!("{slug}-{hash}"),
    }
}
