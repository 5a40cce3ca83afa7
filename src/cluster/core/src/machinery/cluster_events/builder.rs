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
    stack: Option<String>,
}

impl EventBuilder {
    /// Starts an event without attributes.
    pub fn new(kind: ClusterEventKind, action: &'static str, id: impl ToString) -> Self {
        Self {
            kind,
            action,
            id: id.to_string(),
            attributes: BTreeMap::new(),
            stack: None,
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
        mut self,
        names: [&'static str; 2],
        old: Option<T>,
        new: Option<T>,
    ) -> Self {
        if old == new {
            return self;
        }

        let [old_name, new_name] = names;
        if let Some(old) = old {
            self = self.with(old_name, old);
        }
        if let Some(new) = new {
            self = self.with(new_name, new);
        }
        self
    }

    /// Sets the stack that the object belongs to.
    pub fn in_stack(self, stack: Option<String>) -> Self {
        Self { stack, ..self }
    }

    /// Completes the event with the time at which it was observed.
    pub fn build(self, at: WallTime) -> ClusterEvent {
        ClusterEvent {
            at,
            kind: self.kind,
            action: self.action,
            id: self.id,
            attributes: self.attributes,
            stack: self.stack,
        }
    }
}
