//! Lookups of stacks, their releases and the parts of those.

use crate::Store;
use crate::records::KeyKind;
use peer_model::record::{Key, Value};
use peer_model::stacks::{Part, PartId, Release, ReleaseId, Section, Stack};

impl Store {
    /// Iterates over the records of stacks, sorted by name.
    pub fn stacks(&self) -> impl Iterator<Item = &Stack> {
        self.records.values(KeyKind::Stack).filter_map(as_stack)
    }

    /// Returns the record of the stack with this name.
    pub fn stack(&self, name: &str) -> Option<&Stack> {
        as_stack(self.get(&Key::Stack(name.to_owned()))?)
    }

    /// Iterates over the releases of all stacks.
    pub fn all_releases(&self) -> impl Iterator<Item = &Release> {
        self.records.values(KeyKind::Release).filter_map(as_release)
    }

    /// Iterates over the releases of one stack, oldest first.
    pub fn releases<'a>(&'a self, stack: &str) -> impl Iterator<Item = &'a Release> + use<'a> {
        let keys = Key::Release(stack.to_owned(), 0)..=Key::Release(stack.to_owned(), u64::MAX);
        self.records.values_in(keys).filter_map(as_release)
    }

    /// Returns one release of a stack.
    pub fn release(&self, stack: &str, number: u64) -> Option<&Release> {
        as_release(self.get(&Key::Release(stack.to_owned(), number))?)
    }

    /// Iterates over the parts of all releases.
    pub fn all_parts(&self) -> impl Iterator<Item = &Part> {
        let values = self.records.values(KeyKind::ReleasePart);
        values.filter_map(as_part)
    }

    /// Iterates over the parts of one release, in order.
    pub fn release_parts(&self, release: ReleaseId) -> impl Iterator<Item = &Part> {
        let key = |section, index| {
            Key::ReleasePart(PartId {
                release,
                section,
                index,
            })
        };

        let keys = key(Section::Manifest, 0)..=key(Section::Contents, u32::MAX);
        self.records.values_in(keys).filter_map(as_part)
    }
}

fn as_stack(value: &Value) -> Option<&Stack> {
    match value {
        Value::Stack(stack) => Some(stack),
        _ => None,
    }
}

fn as_release(value: &Value) -> Option<&Release> {
    match value {
        Value::Release(release) => Some(release),
        _ => None,
    }
}

fn as_part(value: &Value) -> Option<&Part> {
    match value {
        Value::ReleasePart(part) => Some(part),
        _ => None,
    }
}
