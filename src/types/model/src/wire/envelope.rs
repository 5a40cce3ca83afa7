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
//! A key or a value of a known kind that cannot be decoded is kept in the same way. An older agent
//! cannot validate it, so it must not stop a later release from starting or from replicating.
//!
//! Invariant: encoding a decoded record yields the bytes that its author encoded.
//!
//! [`crate::record`] describes stamps and ordered keys.

mod appended;
mod features;
mod reasons;

use super::codec;
use super::version::Feature;
use crate::ids::NodeId;
use crate::injected_bugs::{Bug, is_injected};
use crate::record::{Key, Record, Stamp, Value};
use features::{
    API_PORT, FeatureRule, LeftoverFeature, MAINTENANCE, RELEASES, ReleaseFeature, binding_feature,
    client_feature, revision_feature, service_feature,
};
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
    /// Kinds 0 to 99. The record changes only through the command log.
    CommandLog,
    /// Kinds 100 to 149. The leader writes the record under its term.
    Leader,
    /// Kinds 150 to 199. The record belongs to one node. The key of a new kind starts with that
    /// node's id, so that older agents can check the author.
    Node,
    /// Kinds 200 to 255. The record is immutable and has a unique key, so any node may write it.
    Any,
}

/// Defines the conversions of keys and values. Each row has the kind, the variant with the key's
/// fields, the version of the value, and the [`FeatureRule`] of an operator's write.
macro_rules! record_kinds {
    ($(
        $kind:literal => $name:ident $(($($field:ident),+))?,
        version $version:literal,
        $feature:expr;
    )+) => {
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

            /// Returns the number of bytes in the encoded fields.
            pub fn encoded_len(&self) -> usize {
                match self {
                    $(Key::$name $(($($field),+))? => codec::nested_len(&($($($field,)+)?)),)+
                    Key::Unknown(raw) => raw.bytes.len(),
                }
            }

            /// Decodes a key. A key that this build cannot reproduce becomes [`Key::Unknown`].
            fn from_raw(raw: RawKey) -> Self {
                let decoded = match raw.kind {
                    $($kind => {
                        let fields = codec::decode_nested(&raw.bytes).ok();
                        fields.map(|($($($field,)+)?)| Key::$name $(($($field),+))?)
                    })+
                    _ => None,
                };

                // bincode also reads padded numbers, but would encode them without the padding.
                // Such a key has its own entry on the disk, so it must keep its bytes.
                match decoded {
                    Some(key) if key.encoded_len() == raw.bytes.len() => key,
                    _ => Key::Unknown(Box::new(raw)),
                }
            }
        }

        impl Value {
            /// Returns the feature that all members must support before an operator writes this
            /// value.
            pub fn feature(&self) -> Feature {
                match self {
                    $(Value::$name(value) => FeatureRule::feature_of(&$feature, value),)+
                    Value::Unknown(raw) => Feature { since: raw.version, ..Feature::BASE },
                }
            }

            /// Encodes the value with all the fields that this build knows.
            pub fn to_raw(&self) -> RawValue {
                let mut raw = match self {
                    $(Value::$name(value) => RawValue {
                        version: $version,
                        bytes: codec::encode_nested(value),
                    },)+
                    Value::Unknown(raw) => raw.as_ref().clone(),
                };

                if let Some(appended) = self.appended_fields() {
                    raw.append(&appended);
                }
                raw
            }

            /// Returns the number of bytes in the encoded fields.
            pub fn encoded_len(&self) -> usize {
                let length = match self {
                    $(Value::$name(value) => codec::nested_len(value),)+
                    Value::Unknown(raw) => raw.bytes.len(),
                };
                length + self.appended_fields().map_or(0, |appended| appended.bytes.len())
            }

            /// Decodes a value, and returns it with the fields that a later version has appended.
            fn from_raw(key: &Key, mut raw: RawValue) -> (Self, Option<Box<RawValue>>) {
                if is_injected(Bug::TruncatesUnknownRecord) && matches!(key, Key::Unknown(_)) {
                    raw.bytes.pop();
                }

                let decoded = match key {
                    $(Key::$name { .. } => read_known_fields(&raw, $version, Value::$name),)+
                    Key::Unknown(_) => None,
                };
                let Some((mut value, extension)) = decoded else {
                    return (Value::Unknown(Box::new(raw)), None);
                };

                let extension = value.complete(extension);
                (value, extension)
            }
        }
    };
}

// A number is never changed or reused.
record_kinds! {
    1 => Cluster, version 1, Feature::BASE;
    2 => NodeSpec(node), version 1, Feature::BASE;
    3 => Service(service), version 1, service_feature;
    4 => Object(kind, id), version 1, Feature::BASE;
    5 => TaskHistoryLimit, version 1, Feature::BASE;
    6 => NetworkSettings, version 1, Feature::BASE;
    7 => MetricsToken, version 1, Feature::BASE;
    8 => Volume(name), version 1, binding_feature;
    9 => Rebalance(service), version 1, Feature::BASE;
    10 => RebalancePolicy, version 1, Feature::BASE;
    11 => SwarmSettings, version 1, Feature::BASE;
    12 => NodeName(node), version 1, Feature::BASE;
    13 => IngressNetwork, version 1, Feature::BASE;
    14 => Admission(node), version 1, Feature::BASE;
    15 => JoinToken(token), version 1, Feature::BASE;
    20 => ApiClient(name), version 1, client_feature;
    21 => ApiCa, version 1, Feature::BASE;
    22 => ApiPort, version 1, API_PORT;
    25 => UnlockKey, version 1, Feature::BASE;
    30 => FormerNode(node), version 1, Feature::BASE;
    35 => PushedImage(name), version 1, Feature::BASE;
    36 => CanaryCommand(service), version 1, Feature::BASE;
    40 => VoterSet, version 1, Feature::BASE;
    41 => Revision(service, revision), version 1, revision_feature;
    42 => RemovedNodes(id), version 1, Feature::BASE;
    43 => CurrentKey, version 1, Feature::BASE;
    44 => ClusterKey(id), version 1, Feature::BASE;
    45 => KeyGrant(id, node), version 1, Feature::BASE;
    46 => Audit(id), version 1, Feature::BASE;
    47 => MinProtocol(version), version 1, Feature::BASE;
    48 => EdgeSettings, version 1, Feature::BASE;
    49 => Maintenance(host), version 1, MAINTENANCE;
    50 => AcmeSettings, version 1, Feature::BASE;
    51 => AcmeState, version 1, Feature::BASE;
    52 => KeyGenerations, version 1, Feature::BASE;
    53 => AcmeAccount(directory), version 1, Feature::BASE;
    54 => Certificate(id), version 1, Feature::BASE;
    55 => CertificateOrder(host), version 1, Feature::BASE;
    60 => JobRuns(owner, job), version 1, Feature::BASE;
    61 => Repository(name), version 1, Feature::BASE;
    62 => RepositoryWork(name), version 1, Feature::BASE;
    63 => BackupStatus(target), version 1, Feature::BASE;
    65 => Receiver(name), version 1, Feature::BASE;
    66 => Incidents(receiver), version 1, Feature::BASE;
    70 => Stack(name), version 1, RELEASES;
    71 => Release(stack, number), version 1, ReleaseFeature;
    72 => ReleasePart(id), version 1, RELEASES;
    73 => Deletion(id), version 1, RELEASES;
    74 => Leftover(data), version 1, LeftoverFeature;
    101 => Rollout(service), version 1, Feature::BASE;
    102 => Task(task), version 1, Feature::BASE;
    103 => Subnet(network), version 1, Feature::BASE;
    104 => VirtualIps(service), version 1, Feature::BASE;
    105 => NodeBlocks(node), version 1, Feature::BASE;
    107 => CanaryReport(service, canary), version 1, Feature::BASE;
    120 => Progress(service), version 1, Feature::BASE;
    150 => NodeDescription(node), version 1, Feature::BASE;
    151 => TaskStatus(task), version 1, Feature::BASE;
    152 => Attachments(node), version 1, Feature::BASE;
    153 => DiskPressure(node), version 1, Feature::BASE;
    200 => AccessAudit(id), version 1, Feature::BASE;
}

impl Writer {
    fn of_kind(kind: u8) -> Self {
        match kind {
            0..100 => Writer::CommandLog,
            100..150 => Writer::Leader,
            150..200 => Writer::Node,
            200.. => Writer::Any,
        }
    }
}

impl RawKey {
    /// Returns true if this key changes only through the command log.
    pub fn is_ordered(&self) -> bool {
        Writer::of_kind(self.kind) == Writer::CommandLog
    }
}

impl Key {
    /// Returns the writer of this key's kind.
    pub fn writer(&self) -> Writer {
        Writer::of_kind(self.kind())
    }

    /// Returns the node that this key belongs to, if the key names one. Only that node may write
    /// a value. The owner of a task's status is in the task's record instead.
    pub fn owner(&self) -> Option<NodeId> {
        match self {
            Key::NodeDescription(node) | Key::Attachments(node) | Key::DiskPressure(node) => {
                Some(*node)
            }
            Key::Unknown(raw) if self.writer() == Writer::Node => {
                let (node, _other_fields) = codec::decode_headerless(&raw.bytes).ok()?;
                Some(node)
            }
            _ => None,
        }
    }
}

/// Decodes the fields of `known_version`, and returns them with the bytes that a later version has
/// appended. Returns `None` if the value is malformed or has an earlier version.
fn read_known_fields<T: de::DeserializeOwned>(
    raw: &RawValue,
    known_version: u16,
    variant: fn(T) -> Value,
) -> Option<(Value, Option<Box<RawValue>>)> {
    if raw.version < known_version {
        return None;
    }

    if raw.version == known_version {
        let fields = codec::decode_nested(&raw.bytes).ok()?;
        return Some((variant(fields), None));
    }

    let (fields, appended) = codec::decode_headerless(&raw.bytes).ok()?;
    let extension = RawValue {
        version: raw.version,
        bytes: appended.to_vec(),
    };
    Some((variant(fields), Some(Box::new(extension))))
}

// Traces are JSON, and use the derived form, which names the variants. `Key::serialize` and
// `Key::deserialize` below are that form: `#[serde(remote = "Self")]` derives inherent functions.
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
        RawKey::deserialize(deserializer).map(Key::from_raw)
    }
}

/// An encoded record.
#[derive(Serialize, Deserialize)]
struct Envelope {
    key: RawKey,
    value: Option<RawValue>,
    stamp: Stamp,
    seq: u64,
}

impl Record {
    /// Returns the value as its author encoded it, or `None` for a tombstone.
    fn raw_value(&self) -> Option<RawValue> {
        let mut raw = self.value.as_ref()?.to_raw();

        // The extension follows all the fields that this build can read.
        if let Some(extension) = &self.extension {
            raw.append(extension);
        }

        Some(raw)
    }
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let envelope = Envelope {
            key: self.key.to_raw(),
            value: self.raw_value(),
            stamp: self.stamp,
            seq: self.seq,
        };
        envelope.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let envelope = Envelope::deserialize(deserializer)?;

        let key = Key::from_raw(envelope.key);
        let (value, extension) = match envelope.value {
            Some(raw) => {
                let (value, extension) = Value::from_raw(&key, raw);
                (Some(value), extension)
            }
            None => (None, None),
        };

        Ok(Self {
            key,
            value,
            extension,
            stamp: envelope.stamp,
            seq: envelope.seq,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Hlc, Term};
    use crate::services::Service;
    use proptest::prelude::*;

    #[test]
    fn service_has_version_2_only_with_a_rejection() {
        let revision = crate::record::RevisionId {
            hlc: Hlc(1),
            author: NodeId::from_u128(2),
        };
        let id = crate::ids::ServiceId::from_u128(1);
        let mut service = Service::new(id, "web".to_owned(), revision, Default::default());
        let first = Value::Service(service.clone()).to_raw();
        assert_eq!(first.version, 1);

        service.rejection = Some(crate::services::Rejection {
            revision,
            message: "m".to_owned(),
            cause: "c".to_owned(),
            pre_start: None,
            canary_outcome: Some(crate::canary::CanaryOutcome::Aborted),
            reason: Default::default(),
        });
        let value = Value::Service(service);
        let second = value.to_raw();
        let appended = [
            &b"\x01"[..],
            &codec::encode_nested(&revision),
            b"\x01m\x01c\x00\x01\x02",
        ];
        assert_eq!(second.version, 2);
        assert_eq!(second.bytes, [first.bytes, appended.concat()].concat());
        assert_eq!(Value::from_raw(&Key::Service(id), second), (value, None));
    }

    #[test]
    fn status_has_version_2_only_with_anonymous_volumes() {
        let task = crate::ids::TaskId::from_u128(1);
        let key = Key::TaskStatus(task);
        let mut status =
            crate::tasks::TaskStatus::new(task, NodeId::from_u128(2), Default::default());
        let first = Value::TaskStatus(status.clone()).to_raw();
        assert_eq!(first.version, 1);

        status.anonymous_volumes = vec!["/d".to_owned()];
        let value = Value::TaskStatus(status);
        let second = value.to_raw();
        assert_eq!(second.version, 2);
        assert_eq!(second.bytes, [&first.bytes[..], b"\x01\x02/d"].concat());
        assert_eq!(second.bytes.len(), value.encoded_len());
        assert_eq!(Value::from_raw(&key, second.clone()), (value.clone(), None));

        // The fields of a later version follow.
        let later = RawValue {
            version: 3,
            bytes: vec![7],
        };
        let mut third = second;
        third.append(&later);
        assert_eq!(Value::from_raw(&key, third), (value, Some(Box::new(later))));
    }

    fn encode(kind: u8, key: &[u8], version: u16, value: &[u8]) -> Vec<u8> {
        codec::encode(&Envelope {
            key: RawKey {
                kind,
                bytes: key.to_vec(),
            },
            value: Some(RawValue {
                version,
                bytes: value.to_vec(),
            }),
            stamp: Stamp {
                term: Term::ZERO,
                hlc: Hlc(1),
                author: NodeId::from_u128(1),
            },
            seq: 1,
        })
    }

    fn decode(bytes: &[u8]) -> Result<Record, codec::CodecError> {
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
    fn undecodable_key_or_value_is_kept_opaque() {
        let kind = Key::TaskHistoryLimit.kind();
        assert_eq!(
            decode(&encode(kind, &[], 1, &[7])).unwrap().value,
            Some(Value::TaskHistoryLimit(7))
        );
        for (key, version, value) in [
            (&[][..], 1, &[7, 1][..]),
            (&[], 1, &[]),
            (&[], 2, &[]),
            (&[], 0, &[7]),
            (&[1], 1, &[7]),
        ] {
            let bytes = encode(kind, key, version, value);
            let record = decode(&bytes).unwrap();
            assert!(
                matches!(record.value, Some(Value::Unknown(_))),
                "{record:?}"
            );
            assert_eq!(record.key == Key::TaskHistoryLimit, key.is_empty());
            assert_eq!(codec::encode(&record), bytes);
        }
    }

    #[test]
    fn key_with_padded_length_is_kept_opaque() {
        let bytes = encode(
            Key::Volume(String::new()).kind(),
            &[251, 1, 0, b'a'],
            1,
            &[],
        );
        let record = decode(&bytes).unwrap();
        assert!(matches!(record.key, Key::Unknown(_)), "{record:?}");
        assert_eq!(codec::encode(&record), bytes);
    }

    #[test]
    fn feature_rule_can_depend_on_the_value() {
        let later = Feature {
            name: "a long history",
            since: 2,
        };
        let rule = |limit: &u32| if *limit > 99 { later } else { Feature::BASE };
        assert_eq!(
            [5, 100].map(|limit| FeatureRule::feature_of(&rule, &limit)),
            [Feature::BASE, later]
        );
    }

    #[test]
    fn key_in_json_names_its_variant() {
        let text = serde_json::to_string(&Key::Volume("data".into())).unwrap();
        assert_eq!(text, r#"{"Volume":"data"}"#);
        assert_eq!(
            serde_json::from_str::<Key>(&text).unwrap(),
            Key::Volume("data".into())
        );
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
