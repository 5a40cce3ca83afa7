//! The fields that a later version has appended to a value.
//!
//! An *extension* has the bytes that follow the fields of the version in the `record_kinds!` table.
//! This build reads the appended fields that it knows from the start of it, and keeps the rest.

use super::RawValue;
use crate::record::Value;
use crate::services::REJECTION_SINCE;
use crate::trust::grant::GRANTS_SINCE;
use crate::volumes::DERIVED_VOLUMES_SINCE;
use crate::volumes::standby::{STANDBY_SINCE, StandbySupport};
use crate::wire::codec;
use crate::wire::version::Feature;
use peer_api_types::Project;
use serde::de;
use std::collections::BTreeSet;

impl Value {
    /// Encodes the fields that were added after the version in the `record_kinds!` table. A value
    /// that does not use them keeps the encoding of that version.
    pub(super) fn appended_fields(&self) -> Option<RawValue> {
        if let Some(bytes) = self.encode_with_reasons() {
            let version = Feature::LATEST.since;
            return Some(RawValue { version, bytes });
        }

        match self {
            Value::TaskStatus(status) if !status.anonymous_volumes.is_empty() => Some(RawValue {
                version: DERIVED_VOLUMES_SINCE,
                bytes: codec::encode_nested(&status.anonymous_volumes),
            }),
            Value::Service(service) if let Some(rejection) = &service.rejection => Some(RawValue {
                version: REJECTION_SINCE,
                bytes: codec::encode_nested(&Some(rejection)),
            }),
            Value::Volume(binding) if binding.replication.is_some() => Some(RawValue {
                version: STANDBY_SINCE,
                bytes: codec::encode_nested(&binding.replication),
            }),
            Value::NodeDescription(node) if node.standby_support != StandbySupport::Unknown => {
                Some(RawValue {
                    version: STANDBY_SINCE,
                    bytes: codec::encode_nested(&node.standby_support),
                })
            }
            Value::ApiClient(client) if !client.restricted.is_empty() => Some(RawValue {
                version: GRANTS_SINCE,
                bytes: codec::encode_nested(&client.restricted),
            }),
            Value::Release(release)
                if !release.interrupted.is_empty() || release.images_from.is_some() =>
            {
                let fields = (&release.grant, &release.interrupted, &release.images_from);
                Some(RawValue {
                    version: Feature::LATEST.since,
                    bytes: codec::encode_nested(&fields),
                })
            }
            Value::Release(release) if release.grant.is_some() => Some(RawValue {
                version: GRANTS_SINCE,
                bytes: codec::encode_nested(&release.grant),
            }),
            Value::Audit(entry) | Value::AccessAudit(entry) if entry.stack.is_some() => {
                Some(RawValue {
                    version: GRANTS_SINCE,
                    bytes: codec::encode_nested(&entry.stack),
                })
            }
            Value::Leftover(leftover)
                if leftover.project != Project::default()
                    || !leftover.mounts.is_empty()
                    || leftover.is_external =>
            {
                let fields = (&leftover.project, &leftover.mounts, leftover.is_external);
                Some(RawValue {
                    version: Feature::LATEST.since,
                    bytes: codec::encode_nested(&fields),
                })
            }
            _ => None,
        }
    }

    /// Reads the [`Self::appended_fields`] from the start of `extension` into this value.
    /// Returns the part of `extension` that this build cannot read, if there is one.
    pub(super) fn complete(&mut self, extension: Option<Box<RawValue>>) -> Option<Box<RawValue>> {
        if let Some(extension) = &extension
            && extension.version >= Feature::LATEST.since
            && let Some((value, rest)) = self.with_reasons(&extension.bytes)
        {
            *self = value;
            return extension.unread(Feature::LATEST.since, rest);
        }

        let unread = extension.and_then(|raw| self.read_appended_fields(raw));
        self.read_reasons_from_texts();
        unread
    }

    /// Like [`Self::complete`], for an extension without reasons.
    fn read_appended_fields(&mut self, extension: Box<RawValue>) -> Option<Box<RawValue>> {
        let (known_version, rest) = match self {
            Value::TaskStatus(status) => {
                let rest = read_appended(&extension.bytes, &mut status.anonymous_volumes);
                (DERIVED_VOLUMES_SINCE, rest)
            }
            Value::Service(service) => {
                let rest = read_appended(&extension.bytes, &mut service.rejection);
                (REJECTION_SINCE, rest)
            }
            Value::Volume(binding) => {
                let rest = read_appended(&extension.bytes, &mut binding.replication);
                (STANDBY_SINCE, rest)
            }
            Value::NodeDescription(node) => {
                let rest = read_appended(&extension.bytes, &mut node.standby_support);
                (STANDBY_SINCE, rest)
            }
            Value::ApiClient(client) => {
                let rest = read_appended(&extension.bytes, &mut client.restricted);
                (GRANTS_SINCE, rest)
            }
            Value::Release(release)
                if extension.version >= Feature::LATEST.since
                    && let Ok(((grant, interrupted, images_from), rest)) =
                        codec::decode_headerless::<(_, BTreeSet<String>, Option<_>)>(
                            &extension.bytes,
                        )
                    && (!interrupted.is_empty() || images_from.is_some()) =>
            {
                release.grant = grant;
                release.interrupted = interrupted;
                release.images_from = images_from;
                (Feature::LATEST.since, Some(rest))
            }
            Value::Release(release) => {
                let rest = read_appended(&extension.bytes, &mut release.grant);
                (GRANTS_SINCE, rest)
            }
            Value::Audit(entry) | Value::AccessAudit(entry) => {
                let rest = read_appended(&extension.bytes, &mut entry.stack);
                (GRANTS_SINCE, rest)
            }
            Value::Leftover(leftover) => {
                let mut fields: (Project, BTreeSet<_>, bool) = Default::default();
                let rest = read_appended(&extension.bytes, &mut fields);
                (leftover.project, leftover.mounts, leftover.is_external) = fields;
                (Feature::LATEST.since, rest)
            }
            _ => return Some(extension),
        };
        let Some(rest) = rest else {
            return Some(extension);
        };
        extension.unread(known_version, rest)
    }
}

/// Decodes `field` from the start of `bytes`, and returns the rest. Returns `None` if the field is
/// malformed or has its default value. That value is not encoded again, so its bytes must be kept.
fn read_appended<'a, T>(bytes: &'a [u8], field: &mut T) -> Option<&'a [u8]>
where
    T: de::DeserializeOwned + Default + PartialEq,
{
    let (value, rest) = codec::decode_headerless::<T>(bytes).ok()?;
    if value == T::default() {
        return None;
    }

    *field = value;
    Some(rest)
}

impl RawValue {
    /// Returns what remains of this extension, which has `rest` after the fields of `known_version`.
    fn unread(&self, known_version: u16, rest: &[u8]) -> Option<Box<Self>> {
        // The extension of a later version is kept even without bytes, to preserve its number.
        if self.version == known_version && rest.is_empty() {
            return None;
        }

        Some(Box::new(Self {
            version: self.version,
            bytes: rest.to_vec(),
        }))
    }

    /// Adds the fields of a later version.
    pub(super) fn append(&mut self, later: &RawValue) {
        self.version = later.version;
        self.bytes.extend(&later.bytes);
    }
}
