//! The failures of restic.

use std::io;

/// How to get a restic that is new enough.
pub const INSTALL_ADVICE: &str = "install restic 0.17.1 or later with `apt install restic` or `dnf \
    install restic`; if that is older, as on Debian 12 and Ubuntu 24.04, put the program from \
    https://github.com/restic/restic/releases into /usr/local/bin";

/// The reason why a command failed. No message contains a credential.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The program is missing or too old. The text says which.
    #[error("{0}: {INSTALL_ADVICE}")]
    Unusable(String),
    /// There is no repository at this location.
    #[error("there is no repository at {0}")]
    NoRepository(String),
    /// The password opens no key of the repository.
    #[error("the password does not open the repository")]
    WrongPassword,
    /// Another process has a lock that is not stale.
    #[error("the repository is locked; the lock of a lost machine expires after 30 minutes: {0}")]
    Locked(String),
    /// The storage has refused an upload, kept failing, or did not respond.
    #[error("the repository's storage failed: {0}")]
    Storage(String),
    /// This signal has ended restic.
    #[error("restic was killed by signal {0}; if memory ran out, `dmesg` shows it")]
    Killed(i32),
    /// Any other failure, with restic's message.
    #[error("restic failed: {0}")]
    Failed(String),
    /// restic reported success for another amount of data.
    #[error("restic processed {actual} bytes instead of {expected}")]
    WrongSize {
        /// The size of the file.
        expected: u64,
        /// The size that restic has stored or printed.
        actual: u64,
    },
    /// The output is not the expected JSON.
    #[error("cannot read the output of restic: {0}")]
    Output(#[from] serde_json::Error),
    /// The process cannot be started, or a pipe to it has failed.
    #[error("cannot run restic: {0}")]
    Io(#[from] io::Error),
}
