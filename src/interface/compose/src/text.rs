//! Reads the files of users, up to a size limit.

use crate::error::ReadError;
use std::io::Read;
use std::path::Path;

/// Maximum size of a Compose file or an environment file.
const MAX_FILE_BYTES: usize = 4 * 1024 * 1024;

/// Bytes that are not text in a supported encoding.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: not valid UTF-8 or UTF-16: save the file as UTF-8")]
pub struct EncodingError {
    line: usize,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, as PowerShell writes it. The result has no byte
/// order mark.
pub fn decode_text(bytes: &[u8]) -> Result<String, EncodingError> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);

    if is_malformed {
        let valid = text
            .chars()
            .take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        let line = 1 + valid.filter(|c| *c == '\n').count();
        return Err(EncodingError { line });
    }
    Ok(text.into_owned())
}

/// Reads a text file, or stdin for `-`. Fails if it is larger than [`MAX_FILE_BYTES`].
pub fn read_text(file: &Path) -> Result<String, ReadError> {
    let bytes = if file == Path::new("-") {
        read_bounded(std::io::stdin().lock(), file, MAX_FILE_BYTES)?
    } else {
        read_bytes(file, MAX_FILE_BYTES)?
    };

    decode_text(&bytes).map_err(|error| ReadError::Encoding(file.to_owned(), error))
}

/// Reads a file. Fails if it has more than `max_bytes`.
pub fn read_bytes(file: &Path, max_bytes: usize) -> Result<Vec<u8>, ReadError> {
    let source =
        std::fs::File::open(file).map_err(|error| ReadError::Io(file.to_owned(), error))?;
    read_bounded(source, file, max_bytes)
}

fn read_bounded(source: impl Read, file: &Path, max_bytes: usize) -> Result<Vec<u8>, ReadError> {
    // Reading one more byte detects a file that is too large.
    let mut bytes = Vec::new();
    source
        .take(max_bytes as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| ReadError::Io(file.to_owned(), error))?;

    if bytes.len() > max_bytes {
        return Err(ReadError::TooLarge(file.to_owned(), max_bytes as u64));
    }
    Ok(bytes)
}
