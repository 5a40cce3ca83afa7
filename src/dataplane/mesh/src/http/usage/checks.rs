//! The periodic check of one client connection, which finds the transfers that are slow or have
//! timed out.
//!
//! A [transfer](super) that moves nothing always times out. One that is only slow times out under
//! pressure. The check then resets the request, or evicts the whole connection.
//!
//! The *backlog* is the estimated content of the buffers in front of a slow receiver.

use super::{
    ConnectionState, Findings, MAX_SLOW_BYTES, UNCHARGED_BYTES, UPLOAD_BUFFER_BYTES, UploadState,
};
use crate::http::CONNECTION_WINDOW;
use crate::http::budget::Pressure;
use crate::http::stall::Delay;
use tokio::time::Instant;

impl ConnectionState {
    /// Runs one periodic check: updates the delays and the backlogs, and finds what has timed out.
    pub(super) fn check(&mut self, now: Instant, pressure: Pressure) -> Findings {
        let mut findings = Findings::default();

        let write_delay = self.blocked_write.as_mut().map(|write| write.observe(now));
        if let Some(delay) = write_delay {
            findings.is_waiting = true;
            if delay.has_timed_out(pressure) {
                findings.eviction = Some("the client does not read");
            }
        }

        // `after_fin` tracks the response once the client has sent its FIN.
        if let Some(progress) = &mut self.after_fin {
            findings.is_waiting = true;
            // A client may still wait for its response after its FIN. `without_stall` removes the
            // timeout for a transfer that moves nothing, so this times out only under pressure.
            let delay = progress.observe(now).without_stall();
            if delay.has_timed_out(pressure) {
                findings.eviction = Some("the client has closed its side, and gets no response");
            }
        }

        if self.requests.is_empty() && !self.is_relaying {
            self.idle_since.get_or_insert(now);
        }

        self.check_head(now, pressure, &mut findings);
        self.check_buffers(now, pressure, write_delay, &mut findings);
        self.check_requests(now, pressure, write_delay, &mut findings);
        findings
    }

    /// Evicts a connection with a large incomplete head or TLS message under pressure. Otherwise,
    /// the timeouts for handshakes and request heads apply.
    fn check_head(&mut self, now: Instant, pressure: Pressure, findings: &mut Findings) {
        let mut incomplete_bytes = self.tls_input_bytes;
        if self.requests.is_empty() {
            incomplete_bytes += self.head_bytes;
        }

        if incomplete_bytes <= UNCHARGED_BYTES {
            self.large_head_since = None;
            return;
        }

        findings.is_waiting = true;
        let waited = now - *self.large_head_since.get_or_insert(now);
        if pressure.is_too_slow(waited) {
            findings.eviction = Some("a request head or a TLS message is incomplete");
        }
    }

    /// Updates the backlog in the connection's own buffers, and evicts a connection whose input
    /// piles up under pressure.
    fn check_buffers(
        &mut self,
        now: Instant,
        pressure: Pressure,
        write_delay: Option<Delay>,
        findings: &mut Findings,
    ) {
        self.backlog_bytes = 0;

        // The proxy may also stop reading while it cannot write.
        if write_delay.is_some_and(Delay::is_slow) {
            self.backlog_bytes = self.buffers.unsent_bytes + self.buffers.unread_bytes;
            return;
        }

        // The input of a TCP connection waits in the kernel.
        if self.buffers.unread_bytes == 0 {
            return;
        }
        let Some(read) = &mut self.paused_read else {
            return;
        };

        findings.is_waiting = true;
        // The client did not cause this delay, so it times out only under pressure.
        let delay = read.observe(now).without_stall();
        if delay.is_slow() {
            self.backlog_bytes = self.buffers.unread_bytes;
        }
        if delay.has_timed_out(pressure) {
            findings.eviction = Some("unread input holds too much memory");
        }
    }

    /// Updates the backlog of each request, and resets those that have timed out. `write_delay` is
    /// present while the socket accepts no more bytes.
    fn check_requests(
        &mut self,
        now: Instant,
        pressure: Pressure,
        write_delay: Option<Delay>,
        findings: &mut Findings,
    ) {
        let mut slow_bytes = 0;
        self.request_bytes = 0;
        self.window_bytes = 0;

        for request in self.requests.values_mut() {
            let download = request.observe_download(now, write_delay);
            let upload = request.observe_upload(now);
            if download.is_some() || upload.is_some() {
                findings.is_waiting = true;
            }

            // The buffers in front of a slow receiver are probably full.
            request.backlog_bytes = 0;
            if download.is_some_and(Delay::is_slow) {
                request.backlog_bytes += request.read_ahead_bytes;
                slow_bytes += request.held_bytes();
            }
            let awaits_replica = request.upload_state == UploadState::AwaitingReplica;
            if awaits_replica && upload.is_some_and(Delay::is_slow) {
                request.backlog_bytes += request.uploaded_bytes.min(UPLOAD_BUFFER_BYTES);
                if self.is_h2 {
                    self.window_bytes = self.total_read_bytes.min(CONNECTION_WINDOW as usize);
                }
            }
            self.request_bytes += request.held_bytes();

            let mut delays = [download, upload].into_iter().flatten();
            if delays.any(|delay| delay.has_timed_out(pressure)) {
                request.reset(now, findings);
            }
        }

        if pressure != Pressure::Low && slow_bytes > MAX_SLOW_BYTES {
            findings.eviction = Some("unread responses hold too much memory");
        }
    }
}
