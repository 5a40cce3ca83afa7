//! The kernel's conntrack timeouts, and what they reveal about a connection.
//!
//! An entry has no timestamp, but each packet resets its remaining time to a timeout. The
//! difference between the two is therefore the time since the last packet.

use super::{ConnectionState, ConntrackEntry, read_sysctl};
use peer_model::limits::DRAIN_IDLE_TIME;
use std::io;

/// How long a finished connection counts as recent, in seconds. Includes up to one second of kernel
/// rounding.
const RECENTLY_FINISHED_S: u32 = 2;
/// How long a half-closed connection without traffic is tracked, in seconds. kube-proxy sets the
/// same. The setting applies to all programs, and each client that vanishes after its server's FIN
/// leaves an entry, so a much longer time would fill the table.
pub(super) const HALF_CLOSED_TIMEOUT_S: u32 = 60 * 60;

/// The kernel's conntrack timeouts per state, in seconds. An entry's idle time is its timeout minus
/// its remaining time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timeouts {
    pub(super) syn_sent: u32,
    pub(super) syn_received: u32,
    pub(super) established: u32,
    pub(super) fin_wait: u32,
    pub(super) close_wait: u32,
    pub(super) time_wait: u32,
    /// This and `retransmitted` cap the timeout in any state while data is unacknowledged or being
    /// retransmitted.
    pub(super) unacknowledged: u32,
    pub(super) retransmitted: u32,
    pub(super) udp: u32,
    pub(super) udp_stream: u32,
}

impl Timeouts {
    /// Reads the timeouts of this network namespace. Uses the kernel's default for any that cannot
    /// be read.
    pub fn read() -> Self {
        Self {
            syn_sent: read_sysctl("tcp_timeout_syn_sent").unwrap_or(120),
            syn_received: read_sysctl("tcp_timeout_syn_recv").unwrap_or(60),
            established: read_sysctl("tcp_timeout_established").unwrap_or(432_000),
            fin_wait: read_sysctl("tcp_timeout_fin_wait").unwrap_or(120),
            close_wait: read_sysctl("tcp_timeout_close_wait").unwrap_or(60),
            time_wait: read_sysctl("tcp_timeout_time_wait").unwrap_or(120),
            unacknowledged: read_sysctl("tcp_timeout_unacknowledged").unwrap_or(300),
            retransmitted: read_sysctl("tcp_timeout_max_retrans").unwrap_or(300),
            udp: read_sysctl("udp_timeout").unwrap_or(30),
            udp_stream: read_sysctl("udp_timeout_stream").unwrap_or(120),
        }
    }

    /// Returns true if both sides closed the connection at most two seconds ago.
    pub fn recently_finished(&self, entry: &ConntrackEntry) -> bool {
        entry.state == ConnectionState::Finished
            && self.time_wait.saturating_sub(entry.remaining_s) <= RECENTLY_FINISHED_S
    }

    /// Returns true if the connection makes no progress: it never got a reply, or sent data has
    /// been unacknowledged for at least a second.
    ///
    /// Unacknowledged data is visible because it shortens the timeout of an established connection.
    /// A UDP entry gives no such signal and always counts as stuck, as does an ended connection.
    pub fn is_stuck(&self, entry: &ConntrackEntry) -> bool {
        // One second without an acknowledgement, and one because the kernel rounds the remaining
        // time down.
        let shortened_timeout = self.unacknowledged.max(self.retransmitted);
        let awaits_acknowledgement = entry.remaining_s.saturating_add(2) <= shortened_timeout;

        match entry.state {
            ConnectionState::Udp
            | ConnectionState::SynSent
            | ConnectionState::SynReceived
            | ConnectionState::Finished
            | ConnectionState::Reset => true,
            ConnectionState::Established => awaits_acknowledgement,
            ConnectionState::CloseWait if self.close_wait > shortened_timeout => {
                awaits_acknowledgement
            }
            ConnectionState::FinWait | ConnectionState::CloseWait => !self.is_active(entry),
        }
    }

    /// Returns true if the connection is open and had traffic within [`DRAIN_IDLE_TIME`]. An
    /// unknown idle time counts as active.
    pub fn is_active(&self, entry: &ConntrackEntry) -> bool {
        if entry.has_ended() {
            return false;
        }

        // The limit is inclusive, because the idle time is rounded up.
        self.idle_s(entry)
            .is_none_or(|idle_s| u64::from(idle_s) <= DRAIN_IDLE_TIME.as_secs())
    }

    /// Returns true if a UDP flow is idle. This becomes true one second before [`Self::is_active`]
    /// becomes false, so the forwarding node reroutes the flow before the replica's node stops the
    /// replica.
    pub fn is_idle(&self, entry: &ConntrackEntry) -> bool {
        self.idle_s(entry)
            .is_some_and(|idle| u64::from(idle) >= DRAIN_IDLE_TIME.as_secs())
    }

    /// Returns the entry's idle time in seconds, rounded up, or `None` if it is unknown.
    fn idle_s(&self, entry: &ConntrackEntry) -> Option<u32> {
        let (state_timeout, shorter_timeouts): (u32, &[u32]) = match entry.state {
            ConnectionState::Finished | ConnectionState::Reset => return None,
            ConnectionState::Udp => (self.udp_stream, &[self.udp]),
            ConnectionState::SynSent => (self.syn_sent, &[]),
            ConnectionState::SynReceived => (self.syn_received, &[]),
            ConnectionState::Established => {
                (self.established, &[self.unacknowledged, self.retransmitted])
            }
            ConnectionState::FinWait => (self.fin_wait, &[self.unacknowledged, self.retransmitted]),
            ConnectionState::CloseWait => {
                (self.close_wait, &[self.unacknowledged, self.retransmitted])
            }
        };

        // The entry does not show which timeout its last packet set. Assume the one that gives the
        // shortest idle time.
        shorter_timeouts
            .iter()
            .chain([&state_timeout])
            .filter_map(|timeout| timeout.checked_sub(entry.remaining_s))
            .min()
    }
}

/// Makes this network namespace track half-closed connections for at least an hour.
///
/// By default, the kernel forgets them after 60 s without traffic. Their addresses are then no
/// longer translated, so a late response is lost.
///
/// # Errors
/// Fails if the setting cannot be written.
pub fn keep_half_closed_connections() -> io::Result<()> {
    if Timeouts::read().close_wait >= HALF_CLOSED_TIMEOUT_S {
        return Ok(());
    }

    std::fs::write(
        "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait",
        HALF_CLOSED_TIMEOUT_S.to_string(),
    )
}

#[cfg(test)]
impl Timeouts {
    /// Returns timeouts of 100 s in every state.
    pub(crate) fn for_test() -> Self {
        Self {
            syn_sent: 100,
            syn_received: 100,
            established: 100,
            fin_wait: 100,
            close_wait: 100,
            time_wait: 100,
            unacknowledged: 100,
            retransmitted: 100,
            udp: 100,
            udp_stream: 100,
        }
    }
}
