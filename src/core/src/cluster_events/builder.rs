//! Builder for the attributes of a cluster event.

use super::{ClusterEvent, ClusterEventKind};
use peer_model::time::WallTime;
use std::collections::BTreeMap;

/// Builder for a [`ClusterEvent`] that has no timestamp yet.
pub struct EventBuilder {
    kind: ClusterEventKind,
    action: &'static str,
    id: String,
    attributes: BTreeMap<&'static str, String>,
}

impl EventBuilder {
    /// Starts an event without attributes.
    pub fn new(kind: ClusterEventKind, action: &'static str, id: impl ToString) -> Self {
        Self {
            kind,
            action,
            id: id.to_string(),
            attributes: BTreeMap::new(),
        }
    }

    /// Adds an attribute, unless its value is empty.
    pub fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        let value = value.to_string();
        if !value.is_empty() {
            self.attributes.insert(name, value);
        }
        self
    }

    /// Adds the old and the new value as attributes if they differ. Omits a value that is `None`.
    pub fn with_change<T: ToString + PartialEq>(
        self,
        names: [&'static str; 2],
        old: Option<T>,
        new: Option<T>,
    ) -> Self {
        let [old_name, new_name] = names;
        match (old, new) {
            (old, new) if old == new => self,
            (Some(old), Some(new)) => self.with(old_name, old).with(new_name, new),
            (None, Some(new)) => self.with(new_name, new),
            (Some(old), None) => self.with(old_name, old),
            (None, None) => self,
        }
    }

    /// Completes the event with the time at which it was observed.
    pub fn build(self, at: WallTime) -> ClusterEvent {
        let Self {
            kind,
            action,
            id,
            attributes,
        } = self;
        ClusterEvent {
            at,
            kind,
            action,
            id,
            attributes,
        }
    }
}
