//! The comparison of a label's key with peer's labels, which detects typing errors.
//!
//! A label that ends with a dot is a *family*: it stands for all keys with that prefix.

use super::PREFIX;
use crate::spec::SpecError;
use crate::spec::json_cursor::quoted;
use peer_api_types::{Warning, WarningCode};

/// From this length on, a label tolerates two typing errors. A shorter one tolerates one, because
/// two would turn `peer.port` into `peer.host`.
const LONG_LABEL_BYTES: usize = 13;
/// Only this many characters of a key are compared, which bounds the work.
const MAX_COMPARED_CHARS: usize = 64;

/// The comparison of a key with one of peer's labels.
pub(super) struct Resemblance {
    pub(super) label: &'static str,
    /// The number of typing errors, ignoring case.
    distance: usize,
    /// The key without those errors.
    corrected: String,
}

impl Resemblance {
    pub(super) fn new(key: &str, label: &'static str) -> Self {
        let (compared, corrected) = if label.ends_with('.') {
            // What follows the prefix of a family is the user's choice, so it is not compared. For
            // `peer.prot.80` and `peer.port.`, this gives `peer.prot` and `peer.port.80`.
            let last_dot = label.matches('.').count() - 1;
            match key.match_indices('.').nth(last_dot) {
                Some((dot, _)) => (&key[..dot], format!("{label}{}", &key[dot + 1..])),
                None => (key, format!("{label}*")),
            }
        } else {
            (key, label.to_owned())
        };

        let compared: String = compared.chars().take(MAX_COMPARED_CHARS).collect();
        Self {
            label,
            distance: strsim::osa_distance(&compared.to_lowercase(), label.trim_end_matches('.')),
            corrected,
        }
    }

    /// Compares `key` with the most similar of `labels`. Returns `None` if it lacks [`PREFIX`].
    pub(super) fn nearest(key: &str, labels: &[&'static str]) -> Option<Self> {
        if !key.get(..PREFIX.len())?.eq_ignore_ascii_case(PREFIX) {
            return None;
        }

        let candidates = labels.iter().map(|label| Self::new(key, label));
        candidates.min_by_key(|candidate| candidate.distance)
    }

    /// Like [`Self::nearest`], but also returns `None` if `key` is one of `labels`.
    pub(super) fn of_unknown(key: &str, labels: &[&'static str]) -> Option<Self> {
        Self::nearest(key, labels).filter(|nearest| nearest.corrected != key)
    }

    /// Returns true if the key was probably meant to be the label.
    pub(super) fn is_close(&self) -> bool {
        let is_long = self.label.len() >= LONG_LABEL_BYTES;
        self.distance <= if is_long { 2 } else { 1 }
    }

    pub(super) fn warning(&self, key: &str) -> Warning {
        let reason = format!(
            "unknown label {} has no effect: the nearest of peer's labels is {}",
            quoted(key),
            quoted(&self.corrected)
        );
        Warning::for_field(WarningCode::NoEffect, "Labels", &reason)
    }

    pub(super) fn error(&self, field: &str, key: &str) -> SpecError {
        let reason = format!(
            "unknown label {}: did you mean {}? A label of your own needs another prefix than \
             {PREFIX:?}",
            quoted(key),
            quoted(&self.corrected)
        );
        SpecError::new(field, reason)
    }
}
