//! Release files: verification against `SHA256SUMS`, and the choice of a file for a host.

use super::shell::{Installation, Platform};
use crate::error::CliError;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const CHECKSUMS: &str = "SHA256SUMS";
/// The architectures of release files: Debian's name, and the output of `uname -m`.
const ARCHITECTURES: [(&str, &str); 2] = [("amd64", "x86_64"), ("arm64", "aarch64")];

/// A tarball, a `.deb` or a bare binary.
#[derive(Debug)]
pub struct ReleaseFile {
    /// The path on this machine.
    pub path: PathBuf,
    /// The file name on the host. Its extension determines how the file is installed.
    pub name: String,
    /// The size in bytes.
    pub size: u64,
    /// The SHA-256 digest in hexadecimal.
    pub sha256: String,
    /// The output of `uname -m` on the hosts that can run it, if that is known.
    machine: Option<&'static str>,
}

impl ReleaseFile {
    /// Reads a tarball or a `.deb`, and verifies it against the `SHA256SUMS` in its directory.
    pub fn verify(path: &Path) -> Result<Self, CliError> {
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if !is_release_name(name) {
            return Err(file_error(path, "not a release file")
                .hint("expected peer-VERSION-linux-ARCH.tar.gz or peer_VERSION_ARCH.deb"));
        }

        let machine = ARCHITECTURES
            .iter()
            .find(|(debian, _)| name.contains(debian))
            .map(|(_, machine)| *machine);
        let file = Self::read(path, name, machine).map_err(|error| file_error(path, error))?;

        file.verify_checksum().map_err(|error| {
            error.hint(format!(
                "download the file and the release's {CHECKSUMS} into the same directory"
            ))
        })?;
        Ok(file)
    }

    fn verify_checksum(&self) -> Result<(), CliError> {
        let path = &self.path;
        let checksums = crate::user_file::read_user_file(path.with_file_name(CHECKSUMS))
            .map_err(|error| file_error(path, format!("cannot read {CHECKSUMS}: {error}")))?;

        // `sha256sum` marks a name with a space or an asterisk.
        let entry = checksums
            .lines()
            .filter_map(|line| line.split_once(' '))
            .find(|(_, listed)| listed.trim_start_matches([' ', '*']) == self.name);

        let reason = match entry {
            Some((sha256, _)) if sha256.eq_ignore_ascii_case(&self.sha256) => return Ok(()),
            Some(_) => format!("the file is corrupt: its checksum differs from {CHECKSUMS}"),
            None => format!("the file is not listed in {CHECKSUMS}"),
        };
        Err(file_error(path, reason))
    }

    /// Reads the binary of this process.
    pub fn running_binary() -> Result<Self, CliError> {
        if !cfg!(target_os = "linux") {
            return Err(CliError::new("this binary does not run on Linux")
                .hint("pass a release file with --file"));
        }

        let file = std::env::current_exe()
            .and_then(|path| Self::read(&path, "peer", Some(std::env::consts::ARCH)));
        file.map_err(|error| CliError::new(format!("cannot read the running binary: {error}")))
    }

    /// Computes the size and the digest of a file.
    fn read(path: &Path, name: &str, machine: Option<&'static str>) -> io::Result<Self> {
        let mut file = std::fs::File::open(path)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::other("not a regular file"));
        }

        let mut buffer = vec![0; 64 * 1024];
        let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
        let mut size = 0;
        while let length @ 1.. = file.read(&mut buffer)? {
            digest.update(&buffer[..length]);
            size += length as u64;
        }

        Ok(Self {
            path: path.to_owned(),
            name: name.to_owned(),
            size,
            sha256: hex::encode(digest.finish()),
            machine,
        })
    }

    /// Returns true if the file has the host's architecture and keeps its kind of installation. A
    /// file of unknown architecture passes that check.
    fn suits(&self, platform: &Platform) -> bool {
        let is_package = self.name.ends_with(".deb");
        let is_same_kind = match platform.installation {
            Installation::None => true,
            Installation::Package => is_package,
            Installation::Binary => !is_package,
        };
        let is_same_machine = self
            .machine
            .is_none_or(|machine| machine == platform.machine);

        is_same_kind && is_same_machine
    }
}

fn is_release_name(name: &str) -> bool {
    let is_plain = name
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-._~+".contains(c));
    let has_known_extension = name.ends_with(".tar.gz") || name.ends_with(".deb");
    is_plain && has_known_extension
}

fn file_error(path: &Path, reason: impl std::fmt::Display) -> CliError {
    CliError::new(format!("{}: {reason}", path.display()))
}

/// Calls [`ReleaseFile::verify`] for each path.
pub fn verify_all(paths: &[PathBuf]) -> Result<Vec<ReleaseFile>, CliError> {
    paths.iter().map(|path| ReleaseFile::verify(path)).collect()
}

/// Returns the first file that has the host's architecture and keeps its kind of installation.
pub fn select<'a>(
    files: &'a [ReleaseFile],
    host: &str,
    platform: &Platform,
) -> Result<&'a ReleaseFile, CliError> {
    files
        .iter()
        .find(|file| file.suits(platform))
        .ok_or_else(|| no_suitable_file(host, platform))
}

fn no_suitable_file(host: &str, platform: &Platform) -> CliError {
    const ADD_HINT: &str = "add it to the command; each host gets the first file that suits it";

    let architecture = ARCHITECTURES
        .iter()
        .find(|(_, machine)| *machine == platform.machine)
        .map_or(platform.machine.as_str(), |(debian, _)| *debian);
    let (kind, hint) = match platform.installation {
        Installation::None => ("a release file", "pass it with --file"),
        Installation::Package => ("the .deb", ADD_HINT),
        Installation::Binary => ("the tarball", ADD_HINT),
    };

    CliError::new(format!("{host} needs {kind} for {architecture}")).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The SHA-256 digest of `abc`.
    const DIGEST: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    const NAMES: [&str; 3] = [
        "peer-1-linux-amd64.tar.gz",
        "peer-1-linux-arm64.tar.gz",
        "peer_1_amd64.deb",
    ];

    fn release() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for name in NAMES {
            std::fs::write(dir.path().join(name), "abc").unwrap();
        }
        std::fs::write(
            dir.path().join(CHECKSUMS),
            NAMES.map(|name| format!("{DIGEST}  {name}\n")).concat(),
        )
        .unwrap();
        dir
    }

    #[test]
    fn file_without_matching_checksum_is_rejected() {
        let dir = release();
        let error = |name: &str| {
            std::fs::write(dir.path().join(name), "abd").unwrap();
            ReleaseFile::verify(&dir.path().join(name))
                .unwrap_err()
                .to_string()
        };
        assert!(error(NAMES[0]).contains("is corrupt"));
        assert!(error("other.deb").contains("is not listed"));
        assert!(error("peer.zip").contains("not a release file"));
        std::fs::remove_file(dir.path().join(CHECKSUMS)).unwrap();
        assert!(error(NAMES[0]).contains("cannot read SHA256SUMS"));
    }

    #[test]
    fn host_gets_file_for_its_architecture_and_installation() {
        let dir = release();
        let files = NAMES.map(|name| ReleaseFile::verify(&dir.path().join(name)).unwrap());
        let choose = |machine: &str, installation| {
            let file = select(
                &files,
                "node1",
                &Platform {
                    machine: machine.to_owned(),
                    installation,
                },
            );
            file.map_or_else(|error| error.to_string(), |file| file.name.clone())
        };
        assert_eq!(choose("aarch64", Installation::None), NAMES[1]);
        assert_eq!(choose("x86_64", Installation::Binary), NAMES[0]);
        assert_eq!(choose("x86_64", Installation::Package), NAMES[2]);
        assert_eq!(
            choose("aarch64", Installation::Package),
            "node1 needs the .deb for arm64"
        );
    }
}
