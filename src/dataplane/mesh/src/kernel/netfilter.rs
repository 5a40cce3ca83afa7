//! The reconciler's netlink access to the kernel: conntrack entries, counters and the nftables
//! generation.
//!
//! Failures are logged here and a read then returns `None`. The reconciler repeats its work
//! periodically.
//!
//! The *nftables generation* is the kernel's counter of changes to all rules. A *dump* is a listing
//! of conntrack entries. For a range of published ports, one target with the first port stands for
//! all of them.

use super::error::SyncError;
use super::ranges::TargetIndex;
use super::rules;
use peer_linux::conntrack::{self, ConntrackDump, ConntrackEntry, EntryFilter, Timeouts};
use peer_linux::netlink::Netlink;
use peer_linux::nft_counters;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use tokio::sync::watch;

/// Cost of one filtered dump, expressed as a number of returned entries. The kernel walks its whole
/// table for each address.
const FILTERED_DUMP_COST: usize = 5_000;

/// A netlink socket, and the state that is needed to interpret its conntrack entries.
pub struct Netfilter {
    netlink: Netlink,
    /// The kernel's conntrack timeouts, from which an entry's idle time is derived.
    pub timeouts: Timeouts,
    /// Maps conntrack entries to the installed and the recently removed targets.
    pub target_index: watch::Sender<TargetIndex>,
    /// The last logged error, used to suppress duplicates.
    last_error: String,
}

impl Netfilter {
    /// Wraps `netlink`, and reads the timeouts.
    pub fn new(netlink: Netlink) -> Self {
        Self {
            netlink,
            timeouts: Timeouts::read(),
            target_index: watch::Sender::default(),
            last_error: String::new(),
        }
    }

    /// Returns [`Netlink::generation`], or `None` if it cannot be read.
    pub fn generation(&mut self) -> Option<u32> {
        self.netlink.generation().ok()
    }

    /// Returns the values of the counters in the mesh's table.
    pub fn read_counters(&mut self) -> Option<BTreeMap<String, u64>> {
        match nft_counters::read(&mut self.netlink, rules::TABLE) {
            Ok(values) => Some(values),
            Err(error) => {
                self.log_error_once(SyncError::Counters(error));
                None
            }
        }
    }

    /// Dumps the matching conntrack entries, with the first port of a range in place of its other
    /// ports.
    pub fn dump(&mut self, filter: EntryFilter) -> Option<ConntrackDump> {
        match tokio::task::block_in_place(|| conntrack::list(&mut self.netlink, filter)) {
            Ok(mut entries) => {
                self.target_index.borrow().normalize(&mut entries);
                Some(ConntrackDump {
                    entries,
                    is_atomic: self.netlink.last_dump_was_atomic(),
                })
            }
            Err(error) => {
                self.log_error_once(SyncError::Conntrack(error));
                None
            }
        }
    }

    /// Dumps the entries that are forwarded to any of `ips`.
    pub fn dump_for(&mut self, ips: &BTreeSet<Ipv4Addr>) -> Option<ConntrackDump> {
        let is_full_dump_cheaper = ips.len() > 1 + conntrack::count() / FILTERED_DUMP_COST;
        if is_full_dump_cheaper {
            let mut dump = self.dump(EntryFilter::All)?;
            dump.entries
                .retain(|entry| ips.contains(entry.backend_addr.ip()));
            return Some(dump);
        }

        let mut dump = ConntrackDump::empty();
        for ip in ips {
            let partial = self.dump(EntryFilter::BackendIp(*ip))?;
            dump.entries.extend(partial.entries);
            dump.is_atomic &= partial.is_atomic;
        }
        Some(dump)
    }

    /// Deletes a conntrack entry.
    pub fn delete(&mut self, entry: &ConntrackEntry) {
        if let Err(error) = conntrack::delete(&mut self.netlink, entry) {
            self.log_error_once(SyncError::DeleteEntry(error));
        }
    }

    /// Logs `error`, unless it repeats the previous one.
    pub fn log_error_once(&mut self, error: SyncError) {
        if matches!(error, SyncError::Uninstalled) {
            return;
        }

        let error = error.to_string();
        if self.last_error != error {
            tracing::warn!(
                error,
                "failed to synchronize the mesh with the kernel; retrying"
            );
            self.last_error = error;
        }
    }

    /// Makes [`Self::log_error_once`] log the next error in any case.
    pub fn forget_last_error(&mut self) {
        self.last_error.clear();
    }
}
