//! Buffering of a delta's pages until the last one has arrived.
//!
//! For each log, a page covers the numbers after its `base`, up to `up_to`. A page cannot be merged
//! alone, because it may omit a record whose newer version is on a later page. The store buffers
//! one delta at a time.

use super::Delta;
use crate::Store;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_DELTA_PAGES;
use peer_model::record::Key;
use peer_model::time::MonoTime;
use peer_model::wire::message::{Message, VersionVector};
use std::collections::BTreeSet;
use std::time::Duration;

/// If no page arrives for this long, a delta from another node may replace the incomplete one.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// An incomplete delta: the pages received so far, combined.
#[derive(Debug)]
pub(crate) struct PartialDelta {
    from: NodeId,
    combined: Delta,
    /// The versions sent in the request for the next page. That page must start at them.
    received: VersionVector,
    pages: usize,
    last_page_at: MonoTime,
}

impl PartialDelta {
    fn new(from: NodeId, first_page: Delta, now: MonoTime) -> Self {
        Self {
            from,
            combined: first_page,
            received: VersionVector::new(),
            pages: 0,
            last_page_at: now,
        }
    }

    /// Returns true if `node` is the sender of this delta.
    pub fn is_from(&self, node: NodeId) -> bool {
        self.from == node
    }

    /// Returns true if a buffered page has a version of one of `keys`.
    pub fn contains_any(&self, keys: &[Key]) -> bool {
        let keys: BTreeSet<&Key> = keys.iter().collect();
        let mut records = self.combined.records.iter();
        records.any(|record| keys.contains(&record.key))
    }

    /// Returns true while the next page is not overdue.
    fn is_active(&self, now: MonoTime) -> bool {
        now < self.last_page_at + PAGE_TIMEOUT
    }

    /// Returns true if `page` is the requested next page, which starts where the previous page
    /// ended.
    fn is_next_page(&self, from: NodeId, page: &Delta) -> bool {
        let is_same_request = self.from == from
            && self.combined.nonce == page.nonce
            && self.combined.scope == page.scope;
        if !is_same_request || page.base.is_empty() {
            return false;
        }

        page.base.iter().all(|(log, start)| {
            self.received
                .get(log)
                .is_none_or(|received| received == start)
        })
    }

    fn append_page(&mut self, page: Delta) {
        // Each log keeps the base of the first page that lists it.
        for (log, start) in page.base {
            self.combined.base.entry(log).or_insert(start);
        }

        self.combined.records.extend(page.records);
        self.combined.up_to.extend(page.up_to);
        self.combined.has_more = page.has_more;
    }
}

impl Store {
    /// Adds a page to the buffered delta. Returns the delta if it is complete. `None` means that
    /// the next page was requested, or that this page was dropped.
    pub(crate) fn reassemble_delta(
        &mut self,
        from: NodeId,
        page: Delta,
        now: MonoTime,
    ) -> Option<Delta> {
        let continues_partial = self
            .partial_delta
            .as_ref()
            .is_some_and(|partial| partial.is_next_page(from, &page));

        let partial = if continues_partial {
            let mut partial = self.partial_delta.take()?;
            partial.append_page(page);
            partial
        } else if !page.has_more {
            // A delta of one page does not affect the buffered one.
            return Some(page);
        } else if self.may_start_paged_delta(from, &page, now) {
            self.partial_delta = None;
            PartialDelta::new(from, page, now)
        } else {
            return None;
        };

        if !partial.combined.has_more {
            return Some(partial.combined);
        }
        self.request_next_page(partial, now);
        None
    }

    /// Returns true if `page` is a first page, and may replace the buffered delta.
    fn may_start_paged_delta(&self, from: NodeId, page: &Delta, now: MonoTime) -> bool {
        if self.is_receiving_delta(now) && !self.is_receiving_delta_from(from, now) {
            return false;
        }

        // A page with an unknown base is a delayed later page.
        !self.lacks_base(&page.base)
    }

    /// Buffers `partial` and requests its next page. Drops it if it has too many pages.
    fn request_next_page(&mut self, mut partial: PartialDelta, now: MonoTime) {
        partial.pages += 1;
        partial.last_page_at = now;
        if partial.pages >= MAX_DELTA_PAGES {
            return;
        }

        // The next page omits what is stored or buffered. A snapshot (a request for all records)
        // must be complete, so its next page omits only what is buffered.
        if !self.is_snapshot(partial.from, partial.combined.nonce) {
            partial.received = self.versions.in_scope(&partial.combined.scope);
        }
        for (log, up_to) in &partial.combined.up_to {
            let received = partial.received.entry(*log).or_insert(0);
            *received = (*received).max(*up_to);
        }

        let request = Message::NextPageRequest {
            nonce: partial.combined.nonce,
            scope: partial.combined.scope.clone(),
            received: partial.received.clone(),
        };
        self.send(partial.from, request);
        self.partial_delta = Some(partial);
    }

    /// Returns true while a paged delta is being received. The store receives only one at a time,
    /// because deltas from other nodes would contain mostly the same records.
    pub fn is_receiving_delta(&self, now: MonoTime) -> bool {
        self.partial_delta
            .as_ref()
            .is_some_and(|partial| partial.is_active(now))
    }

    /// Returns true if the store is waiting for the next page of a delta from `node`.
    pub fn is_receiving_delta_from(&self, node: NodeId, now: MonoTime) -> bool {
        self.partial_delta
            .as_ref()
            .is_some_and(|partial| partial.is_active(now) && partial.is_from(node))
    }
}
