//! Binary codec for messages and stored records: a format byte, a version byte, then bincode 2.
//!
//! All encoding and decoding for the network and the disk happens here, so that bincode, which is
//! unmaintained, can be replaced in one place.

use serde::{Serialize, de::DeserializeOwned};

/// Format byte, the first byte of every encoded value.
pub(super) const FORMAT_BINCODE2: u8 = 0xb2;
/// Version of the codec. It is part of the disk keys and does not change when a type is added. See
/// [`super::version`] for the version of the protocol.
pub const VERSION: u8 = 5;
/// Initial buffer size. Most encoded values fit in it.
const INITIAL_BUFFER_BYTES: usize = 192;

/// The reason why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The input length (first field) exceeds the limit (second field).
    #[error("{0} bytes, more than the {1} allowed")]
    TooLarge(usize, usize),
    /// The input, of this length, is shorter than the two-byte header.
    #[error("truncated input: {0} bytes")]
    TooShort(usize),
    /// The format byte has this unknown value.
    #[error("unknown format (first byte {0:#04x})")]
    Format(u8),
    /// The version byte has this unsupported value.
    #[error(
        "version {0}, but this build reads only version {VERSION}: \
         the data is from an incompatible build of peer"
    )]
    Version(u8),
    /// bincode could not decode the body.
    #[error("malformed: {0}")]
    Malformed(String),
    /// This many bytes follow the decoded value.
    #[error("{0} unexpected bytes after the value")]
    Trailing(usize),
}

const CONFIG: bincode::config::Configuration = bincode::config::standard();

/// Encodes `value` with the format and version header.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    encode_with_header([FORMAT_BINCODE2, VERSION], value)
}

/// Encodes `value` like [`encode`], after a prefix byte. Disk keys use the prefix to identify their
/// type.
pub fn encode_with_prefix<T: Serialize>(prefix: u8, value: &T) -> Vec<u8> {
    encode_with_header([prefix, FORMAT_BINCODE2, VERSION], value)
}

fn encode_with_header<const N: usize, T: Serialize>(header: [u8; N], value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    bytes.extend(header);

    // This cannot fail: writing to a Vec always succeeds, and our types use nothing that bincode
    // rejects (maps of unknown length, `flatten`).
    bincode::serde::encode_into_std_write(value, &mut bytes, CONFIG)
        .expect("encoding into memory cannot fail");
    bytes
}

/// Decodes a value that [`encode`] produced. Input longer than `max` bytes is rejected before it is
/// read. Allocations are bounded, even if the input declares a huge length.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], max: usize) -> Result<T, CodecError> {
    if bytes.len() > max {
        return Err(CodecError::TooLarge(bytes.len(), max));
    }

    let [format, version, body @ ..] = bytes else {
        return Err(CodecError::TooShort(bytes.len()));
    };
    if *format != FORMAT_BINCODE2 {
        return Err(CodecError::Format(*format));
    }
    if *version != VERSION {
        return Err(CodecError::Version(*version));
    }

    decode_nested(body)
}

/// Encodes `value` without the header, for data nested in a value that has one.
pub fn encode_nested<T: Serialize>(value: &T) -> Vec<u8> {
    encode_with_header([], value)
}

/// Returns the length of [`encode_nested`]'s result, without allocating it.
pub fn nested_len<T: Serialize>(value: &T) -> usize {
    let mut writer = bincode::enc::write::SizeWriter::default();
    bincode::serde::encode_into_writer(value, &mut writer, CONFIG)
        // The fallback exceeds every limit, and a sum of a few such lengths does not overflow.
        .map_or(usize::MAX / 4, |()| writer.bytes_written)
}

/// Decodes a value that [`encode_nested`] produced. The value must fill `bytes`.
pub fn decode_nested<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let (value, rest) = decode_headerless(bytes)?;
    if !rest.is_empty() {
        return Err(CodecError::Trailing(rest.len()));
    }
    Ok(value)
}

/// Encodes `value` without the header, for data nested in a message that has one. Returns the
/// number of bytes written, or `None` if `buffer` is too small.
pub fn encode_headerless<T: Serialize>(value: &T, buffer: &mut [u8]) -> Option<usize> {
    bincode::serde::encode_into_slice(value, buffer, CONFIG).ok()
}

/// Decodes a value without the header. Returns the value and the remaining bytes.
pub fn decode_headerless<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), CodecError> {
    // With the limit, bincode rejects a malicious length before it allocates.
    let config = CONFIG.with_limit::<{ 2 * crate::limits::MAX_MESSAGE_BYTES }>();
    let (value, used) = bincode::serde::decode_from_slice(bytes, config)
        .map_err(|e| CodecError::Malformed(e.to_string()))?;

    Ok((value, bytes.get(used..).unwrap_or_default()))
}

/// Decodes a number or an address from the start of `bytes` and advances the slice. Returns `None`
/// if the input is invalid.
///
/// It reads the same encoding as [`decode_headerless`], but bypasses serde, which is several times
/// slower for such small values. A `Copy` type does not allocate, so no limit is needed.
#[inline(always)]
pub fn take_primitive<T: bincode::Decode<()> + Copy>(bytes: &mut &[u8]) -> Option<T> {
    let (value, used) = bincode::decode_from_slice(bytes, CONFIG).ok()?;
    *bytes = bytes.get(used..)?;
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::message::Message;
    use proptest::prelude::*;

    #[test]
    fn decode_reports_specific_error_for_invalid_input() {
        let good = encode(&7u32);
        assert_eq!(decode::<u32>(&good, 100), Ok(7));
        assert_eq!(
            decode::<u32>(&good, 1),
            Err(CodecError::TooLarge(good.len(), 1))
        );
        assert_eq!(decode::<u32>(&[good[0]], 100), Err(CodecError::TooShort(1)));
        assert_eq!(
            decode::<u32>(&[b'{', b'"', 1], 100),
            Err(CodecError::Format(b'{'))
        );
        assert_eq!(
            decode::<u32>(&[good[0], 9, 7], 100),
            Err(CodecError::Version(9))
        );
        let long = [good.as_slice(), &[0]].concat();
        assert_eq!(decode::<u32>(&long, 100), Err(CodecError::Trailing(1)));
    }

    #[test]
    fn primitives_match_golden_bytes() {
        assert_eq!(
            encode(&0x0102_0304_0506_0708u64),
            [0xb2, VERSION, 253, 8, 7, 6, 5, 4, 3, 2, 1]
        );
        assert_eq!(
            encode(&vec![1u32, 250, 251, 65_536]),
            [0xb2, VERSION, 4, 1, 250, 251, 251, 0, 252, 0, 0, 1, 0]
        );
        let mixed = (Some("é"), -3i64, true, None::<u8>, i64::MIN);
        let min = [253, 255, 255, 255, 255, 255, 255, 255, 255];
        assert_eq!(
            encode(&mixed),
            [&[0xb2, VERSION, 1, 2, 0xc3, 0xa9, 5, 1, 0][..], &min].concat()
        );
        let addr: std::net::SocketAddr = ([10, 0, 0, 7], 7373).into();
        assert_eq!(
            encode(&addr),
            [0xb2, VERSION, 0, 10, 0, 0, 7, 251, 0xcd, 0x1c]
        );
        assert_eq!(decode(&encode(&addr), 100), Ok(addr));
        assert_eq!(
            decode(&encode(&(-3i64, i64::MIN)), 100),
            Ok((-3i64, i64::MIN))
        );
    }

    #[test]
    fn decode_rejects_huge_declared_length() {
        let huge_length = [0xb2, VERSION, 3, 253, 0, 0, 0, 0, 1, 0, 0, 0];
        assert!(matches!(
            decode::<Message>(&huge_length, 100),
            Err(CodecError::Malformed(_))
        ));
        let text = [0xb2, VERSION, 252, 0, 0, 0, 1];
        assert!(matches!(
            decode::<String>(&text, 100),
            Err(CodecError::Malformed(_))
        ));
    }

    #[test]
    fn byte_buffer_encodes_like_vec_of_bytes() {
        for length in [0usize, 1, 250, 251, 1_000, 70_000] {
            let bytes: Vec<u8> = (0..length).map(|n| n as u8).collect();
            let encoded = encode(&Message::Gossip(bytes.clone()));
            assert_eq!(
                encoded.get(3..),
                encode(&bytes).get(2..),
                "payload of {length} bytes"
            );
            assert_eq!(
                decode::<Message>(&encoded, encoded.len()),
                Ok(Message::Gossip(bytes))
            );
        }
    }

    proptest! {
        #[test]
        fn decode_never_panics_on_random_bytes(body in proptest::collection::vec(any::<u8>(), 0..2000)) {
            let bytes = [&[FORMAT_BINCODE2, VERSION], body.as_slice()].concat();
            let _ = decode::<Message>(&bytes, crate::limits::MAX_MESSAGE_BYTES);
            let _ = decode::<crate::record::Record>(&bytes, crate::limits::MAX_RECORD_BYTES);
        }
    }
}
