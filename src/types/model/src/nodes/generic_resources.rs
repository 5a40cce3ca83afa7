//! Generic resources: countable node resources such as GPUs, licences or device slots.
//!
//! A task reserves a number of units of a resource kind. As in Swarm, reservations only affect
//! scheduling.
//!
//! A node advertises its resources in the engine label [`RESOURCE_COUNTS_LABEL`], for example
//! `gpu=2,ssd=3`. The value comes from the engine's `node-generic-resources` setting, or the
//! operator sets the label directly. Using a label keeps the node record readable by all agent
//! versions. If the units of a kind have names (`gpu=UUID1,gpu=UUID2`), [`RESOURCE_NAMES_LABEL`]
//! also lists them, and each task is assigned specific units.

use std::collections::BTreeMap;

/// An engine label with the number of units of each generic resource, such as `gpu=2`. The engine's
/// setting `node-generic-resources` has the same effect.
pub const RESOURCE_COUNTS_LABEL: &str = "peer.generic-resources";
/// The names of the units of generic resources. peer sets it: on a node it lists all units, and on
/// a container the assigned ones.
pub const RESOURCE_NAMES_LABEL: &str = "peer.generic-resource-names";
/// Prefix of the environment variables that contain a container's unit names or unit count for each
/// kind.
pub const RESOURCE_ENV_PREFIX: &str = "DOCKER_RESOURCE_";

const MAX_KINDS: usize = 50;
const MAX_KIND_CHARS: usize = 64;
/// Maximum number of named units, over all kinds.
const MAX_NAMES: usize = 1_000;

/// Number of units of each resource kind.
pub type GenericResources = BTreeMap<String, u64>;

/// Unit names of each resource kind that has named units.
pub type ResourceNames = BTreeMap<String, Vec<String>>;

/// The reason why a list of generic resources is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GenericResourceError {
    /// This entry has no `=`.
    #[error("{0:?}: expected KIND=NUMBER, for example gpu=2")]
    MissingCount(String),
    /// The count is not a non-negative integer.
    #[error("{entry:?}: expected a whole number, for example {kind}=2")]
    InvalidCount {
        /// The whole entry.
        entry: String,
        /// The resource kind in the entry.
        kind: String,
    },
    /// This kind is empty, too long or contains an invalid character.
    #[error(
        "{0:?} is not a valid resource kind: expected 1 to {MAX_KIND_CHARS} letters, digits, \
         - _ or ."
    )]
    InvalidKind(String),
    /// This kind appears twice.
    #[error("{0} is given twice")]
    DuplicateKind(String),
    /// There are too many kinds.
    #[error("more than the {MAX_KINDS} kinds allowed")]
    TooManyKinds,
}

/// Parses `gpu=UUID1,gpu=UUID2`. Skips duplicate names and invalid entries.
pub fn parse_names(text: &str) -> ResourceNames {
    let mut names_by_kind = ResourceNames::new();

    for entry in text.split(',').take(MAX_NAMES) {
        let Some((kind, name)) = entry.split_once('=') else {
            continue;
        };

        let names = names_by_kind.entry(kind.to_owned()).or_default();
        if !name.is_empty() && !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
        }
    }

    names_by_kind
}

/// Formats unit names in the form that [`parse_names`] reads.
pub fn format_names(names: &ResourceNames) -> String {
    let entries = names
        .iter()
        .flat_map(|(kind, names)| names.iter().map(move |name| format!("{kind}={name}")));
    entries.collect::<Vec<_>>().join(",")
}

/// Parses `gpu=2,ssd=3`. Fails if an entry is invalid or a kind appears twice.
pub fn parse(text: &str) -> Result<GenericResources, GenericResourceError> {
    let mut resources = GenericResources::new();

    let entries = text
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty());
    for entry in entries {
        let Some((kind, count)) = entry.split_once('=') else {
            return Err(GenericResourceError::MissingCount(entry.to_owned()));
        };
        let kind = kind.trim();

        // Docker's API represents a count as a signed 64-bit integer.
        let count = match count.trim().parse::<u64>() {
            Ok(count) if i64::try_from(count).is_ok() => count,
            _ => {
                return Err(GenericResourceError::InvalidCount {
                    entry: entry.to_owned(),
                    kind: kind.to_owned(),
                });
            }
        };

        add(&mut resources, kind, count)?;
    }

    Ok(resources)
}

/// Adds `count` units of `kind`. A count of 0 adds nothing. Fails if the kind is invalid or already
/// present, or if there are too many kinds.
pub fn add(
    resources: &mut GenericResources,
    kind: &str,
    count: u64,
) -> Result<(), GenericResourceError> {
    if !is_valid_kind(kind) {
        return Err(GenericResourceError::InvalidKind(kind.to_owned()));
    }

    if count > 0 {
        let previous = resources.insert(kind.to_owned(), count);
        if previous.is_some() {
            return Err(GenericResourceError::DuplicateKind(kind.to_owned()));
        }
    }

    if resources.len() > MAX_KINDS {
        return Err(GenericResourceError::TooManyKinds);
    }
    Ok(())
}

fn is_valid_kind(kind: &str) -> bool {
    let is_valid_char = |c: char| c.is_alphanumeric() || "-_.".contains(c);

    (1..=MAX_KIND_CHARS).contains(&kind.chars().count()) && kind.chars().all(is_valid_char)
}

/// Formats resource counts in the form that [`parse`] reads.
pub fn format_counts(resources: &GenericResources) -> String {
    resources
        .iter()
        .map(|(kind, count)| format!("{kind}={count}"))
        .collect::<Vec<_>>()
        .join(",")
}

/// Returns the resources that a node's engine labels advertise. An invalid label counts as no
/// resources.
pub fn from_engine_labels(engine_labels: &BTreeMap<String, String>) -> GenericResources {
    engine_labels
        .get(RESOURCE_COUNTS_LABEL)
        .and_then(|text| parse(text).ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generic_resources_round_trip_and_reject_invalid_text() {
        let resources = parse("ssd=3, gpu=2,none=0").unwrap();
        assert_eq!(format_counts(&resources), "gpu=2,ssd=3");
        assert_eq!(parse(&format_counts(&resources)).unwrap(), resources);
        assert_eq!(parse("").unwrap(), GenericResources::new());
        for (bad, expected) in [
            ("gpu", "expected KIND=NUMBER"),
            ("gpu=UUID1", "expected a whole number"),
            ("gpu=-1", "expected a whole number"),
            ("gpu=1,gpu=2", "given twice"),
            ("=1", "not a valid resource kind"),
            ("a b=1", "not a valid resource kind"),
        ] {
            assert!(
                parse(bad).unwrap_err().to_string().contains(expected),
                "{bad}"
            );
        }
        let names = parse_names("gpu=UUID2,ssd=a,gpu=UUID1,gpu=UUID2,odd,x=");
        assert_eq!(format_names(&names), "gpu=UUID2,gpu=UUID1,ssd=a");
        let labels = BTreeMap::from([(RESOURCE_COUNTS_LABEL.to_owned(), "gpu=x".to_owned())]);
        assert_eq!(from_engine_labels(&labels), GenericResources::new());
    }
}
