//! Fetching the committed entries, or the snapshot, that this node lacks.
//!
//! A *gap* is the committed entries that another node, the *source*, has and this node lacks. If
//! the source no longer has them in memory, it sends a snapshot in pages instead (a *transfer*).
//!
//! One request is outstanding at a time, however many messages reveal the same gap. A source that
//! does not respond is given up. The periodic comparison between nodes then finds another one.

use crate::outbox::Outbox;
use crate::snapshot::Download;
use crate::storage::Snapshot;
use crate::timer::Timer;
use peer_model::command_log::{LogMessage, LogPosition, SnapshotPage};
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;

/// Number of resends after which a source is given up. They take about 4 s.
const MAX_RESENDS: u32 = 5;

/// The state of a node that is behind.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct CatchUp {
    gap: Option<Gap>,
    /// While a snapshot is being received, no entries are fetched.
    transfer: Option<Transfer>,
}

/// Committed entries that another node has.
#[derive(Debug, Clone, Hash)]
struct Gap {
    source: NodeId,
    /// The source has applied at least this position.
    target: LogPosition,
    /// The position in the outstanding request.
    requested_after: Option<LogPosition>,
    resend: Timer,
}

#[derive(Debug, Clone, Hash)]
struct Transfer {
    source: NodeId,
    download: Download,
    resend: Timer,
}

impl CatchUp {
    pub fn is_active(&self) -> bool {
        self.gap.is_some() || self.transfer.is_some()
    }

    /// Records that `source` has applied `target`, which this node lacks.
    pub fn add_target(&mut self, source: NodeId, target: LogPosition, now: MonoTime) {
        match &mut self.gap {
            // The outstanding request may close the gap. Otherwise the next one goes to the node
            // that is furthest ahead.
            Some(gap) if gap.resend.resends == 0 || gap.source == source => {
                if target > gap.target {
                    gap.source = source;
                    gap.target = target;
                }
            }
            // There is no gap, or its source has missed a response and another one is available.
            _ => {
                self.gap = Some(Gap {
                    source,
                    target,
                    requested_after: None,
                    resend: Timer::resend(now),
                });
            }
        }
    }

    /// Ends what `applied` has made unnecessary, and requests the next entries after progress.
    pub fn advance(&mut self, applied: LogPosition, now: MonoTime, outbox: &mut Outbox) {
        if let Some(transfer) = &self.transfer
            && transfer.download.position() <= applied
        {
            self.transfer = None;
        }

        let Some(gap) = &mut self.gap else {
            return;
        };
        if gap.target <= applied {
            self.gap = None;
        } else if self.transfer.is_none() && gap.requested_after != Some(applied) {
            gap.requested_after = Some(applied);
            gap.resend = Timer::resend(now);
            send_fetch(gap.source, applied, outbox);
        }
    }

    /// Handles a page of a snapshot that this node needs. Returns the snapshot if it is complete.
    pub fn handle_page(
        &mut self,
        from: NodeId,
        page: SnapshotPage,
        now: MonoTime,
        outbox: &mut Outbox,
    ) -> Option<Snapshot> {
        if self.starts_transfer(from, &page) {
            self.transfer = Some(Transfer {
                source: from,
                download: Download::new(&page),
                resend: Timer::resend(now),
            });
        }

        let transfer = self.transfer.as_mut()?;
        if transfer.source != from || !transfer.download.expects(&page) {
            return None;
        }

        let is_valid = transfer.download.add(page);
        if !is_valid {
            self.transfer = None;
            return None;
        }
        if transfer.download.is_complete() {
            return Some(self.transfer.take()?.download.into_snapshot());
        }

        transfer.resend = Timer::resend(now);
        outbox.send_now(from, transfer.download.next_request());
        None
    }

    /// Returns true if `page` is the first of a snapshot that replaces the current transfer.
    fn starts_transfer(&self, from: NodeId, page: &SnapshotPage) -> bool {
        if page.number != 0 {
            return false;
        }
        let Some(transfer) = &self.transfer else {
            return true;
        };

        if transfer.source == from {
            // The source keeps only its latest snapshot.
            page.position > transfer.download.position()
        } else {
            // Another source takes over only after several resends, because a large page can take
            // longer than the first ones.
            transfer.resend.resends > MAX_RESENDS / 2
        }
    }

    pub fn deadline(&self) -> Option<MonoTime> {
        match &self.transfer {
            Some(transfer) => Some(transfer.resend.at),
            None => self.gap.as_ref().map(|gap| gap.resend.at),
        }
    }

    /// Resends the outstanding request if that is due. After [`MAX_RESENDS`], gives up the transfer
    /// and returns to fetching entries, or gives up the gap.
    pub fn handle_deadline(&mut self, applied: LogPosition, now: MonoTime, outbox: &mut Outbox) {
        if self.deadline().is_none_or(|deadline| deadline > now) {
            return;
        }

        if let Some(transfer) = &mut self.transfer {
            if transfer.resend.resends < MAX_RESENDS {
                transfer.resend.back_off(now);
                outbox.send_now(transfer.source, transfer.download.next_request());
                return;
            }
            self.transfer = None;
        }

        if let Some(gap) = &mut self.gap {
            if gap.resend.resends < MAX_RESENDS {
                gap.requested_after = Some(applied);
                gap.resend.back_off(now);
                send_fetch(gap.source, applied, outbox);
                return;
            }
            self.gap = None;
        }
    }
}

fn send_fetch(source: NodeId, applied: LogPosition, outbox: &mut Outbox) {
    // `is_durable` is false because the message does not wait for the disk. The source must not
    // count it as a stored copy.
    let message = LogMessage::Fetch {
        after: applied,
        is_durable: false,
    };
    outbox.send_now(source, message);
}
