//! Merges a service's `ports`, `volumes`, `secrets` and `configs` as `docker stack deploy` does.
//!
//! An entry replaces an earlier one with the same *identity*: its published port, its target or its
//! source.

use super::warn;
use crate::context::LoadReport;
use crate::field::Field;
use crate::{ports, volumes};
use serde_json::Value;
use std::collections::BTreeMap;

/// Keeps the last entry for each published port, mount target, or secret or config.
pub(super) fn merge_entries(
    entries: &mut Vec<Value>,
    added: Vec<Value>,
    key: &str,
    path: &str,
    report: &mut LoadReport,
) {
    let earlier = entries.drain(..).map(|entry| (Origin::Earlier, entry));
    let later = added.into_iter().map(|entry| (Origin::Later, entry));

    let mut by_identity: BTreeMap<String, (Origin, Value)> = BTreeMap::new();
    let mut invalid = Vec::new();
    for (origin, entry) in earlier.chain(later) {
        let Some(identified) = identify(&Field::new(path, &entry), key) else {
            invalid.push(entry);
            continue;
        };

        for (identity, entry) in identified {
            if let Some((replaced_origin, replaced)) = by_identity.get(&identity) {
                // Only the later file's entry for the same protocol is an intended override.
                let is_override =
                    *replaced_origin != origin && replaced.get("protocol") == entry.get("protocol");
                if !is_override {
                    warn(
                        report,
                        path,
                        &format!("only the last entry for {identity} is kept"),
                    );
                }
            }

            by_identity.insert(identity, (origin, entry));
        }
    }

    entries.extend(by_identity.into_values().map(|(_, entry)| entry));
    entries.extend(invalid);
}

/// Which of the two merged files a list entry comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Earlier,
    Later,
}

/// Pairs an entry of the list `key` with the identity by which it is merged. A range of ports
/// becomes several entries. Returns `None` if the entry is invalid.
fn identify(entry: &Field<'_>, key: &str) -> Option<Vec<(String, Value)>> {
    let identity = match key {
        "ports" => return ports::split_for_merge(entry),
        "volumes" => volumes::target(entry)?,
        _ => entry.get("source").as_ref().unwrap_or(entry).text().ok()?,
    };
    Some(vec![(identity, entry.value.clone())])
}

/// Removes and returns the list under `key`, which is empty if it is missing or null. Returns
/// `None` for a value of another type, and leaves it in `service`.
pub(super) fn take_list(service: &mut Value, key: &str) -> Option<Vec<Value>> {
    let service = service.as_object_mut()?;

    match service.remove(key).unwrap_or_default() {
        Value::Array(list) => Some(list),
        Value::Null => Some(Vec::new()),
        invalid => {
            service.insert(key.to_owned(), invalid);
            None
        }
    }
}
