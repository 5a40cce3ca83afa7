//! The backends of one published port or route.

use crate::Backend;
use imbl::OrdMap;
use peer_model::ids::TaskId;
use std::sync::Arc;

/// A set of backends, ordered by task id. Cloning takes constant time, and a lookup or a change
/// takes logarithmic time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Backends(OrdMap<TaskId, Arc<Backend>>);

impl Backends {
    /// Returns the number of backends.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns true if there is no backend.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the backend of `task`.
    pub fn get(&self, task: TaskId) -> Option<&Backend> {
        self.0.get(&task).map(Arc::as_ref)
    }

    /// Returns true if `task` is a backend.
    pub fn contains(&self, task: TaskId) -> bool {
        self.0.contains_key(&task)
    }

    /// Iterates over the backends in order.
    pub fn iter(&self) -> impl Iterator<Item = &Backend> {
        self.0.values().map(Arc::as_ref)
    }

    /// Iterates over all backends once. It starts after `previous`, which need not be a backend,
    /// and wraps around.
    pub fn iter_after(&self, previous: Option<TaskId>) -> impl Iterator<Item = &Backend> {
        let first = self.next_after(previous);
        std::iter::successors(first, |backend| self.next_after(Some(backend.task))).take(self.len())
    }

    /// Returns the backend that follows `previous`, or the first one if none does.
    fn next_after(&self, previous: Option<TaskId>) -> Option<&Backend> {
        let lowest_id = previous.map_or(0, |task| task.as_u128().wrapping_add(1));
        if let Some((_, backend)) = self.0.get_next(&TaskId::from_u128(lowest_id)) {
            return Some(backend);
        }

        let (_, backend) = self.0.get_min()?;
        Some(backend)
    }

    /// Returns the backends of both sets. The time depends on the size of the smaller one.
    pub fn union(&self, other: &Self) -> Self {
        let (larger, smaller) = if self.len() < other.len() {
            (other, self)
        } else {
            (self, other)
        };

        let mut union = larger.clone();
        for (task, backend) in &smaller.0 {
            union.0.insert(*task, backend.clone());
        }
        union
    }

    pub(crate) fn insert(&mut self, backend: Backend) {
        self.0.insert(backend.task, Arc::new(backend));
    }

    pub(crate) fn remove(&mut self, task: TaskId) {
        self.0.remove(&task);
    }
}

impl FromIterator<Backend> for Backends {
    fn from_iter<I: IntoIterator<Item = Backend>>(backends: I) -> Self {
        let entries = backends
            .into_iter()
            .map(|backend| (backend.task, Arc::new(backend)));
        Self(entries.collect())
    }
}

impl<const N: usize> From<[Backend; N]> for Backends {
    fn from(backends: [Backend; N]) -> Self {
        backends.into_iter().collect()
    }
}
