//! Translation of the field paths in the agent's errors and warnings.
//!
//! A *field path* names a field in Docker's JSON, such as `EndpointSpec.Ports[0].TargetPort`. The
//! user has never written that path. [`flags`] replaces it with the flag that sets it, and
//! [`compose_keys`] with the key in a Compose file. Both read `table`. Other messages are
//! unchanged.

pub mod compose_keys;
pub mod flags;
mod table;

use table::{ROWS, Row};

/// Finds the nearest row that is `field` or one of its ancestors, and that has a value in `column`.
/// Returns that value, and the part of `field` below the row's path.
fn look_up<T>(field: &str, column: impl Fn(&Row) -> Option<T>) -> Option<(T, &str)> {
    ROWS.iter()
        .filter_map(|row| Some((column(row)?, path_below(row.path, field)?)))
        .min_by_key(|(_, rest)| rest.len())
}

/// Returns the part of `field` below `ancestor`, which is empty if both are the same.
fn path_below<'f>(ancestor: &str, field: &'f str) -> Option<&'f str> {
    let rest = field.strip_prefix(ancestor)?;

    // The path must end at a whole name: `Mode` is no ancestor of `Model`.
    let is_whole_name = rest.is_empty() || rest.starts_with(['.', '[']);
    is_whole_name.then_some(rest)
}

/// Returns the last field name in a path: `TargetPort` for `[0].TargetPort`. The index is dropped,
/// because the error text identifies the entry.
fn last_field_name(rest: &str) -> Option<&str> {
    rest.rsplit(['.', ']'])
        .find(|part| !part.is_empty() && !part.starts_with('['))
}

/// Returns the key of the label at `field`, if `rest` has a part of it. A key is not a path,
/// although it contains dots.
fn label_key<'f>(field: &'f str, rest: &str) -> Option<&'f str> {
    let (_, key) = field.split_once("Labels.")?;
    (!rest.is_empty()).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_field_has_one_row() {
        let mut paths = BTreeSet::new();
        for row in ROWS {
            assert!(paths.insert(row.path), "{}", row.path);
        }
    }

    #[test]
    fn every_field_has_a_compose_key() {
        for row in ROWS {
            assert!(look_up(row.path, |row| row.key).is_some(), "{}", row.path);
        }
    }
}
