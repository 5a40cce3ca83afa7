//! The encoding of records. It lets an agent store and relay records that it cannot read.
//!
//! A key is encoded as a *kind* and a byte string. A value is encoded as a *version* and a byte
//! string. There are two ways to extend the format:
//!
//! - **A new kind.** Older agents keep its bytes in [`Key::Unknown`] and [`Value::Unknown`]. The
//!   kind's number selects its [`Writer`], so they also validate and order such records.
//! - **A new version of a value,** which appends fields to the previous version. Older agents read
//!   the fields that they know, and keep the rest in [`Record::extension`].
//!
//! Any other change of a key or a value needs a new kind. This includes a new variant of an enum.
//!
//! Invariant: encoding a decoded record yields the bytes that its author encoded.

use super::codec::{self, CodecError};
use super::version::Feature;
use crate::lineage::Lineage;
use crate::record::{Key, Record, Stamp, Value};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// An encoded key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RawKey {
    /// The kind of record.
    pub kind: u8,
    /// The fields that identify the record among those of its kind.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// An encoded value, or the part of one that this build cannot read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RawValue {
    /// The protocol version that last changed the values of this kind.
    pub version: u16,
    /// The encoded fields.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// The writer of a kind of record, which determines how its versions are validated and ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writer {
    /// Kinds 0 to 99. Operators write the record, and the leader orders their writes.
    Operator,
    /// Kinds 100 to 149. The leader writes the record under its term.
    Leader,
    /// Kinds 150 to 199. The record belongs to one node.
    Node,
    /// Kinds 200 to 255. The record is immutable and has a unique key, so any node may write it.
    Any,
}

/// Defines the conversions of keys and values. Each row has the kind, the variant with the key's
/// fields, the version of the value, and the feature that an operator's write needs.
macro_rules! record_kinds {
    ($($kind:literal => $name:ident $(($($field:ident),+))?, version $version:literal, $feature:expr;)+) => {
        /// The number and the name of every kind that this build can read.
        pub const KINDS: &[(u8, &str)] = &[$(($kind, stringify!($name))),+];

        impl Key {
            /// Returns the number of this key's kind.
            pub fn kind(&self) -> u8 {
                match self {
                    $(Key::$name { .. } => $kind,)+
                    Key::Unknown(raw) => raw.kind,
                }
            }

            fn to_raw(&self) -> RawKey {
                match self {
                    $(Key::$name $(($($field),+))? => {
                        RawKey { kind: $kind, bytes: codec::encode_nested(&($($($field,)+)?)) }
                    })+
                    Key::Unknown(raw) => raw.as_ref().clone(),
                }
            }

            fn from_raw(raw: RawKey) -> Result<Self, CodecError> {
                match raw.kind {
                    $($kind => codec::decode_nested(&raw.bytes).map(|($($($field,)+)?)| Key::$name $(($($field),+))?),)+
                    _ => Ok(Key::Unknown(Box::new(raw))),
                }
            }
        }

        impl Value {
            /// Returns the feature that all members must support before an operator writes this value.
            pub fn feature(&self) -> Feature {
                match self {
                    $(Value::$name(_) => $feature,)+
                    Value::Unknown(raw) => Feature { since: raw.version, ..Feature::BASE },
                }
            }

            /// Encodes the value.
            pub fn to_raw(&self) -> RawValue {
                match self {
                    $(Value::$name(value) => RawValue { version: $version, bytes: codec::encode_nested(value) },)+
                    Value::Unknown(raw) => raw.as_ref().clone(),
                }
            }

            /// Decodes a value, and returns it with the fields that a later version has appended.
            fn from_raw(kind: u8, raw: RawValue) -> Result<(Self, Option<Box<RawValue>>), CodecError> {
                match kind {
                    $($kind => read_known_fields(&raw, $version, Value::$name),)+
                    _ => Ok((Value::Unknown(Box::new(raw)), None)),
                }
            }
        }
    };
}

// A number is never changed or reused.
record_kinds! {
    1 => Cluster, version 1, Feature::BASE;
    2 => NodeSpec(node), version 1, Feature::BASE;
    3 => Service(service), version 1, Feature::BASE;
    4 => Object(kind, id), version 1, Feature::BASE;
    5 => TaskHistoryLimit, version 1, Feature::BASE;
    6 => NetworkSettings, version 1, Feature::BASE;
    7 => MetricsSalt, version 1, Feature::BASE;
    8 => Volume(name), version 1, Feature::BASE;
    9 => Rebalance(service), version 1, Feature::BASE;
    10 => RebalancePolicy, version 1, Feature::BASE;
    11 => SwarmSettings, version 1, Feature::BASE;
    12 => NodeName(node), version 1, Feature::BASE;
    13 => IngressNetwork, version 1, Feature::BASE;
    100 => VoterSet, version 1, Feature::BASE;
    101 => Rollout(service), version 1, Feature::BASE;
    102 => Task(task), version 1, Feature::BASE;
    103 => Subnet(network), version 1, Feature::BASE;
    104 => VirtualIps(service), version 1, Feature::BASE;
    105 => NodeBlocks(node), version 1, Feature::BASE;
    150 => NodeDescription(node), version 1, Feature::BASE;
    151 => TaskStatus(task), version 1, Feature::BASE;
    152 => Attachments(node), version 1, Feature::BASE;
    200 => Revision(service, revision), version 1, Feature::BASE;
    201 => RemovedNodes(id), version 1, Feature::BASE;
}

impl Key {
    /// Returns the writer of this key's kind.
    pub fn writer(&self) -> Writer {
        match self.kind() {
            0..100 => Writer::Operator,
            100..150 => Writer::Leader,
            150..200 => Writer::Node,
            200.. => Writer::Any,
        }
    }
}

fn read_known_fields<T: de::DeserializeOwned>(
    raw: &RawValue,
    known_version: u16,
    variant: fn(T) -> Value,
) -> Result<(Value, Option<Box<RawValue>>), CodecError> {
    if raw.version < known_version {
        return Err(CodecError::Malformed(format!("a value has the unknown version {}", raw.version)));
    }
    if raw.version == known_version {
        return Ok((variant(codec::decode_nested(&raw.bytes)?), None));
    }
    let (value, rest) = codec::decode_headerless(&raw.bytes)?;
    Ok((variant(value), Some(Box::new(RawValue { version: raw.version, bytes: rest.to_vec() }))))
}

// Traces are JSON, and use the derived form, which names the variants.
impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            Key::serialize(self, serializer)
        } else {
            self.to_raw().serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return Key::deserialize(deserializer);
        }
        Key::from_raw(RawKey::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

/// An encoded record.
#[derive(Serialize, Deserialize)]
struct Envelope<L> {
    key: RawKey,
    value: Option<RawValue>,
    stamp: Stamp,
    seq: u64,
    lineage: L,
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut value = self.value.as_ref().map(Value::to_raw);
        if let Some((value, extension)) = value.as_mut().zip(self.extension.as_ref()) {
            value.version = extension.version;
            value.bytes.extend(&extension.bytes);
        }
        let Self { stamp, seq, lineage, .. } = self;
        Envelope { key: self.key.to_raw(), value, stamp: *stamp, seq: *seq, lineage }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Envelope { key, value, stamp, seq, lineage } = Envelope::<Lineage>::deserialize(deserializer)?;
        let decoded = value.map(|raw| Value::from_raw(key.kind, raw)).transpose().map_err(de::Error::custom)?;
        let (value, extension) = decoded.map_or((None, None), |(value, extension)| (Some(value), extension));
        Ok(Self { key: Key::from_raw(key).map_err(de::Error::custom)?, value, extension, stamp, seq, lineage })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;
    use crate::record::{Hlc, Term};
    use proptest::prelude::*;

    fn encode(kind: u8, key: &[u8], version: u16, value: &[u8]) -> Vec<u8> {
        codec::encode(&Envelope {
            key: RawKey { kind, bytes: key.to_vec() },
            value: Some(RawValue { version, bytes: value.to_vec() }),
            stamp: Stamp { term: Term::ZERO, hlc: Hlc(1), author: NodeId::from_u128(1) },
            seq: 1,
            lineage: Lineage::default(),
        })
    }

    fn decode(bytes: &[u8]) -> Result<Record, CodecError> {
        codec::decode(bytes, 1_000)
    }

    #[test]
    fn later_version_is_read_and_keeps_its_new_fields() {
        let bytes = encode(Key::TaskHistoryLimit.kind(), &[], 2, &[7, 1, 2, 3]);
        let record = decode(&bytes).unwrap();
        assert_eq!(record.value, Some(Value::TaskHistoryLimit(7)));
        assert_eq!(codec::encode(&record), bytes);
    }

    #[test]
    fn known_version_with_wrong_length_is_rejected() {
        let kind = Key::TaskHistoryLimit.kind();
        assert!(decode(&encode(kind, &[], 1, &[7])).is_ok());
        for (key, version, value) in
            [(&[][..], 1, &[7, 1][..]), (&[], 1, &[]), (&[], 2, &[]), (&[], 0, &[7]), (&[1], 1, &[7])]
        {
            assert!(decode(&encode(kind, key, version, value)).is_err(), "{key:?} {version} {value:?}");
        }
    }

    #[test]
    fn key_in_json_names_its_variant() {
        let text = serde_json::to_string(&Key::Volume("data".into())).unwrap();
        assert_eq!(text, r#"{"Volume":"data"}"#);
        assert_eq!(serde_json::from_str::<Key>(&text).unwrap(), Key::Volume("data".into()));
    }

    proptest! {
        #[test]
        fn unknown_kind_is_encoded_unchanged(kind: u8, key: Vec<u8>, version: u16, value: Vec<u8>) {
            prop_assume!(KINDS.iter().all(|(known, _)| *known != kind));
            let bytes = encode(kind, &key, version, &value);
            let record = decode(&bytes).unwrap();
            prop_assert!(record.key.matches_value(record.value.as_ref().unwrap()));
            prop_assert_eq!(codec::encode(&record), bytes);
        }
    }
}
