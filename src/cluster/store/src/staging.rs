//! Temporary changes of ordered records, against which the leader validates further changes.
//!
//! Invariant: the caller takes back every staged change, newest first, before it uses the store for
//! anything but lookups. A staged change causes no output.

use super::{MigratedService, Store};
use peer_model::record::{Key, Record, Stamp, Term, Value};
use std::sync::Arc;

/// What a staged change has replaced.
pub struct Displaced {
    key: Key,
    record: Option<Arc<Record>>,
    migrated: Option<MigratedService>,
}

impl Store {
    /// Makes lookups return `value` for an ordered key. `None` deletes the key.
    pub fn stage(&mut self, key: Key, value: Option<Value>) -> Displaced {
        let migrated = match &key {
            Key::Service(id) => self.migrated_services.remove(id),
            _ => None,
        };

        let record = match value {
            None => self.records.remove(&key),
            Some(_) => self.records.insert(Arc::new(Record {
                key: key.clone(),
                value,
                extension: None,
                // The stamp and `seq` are placeholders: this record is never stored or sent.
                stamp: Stamp {
                    term: Term::ZERO,
                    hlc: self.ordered_clock,
                    author: self.me,
                },
                seq: 0,
            })),
        };

        Displaced {
            key,
            record,
            migrated,
        }
    }

    /// Takes back a staged change.
    pub fn unstage(&mut self, displaced: Displaced) {
        match displaced.record {
            Some(record) => self.records.insert(record),
            None => self.records.remove(&displaced.key),
        };

        if let Some(migrated) = displaced.migrated {
            self.migrated_services.insert(migrated.service.id, migrated);
        }
    }
}
