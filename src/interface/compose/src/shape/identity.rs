//! Removes the items of a list that a later item replaces, because both have the same identity.

use super::target_in;
use crate::field::Field;
use crate::{ports, volumes};
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// What makes two items of a list the same.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Identity {
    /// The text before any `=`.
    Name,
    /// The path of an `env_file`.
    File,
    /// The target of a volume.
    Volume,
    /// The target of a device.
    Device,
    /// The target of a secret or config, which is relative to this directory.
    FileIn(&'static str),
    /// The address, the numbers and the protocol of a port.
    Port,
}

/// Keeps one item for each identity: the last one, at the position of the first one. Invalid items
/// are kept.
pub(super) fn remove_replaced(items: &mut Vec<Value>, identity: Identity) {
    if identity == Identity::Port {
        split_overlapping_ranges(items);
    }

    let mut places = BTreeMap::new();
    for item in std::mem::take(items) {
        let Some(key) = identity.of(&Field::new("", &item)) else {
            items.push(item);
            continue;
        };

        match places.entry(key) {
            Entry::Occupied(place) => items[*place.get()] = item,
            Entry::Vacant(place) => {
                place.insert(items.len());
                items.push(item);
            }
        }
    }
}

/// Replaces each range that shares a port with another entry with its single ports.
fn split_overlapping_ranges(entries: &mut Vec<Value>) {
    let keys = Vec::from_iter(
        entries
            .iter()
            .map(|entry| port_keys(&Field::new("", entry))),
    );

    let mut uses = BTreeMap::new();
    for key in keys.iter().flatten() {
        *uses.entry(key).or_insert(0_usize) += 1;
    }

    for (entry, keys) in std::mem::take(entries).into_iter().zip(&keys) {
        let overlaps = keys.len() > 1 && keys.iter().any(|key| uses[key] > 1);
        if overlaps && let Some(single) = ports::split_for_merge(&Field::new("", &entry)) {
            entries.extend(single.into_iter().map(|(_, entry)| entry));
        } else {
            entries.push(entry);
        }
    }
}

/// Returns the identity of each port of an entry, or none if the entry is invalid.
fn port_keys(entry: &Field<'_>) -> Vec<String> {
    let Ok((ports, address)) = ports::parse(entry) else {
        return Vec::new();
    };

    let address = address.unwrap_or([0, 0, 0, 0].into());
    ports
        .iter()
        .map(|port| {
            format!(
                "{address} {} {} {}",
                port.published, port.target, port.protocol
            )
        })
        .collect()
}

impl Identity {
    /// Returns the identity of an item, or `None` if the item is invalid.
    fn of(self, item: &Field<'_>) -> Option<String> {
        let text = item.text().ok();
        let key = |name: &str| item.non_empty(name).ok().flatten();
        let part = |separator: char, index: usize| {
            Some(text.as_ref()?.split(separator).nth(index)?.to_owned())
        };

        match self {
            Self::Name => part('=', 0),
            Self::File => key("path").or(text),
            Self::Volume => Some(target_in("/", &volumes::target(item)?)),
            Self::Device => key("target").or(part(':', 1)).or(text),
            Self::FileIn(dir) => Some(target_in(dir, &key("target").or(key("source")).or(text)?)),
            Self::Port => Some(port_keys(item).join(",")).filter(|key| !key.is_empty()),
        }
    }
}
