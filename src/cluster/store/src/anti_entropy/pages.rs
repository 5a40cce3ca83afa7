//! Construction of the pages of a delta, within the size limits of a message.
//!
//! A delta is described per log: the other node sends the last number that it has of each.
//! [`crate::delta`] receives the pages.

use crate::Store;
use peer_model::limits::{MAX_DELTA_BYTES, MAX_DELTA_RECORDS};
use peer_model::record::Record;
use peer_model::wire::message::{Message, Scope, VersionVector};

/// The place of a page within its delta.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Page {
    First,
    Later,
}

impl Store {
    /// Builds one page of the records in `scope` that are above `peer_versions`. For each log, the
    /// page covers the numbers after its `base`, up to and including its `up_to`.
    pub(super) fn build_delta_page(
        &self,
        nonce: u64,
        scope: Scope,
        peer_versions: &VersionVector,
        page: Page,
    ) -> Message {
        let mut records = Vec::new();
        let mut base = VersionVector::new();
        let mut up_to = VersionVector::new();
        let mut bytes = 0;
        let mut has_more = false;

        'logs: for (log, last) in self.versions.in_scope(&scope) {
            if !self.is_relaying && log.author != self.me {
                continue;
            }

            let known = peer_versions.get(&log).copied().unwrap_or(0);
            // A later page lists the base of every log, so that it cannot be mistaken for a first
            // page.
            if page == Page::Later && known > 0 {
                base.insert(log, known);
            }

            if known >= last {
                up_to.insert(log, last);
                continue;
            }

            base.insert(log, known);
            for (&(_, number), record) in self.by_log.range((log, known + 1)..=(log, last)) {
                let size = estimated_size(record);
                let is_full = bytes + size > MAX_DELTA_BYTES || records.len() >= MAX_DELTA_RECORDS;

                // Every page has at least one record, even if that exceeds the limit.
                if is_full && !records.is_empty() {
                    up_to.insert(log, number - 1);
                    has_more = true;
                    break 'logs;
                }

                bytes += size;
                records.push(record.as_ref().clone());
            }
            up_to.insert(log, last);
        }

        Message::Delta {
            nonce,
            scope,
            base,
            records,
            up_to,
            has_more,
        }
    }
}

/// Returns how many records from the start of `records` fit in one message. The result is at least
/// 1.
pub fn records_per_message(records: &[Record]) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for record in records.iter().take(MAX_DELTA_RECORDS) {
        bytes += estimated_size(record);
        if bytes > MAX_DELTA_BYTES {
            break;
        }
        count += 1;
    }

    count.max(1)
}

/// Returns an upper bound of the encoded size of a record in bytes.
pub(crate) fn estimated_size(record: &Record) -> usize {
    128 + record.key.encoded_len() + record.value_len()
}
