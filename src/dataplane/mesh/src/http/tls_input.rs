//! An estimate of the bytes that TLS has received, and has not passed on.
//!
//! A client can make rustls hold an incomplete message of 64 KiB, and rustls does not report its
//! size. No data can arrive inside such a message (RFC 8446, 5.1), and rustls refuses it in TLS 1.2
//! too. The estimate therefore starts again whenever a record has data, so that the headers and
//! the padding of earlier records do not add up.

use super::usage::ConnectionUsage;
use std::sync::Arc;

/// The most that rustls holds: one handshake message, and one decrypted record.
const MAX_BYTES: usize = 80 * 1024;
/// The estimate is reported in multiples of this size, so that a small request takes no lock.
const STEP_BYTES: usize = 8 * 1024;

/// Charges the input buffers of one TLS session to its connection, until it is dropped.
pub struct TlsInput {
    usage: Arc<ConnectionUsage>,
    bytes: usize,
}

impl TlsInput {
    /// Starts with empty buffers.
    pub fn new(usage: Arc<ConnectionUsage>) -> Self {
        Self { usage, bytes: 0 }
    }

    /// Records that TLS has received `bytes`.
    pub fn record_encrypted(&mut self, bytes: usize) {
        self.set(MAX_BYTES.min(self.bytes + bytes));
    }

    /// Records that TLS has passed on data of a record, and still has `remaining_bytes` of it. Call
    /// this before TLS receives more.
    pub fn record_decrypted(&mut self, remaining_bytes: usize) {
        self.set(remaining_bytes);
    }

    fn set(&mut self, bytes: usize) {
        let steps = bytes / STEP_BYTES;
        if steps != self.bytes / STEP_BYTES {
            self.usage.set_tls_input(steps * STEP_BYTES);
        }

        self.bytes = bytes;
    }
}

impl Drop for TlsInput {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::PortBudget;
    use tokio::time::Instant;

    #[test]
    fn only_bytes_that_tls_keeps_are_charged() {
        let usage = ConnectionUsage::new(PortBudget::new(Arc::default()));
        let is_charged = || usage.summary(Instant::now()).charged_bytes > 0;
        let mut input = TlsInput::new(usage.clone());

        for _ in 0..10_000 {
            input.record_encrypted(4_096);
            input.record_decrypted(0);
        }
        assert!(!is_charged());

        input.record_encrypted(60_000);
        assert!(is_charged());

        drop(input);
        assert!(!is_charged());
    }
}
