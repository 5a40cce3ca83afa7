//! Typed ids for nodes, clusters, services, tasks and objects.
//!
//! An id has 128 bits. Its text form is the same as Docker's: 25 base-36 characters. The text has a
//! fixed width, so sorting by text and sorting by value give the same order.
//!
//! Services and objects have two ids. Records use an id that is derived from the name, which makes
//! names unique without coordination. Clients see a [`PublicId`], which also depends on the
//! creation time.

use crate::time::WallTime;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

/// Length of an id's text form. 25 digits are enough because 36^25 > 2^128.
pub const ID_TEXT_LEN: usize = 25;

/// Number of bits in an id that is derived from a name. A [`PublicId`] fills the remaining bits.
const NAME_BITS: u32 = 96;
const NAME_MASK: u128 = (1 << NAME_BITS) - 1;

/// Identifies one write of the core to its disk. Ids increase within one run of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PersistId(pub u64);

/// Error for a string that is not a valid id. Holds the first 64 characters of the string.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid id {0:?}: expected {ID_TEXT_LEN} characters from 0-9 and a-z")]
pub struct InvalidId(String);

/// Writes the text form of an id, padded with zeros.
fn write_base36(mut value: u128, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    // Convert 12 digits at a time. They fit in 64 bits, and 64-bit division is much faster.
    const CHUNK_BASE: u128 = 36u128.pow(12);

    let mut text = [b'0'; ID_TEXT_LEN];
    for chunk in text.rchunks_mut(12) {
        let mut low = (value % CHUNK_BASE) as u64;
        value /= CHUNK_BASE;
        for digit in chunk.iter_mut().rev() {
            *digit = b"0123456789abcdefghijklmnopqrstuvwxyz"[(low % 36) as usize];
            low /= 36;
        }
    }

    // Only ASCII was written above.
    f.pad(std::str::from_utf8(&text).unwrap_or_default())
}

/// Parses the text form of an id.
fn read_base36(text: &str) -> Result<u128, InvalidId> {
    let invalid = || InvalidId(text.chars().take(64).collect());
    if text.len() != ID_TEXT_LEN {
        return Err(invalid());
    }

    let mut value = 0u128;
    for character in text.chars() {
        // `to_digit` accepts both cases, but an id has only one spelling.
        if character.is_ascii_uppercase() {
            return Err(invalid());
        }

        let digit = character.to_digit(36).ok_or_else(invalid)?;
        value = value.checked_mul(36).ok_or_else(invalid)?;
        value = value.checked_add(u128::from(digit)).ok_or_else(invalid)?;
    }

    Ok(value)
}

/// Reinterprets an id as two `f64` values for fast binary encoding.
///
/// bincode writes an `f64` as one 8-byte block, but it writes a `[u8; 16]` byte by byte, which cost
/// a busy agent about 8% of its CPU time. Two `u64` values would not do, because bincode gives
/// integers a variable length. It writes an `f64` in little-endian order, so the bytes are swapped
/// first. The encoded bytes are then the same as for a big-endian `[u8; 16]`. No arithmetic is done
/// on the values, so NaN bit patterns are preserved.
fn to_f64_pair(id: u128) -> (f64, f64) {
    let half = |bits: u128| f64::from_bits((bits as u64).swap_bytes());
    (half(id >> 64), half(id))
}

/// Reverses [`to_f64_pair`].
fn from_f64_pair((high, low): (f64, f64)) -> u128 {
    let half = |float: f64| u128::from(float.to_bits().swap_bytes());
    half(high) << 64 | half(low)
}

/// Defines an id type. Parsing keeps only the bits in `parsed_bits`, which by default are all bits.
macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        id!($(#[$doc])* $name, parsed_bits = u128::MAX);
    };
    ($(#[$doc:meta])* $name:ident, parsed_bits = $mask:expr) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        // The default 16-byte alignment would add about a third of padding to keys, stamps and
        // terms.
        #[repr(Rust, packed(8))]
        pub struct $name(u128);

        impl $name {
            /// Creates an id from its numeric value.
            pub const fn from_u128(value: u128) -> Self {
                Self(value)
            }

            /// Returns the id's numeric value.
            pub const fn as_u128(self) -> u128 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write_base36(self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let text = self.to_string();
                write!(f, "{}({})", stringify!($name), &text[text.len() - 6..])
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            fn from_str(text: &str) -> Result<Self, InvalidId> {
                read_base36(text).map(|value| Self(value & $mask))
            }
        }

        // Human-readable formats such as JSON use the text form. Binary formats use 16 bytes.
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.collect_str(self)
                } else {
                    to_f64_pair(self.0).serialize(serializer)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    let text = String::deserialize(deserializer)?;
                    text.parse().map_err(serde::de::Error::custom)
                } else {
                    let pair = <(f64, f64)>::deserialize(deserializer)?;
                    Ok(Self(from_f64_pair(pair)))
                }
            }
        }
    };
}

id!(
    /// Identifies a node. It is derived from the node's first signing key, and never changes.
    NodeId
);
id!(
    /// Identifies a cluster. The first node generates it, and every join token contains it.
    ClusterId
);
id!(
    /// Identifies a service. It is derived from the name (see [`ServiceId::from_name`]).
    ///
    /// Parsing the text of a service's [`PublicId`] also gives this id.
    ServiceId,
    parsed_bits = NAME_MASK
);
id!(
    /// Identifies a join token. It does not reveal the token's secret.
    TokenId
);
id!(
    /// Identifies a task. A task never moves to another node: its replacement has a new id.
    TaskId
);
id!(
    /// Identifies a command, so that it takes effect at most once however often it is sent. It is
    /// random.
    CommandId
);

id!(
    /// Identifies a secret, config, network or API client. It is derived from the kind and name.
    ///
    /// Parsing the text of an object's [`PublicId`] also gives this id.
    ObjectId,
    parsed_bits = NAME_MASK
);
id!(
    /// The id of a service or an object that clients and containers see. As in Swarm, it changes
    /// when the service or object is removed and created again.
    ///
    /// The lower 96 bits are the [`ServiceId`] or [`ObjectId`]. The upper 32 bits are a hash of
    /// that id and the creation time, so the abbreviated ids in the docker CLI's tables differ too.
    PublicId
);

impl PublicId {
    fn new(id: u128, created: WallTime) -> Self {
        // Multiplying by an odd number is a bijection, so two creation times give the same bits
        // only if they are a multiple of 2^32 ms apart.
        const GOLDEN_RATIO: u32 = 0x9e37_79b9;

        let folded_id = (id >> 64) as u32 ^ (id >> 32) as u32 ^ id as u32;
        let hash = (created.0 as u32 ^ folded_id).wrapping_mul(GOLDEN_RATIO);

        Self((u128::from(hash) << NAME_BITS) | (id & NAME_MASK))
    }

    /// Returns the id of the object's record. The caller must know that this id belongs to an
    /// object.
    pub fn object(self) -> ObjectId {
        ObjectId(self.0 & NAME_MASK)
    }
}

impl ServiceId {
    /// Derives the id from the service name with FNV-1a.
    ///
    /// The caller must have validated the name (short, `[a-zA-Z0-9_.-]`). The hash is not
    /// cryptographic: an operator who constructs a collision only merges two of their own services.
    pub fn from_name(cluster: ClusterId, name: &str) -> Self {
        Self(hash_name(cluster, name))
    }

    /// Returns the public id of the service with this id that was created at `created`.
    pub fn public(self, created: WallTime) -> PublicId {
        PublicId::new(self.0, created)
    }
}

impl ObjectId {
    /// Derives the id by hashing the cluster id and a string that is unique within the cluster.
    pub fn from_unique_name(cluster: ClusterId, text: &str) -> Self {
        Self(hash_name(cluster, text))
    }

    /// Returns the public id of the object with this id that was created at `created`.
    pub fn public(self, created: WallTime) -> PublicId {
        PublicId::new(self.0, created)
    }
}

/// Returns the 128-bit FNV-1a hash, folded to [`NAME_BITS`] bits.
pub(crate) fn hash_name(cluster: ClusterId, text: &str) -> u128 {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;

    let mut hash = OFFSET;
    for byte in cluster.0.to_be_bytes().iter().chain(text.as_bytes()) {
        hash = (hash ^ u128::from(*byte)).wrapping_mul(PRIME);
    }

    (hash ^ (hash >> NAME_BITS)) & NAME_MASK
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_text_round_trips_and_preserves_order() {
        let values = [0u128, 1, 35, 36, u128::MAX / 3, u128::MAX];
        let texts: Vec<String> = values
            .iter()
            .map(|v| TaskId::from_u128(*v).to_string())
            .collect();
        for (value, text) in values.iter().zip(&texts) {
            assert_eq!(text.len(), ID_TEXT_LEN);
            assert_eq!(text.parse::<TaskId>().unwrap().as_u128(), *value);
        }
        assert!(texts.is_sorted());
    }

    #[test]
    fn id_encodes_like_a_16_byte_array() {
        use crate::wire::codec::{decode, encode};
        // These include quiet NaNs, signalling NaNs and signed zeros.
        let special_patterns = [
            0x7ff0_0000_0000_0001,
            0xfff8_0000_0000_0000,
            0x0100_0000_0000_f07f,
            0x80,
            u64::MAX,
            0,
        ];
        for (high, low) in special_patterns
            .iter()
            .flat_map(|high| special_patterns.map(|low| (*high, low)))
        {
            let id = TaskId::from_u128(u128::from(high) << 64 | u128::from(low));
            assert_eq!(encode(&id), encode(&id.as_u128().to_be_bytes()));
            assert_eq!(decode(&encode(&id), 18), Ok(id));
        }
    }

    #[test]
    fn public_id_changes_with_creation_time_and_parses_to_record_id() {
        let id = ServiceId::from_name(ClusterId::from_u128(1), "web");
        let [first, second] = [1_000, 1_001].map(|ms| id.public(WallTime(ms)).to_string());
        assert_ne!(first[..12], second[..12]);
        assert_eq!((first.parse(), second.parse()), (Ok(id), Ok(id)));
    }

    #[test]
    fn id_parse_rejects_invalid_text() {
        for text in [
            "",
            "abc",
            "ABCDEFGHIJKLMNOPQRSTUVWXY",
            "zzzzzzzzzzzzzzzzzzzzzzzzz",
            "-000000000000000000000000",
        ] {
            assert!(text.parse::<NodeId>().is_err(), "{text}");
        }
    }
}
