//! Reading of the user's files, with a limit on their size. A path can name an endless device.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Maximum size of a file that has no limit of its own.
const MAX_BYTES: u64 = 4 * 1024 * 1024;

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
