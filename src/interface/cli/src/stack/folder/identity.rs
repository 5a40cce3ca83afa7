//! The identity of a project in Git, by which the cluster tells two projects of one name apart.

use super::git;
use peer_api_types::Project;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;

/// The number of remotes, and of first commits, that identify a project.
const MAX_NAMES: usize = 16;

/// Returns the identity of the project in `dir`. It is empty unless Git tracks a file there.
pub fn identify(dir: &Path) -> Project {
    let lines = |args: &[&str], name| {
        let output = git::run(dir, args, name).unwrap_or_default();
        Vec::from_iter(String::from_utf8_lossy(&output).lines().map(str::to_owned))
    };
    if lines(&["ls-files"], Some(OsStr::new("."))).is_empty() {
        return Project::default();
    }

    // Each line has a name, a URL and a direction.
    let remotes = lines(&["remote", "--verbose"], None);
    let urls = remotes.iter().filter_map(|it| it.split_whitespace().nth(1));

    // The oldest commit of a shallow clone only appears to have no parent.
    let mut first_commits = BTreeSet::new();
    if lines(&["rev-parse", "--is-shallow-repository"], None) == ["false"] {
        let commits = lines(&["rev-list", "--max-parents=0", "HEAD"], None);
        first_commits.extend(commits.into_iter().take(MAX_NAMES));
    }

    Project {
        remotes: urls.filter_map(remote_name).take(MAX_NAMES).collect(),
        first_commits,
        folder: lines(&["rev-parse", "--show-prefix"], None).concat(),
    }
}

/// Returns the host and the path of a remote, which are the same for SSH and HTTPS and have no
/// credentials. A path on this machine has no such name.
fn remote_name(url: &str) -> Option<String> {
    let (authority, path) = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/')?,
        None => url.split_once(':')?,
    };

    let host = authority.rsplit('@').next()?.split(':').next()?;
    let path = path.trim_matches('/').trim_end_matches(".git");
    (!host.is_empty()).then(|| format!("{host}/{path}").to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_has_one_name_in_all_spellings() {
        for url in [
            "git@example.com:Team/shop.git",
            "ssh://git@example.com:2222/team/shop.git",
            "https://ci:token@example.com/team/shop/",
        ] {
            assert_eq!(remote_name(url).unwrap(), "example.com/team/shop");
        }

        assert_eq!(remote_name("/srv/git/shop.git"), None);
        assert_eq!(remote_name("file:///srv/git/shop.git"), None);
    }
}
