//! Lookups of the deletions of data, and of the data that removed services have left.

use crate::Store;
use crate::records::KeyKind;
use peer_model::deletion::{Data, Deletion, Leftover};
use peer_model::record::{Key, Value};

impl Store {
    /// Iterates over the deletions, oldest first.
    pub fn deletions(&self) -> impl Iterator<Item = &Deletion> {
        let values = self.records.values(KeyKind::Deletion);
        values.filter_map(|value| match value {
            Value::Deletion(deletion) => Some(deletion.as_ref()),
            _ => None,
        })
    }

    /// Iterates over the leftovers of all stacks.
    pub fn leftovers(&self) -> impl Iterator<Item = &Leftover> {
        let values = self.records.values(KeyKind::Leftover);
        values.filter_map(as_leftover)
    }

    /// Returns the record of a volume or an image that a stack has left.
    pub fn leftover(&self, data: &Data) -> Option<&Leftover> {
        as_leftover(self.get(&Key::Leftover(data.clone()))?)
    }
}

fn as_leftover(value: &Value) -> Option<&Leftover> {
    match value {
        Value::Leftover(leftover) => Some(leftover),
        _ => None,
    }
}
