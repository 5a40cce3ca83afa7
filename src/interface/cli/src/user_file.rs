//! Reading of the user's files, with a limit on their size. A path can name an endless device.

use crate::error::CliError;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Maximum size of a file that has no limit of its own.
const MAX_BYTES: u64 = 4 * 1024 * 1024;
/// The maximum size of a file with a passphrase or with keys.
pub const MAX_KEY_FILE_BYTES: usize = 64 * 1024;

/// Reads a text file, without its byte order mark. Fails if the file is larger than 4 MiB.
pub fn read_user_file(path: impl AsRef<Path>) -> io::Result<String> {
    // Reading one more byte detects a file that is too large.
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_BYTES + 1)
        .read_to_end(&mut bytes)?;

    if bytes.len() as u64 > MAX_BYTES {
        let message = format!("the file exceeds the size limit of {MAX_BYTES} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    peer_compose::decode_text(&bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Reads a small text file that the flag `flag` names.
pub fn read_text(flag: &str, path: &Path) -> Result<String, CliError> {
    peer_compose::decode_text(&read_file(flag, path, MAX_KEY_FILE_BYTES)?)
        .map_err(|error| file_error(flag, path, error))
}

/// Reads a file that has one credential, without the white space around it.
pub fn read_credential(flag: &str, path: &Path) -> Result<String, CliError> {
    match read_text(flag, path)?.trim() {
        "" => Err(file_error(flag, path, "the file is empty")),
        text => Ok(text.to_owned()),
    }
}

/// Reads the file that the flag `flag` names. Fails if it is larger than `max_bytes`.
pub fn read_file(flag: &str, path: &Path, max_bytes: usize) -> Result<Vec<u8>, CliError> {
    // Reading one more byte detects a file that is too large.
    let mut content = Vec::new();
    File::open(path)
        .and_then(|file| file.take(max_bytes as u64 + 1).read_to_end(&mut content))
        .map_err(|error| file_error(flag, path, error))?;

    if content.len() > max_bytes {
        return Err(file_error(
            flag,
            path,
            format!("the file is larger than the limit of {max_bytes} bytes"),
        ));
    }

    Ok(content)
}

/// Returns an error about the file that the flag `flag` names.
pub fn file_error(flag: &str, path: &Path, reason: impl Display) -> CliError {
    CliError::new(format!("{flag} {}: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_file_is_refused_with_the_limit() {
        let error = read_user_file("/dev/zero").unwrap_err();

        assert!(
            error.to_string().contains("limit of 4194304 bytes"),
            "{error}"
        );
    }
}
