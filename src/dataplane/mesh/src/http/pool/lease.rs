//! Exclusive use of an h2c connection by one client connection.
//!
//! A server closes an HTTP/2 connection on which too many streams are reset, and an unread upload
//! can use up the connection's window. Either would break the other requests on it. So, as with
//! HAProxy's `http-reuse safe`, only requests from one client connection are multiplexed.
//!
//! A connection is *retired* when a request on it is cancelled or fails. It then gets no further
//! request, and closes after its last one. Any other connection returns to the pool at that point.

use super::{IdleSender, MAX_STREAMS, Pool, PoolKey};
use crate::http::request_body::RequestBody;
use hyper::client::conn::http2::SendRequest;
use parking_lot::{Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// An h2c connection that has requests in progress. Each of them holds a reference.
struct Lease {
    sender: SendRequest<RequestBody>,
    key: PoolKey,
    pool: Arc<Pool>,
    is_retired: AtomicBool,
}

impl Lease {
    fn is_usable(&self) -> bool {
        !self.is_retired.load(Ordering::Relaxed) && !self.sender.is_closed()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.is_usable() {
            let sender = IdleSender::H2(self.sender.clone());
            self.pool.insert(self.key, sender);
        }
    }
}

/// The h2c connections on which one client connection has requests in progress.
#[derive(Default)]
pub struct ClientLeases(Mutex<Vec<Weak<Lease>>>);

impl ClientLeases {
    fn lock(&self) -> MutexGuard<'_, Vec<Weak<Lease>>> {
        self.0.lock()
    }

    /// Starts a request on a connection that this client already uses, if one has capacity.
    pub(super) fn share(&self, key: PoolKey) -> Option<LeasedStream> {
        let leases = self.lock();
        let lease = leases
            .iter()
            .filter(|lease| lease.strong_count() < MAX_STREAMS)
            .filter_map(Weak::upgrade)
            .find(|lease| lease.key == key && lease.is_usable())?;

        Some(LeasedStream::new(lease))
    }

    /// Takes over a connection that has no request, and starts one on it.
    pub(super) fn add(
        &self,
        pool: &Arc<Pool>,
        key: PoolKey,
        sender: SendRequest<RequestBody>,
    ) -> LeasedStream {
        let lease = Arc::new(Lease {
            sender,
            key,
            pool: pool.clone(),
            is_retired: AtomicBool::new(false),
        });

        let mut leases = self.lock();
        leases.retain(|lease| lease.strong_count() > 0);
        leases.push(Arc::downgrade(&lease));

        LeasedStream::new(lease)
    }
}

/// One request on an h2c connection. Dropping it without [`Self::complete`] retires the connection.
pub struct LeasedStream {
    lease: Arc<Lease>,
    is_complete: bool,
}

impl LeasedStream {
    fn new(lease: Arc<Lease>) -> Self {
        Self {
            lease,
            is_complete: false,
        }
    }

    /// Returns a handle that sends the request.
    pub(super) fn sender(&self) -> SendRequest<RequestBody> {
        self.lease.sender.clone()
    }

    /// Ends a request whose two bodies were transferred completely.
    pub(super) fn complete(&mut self) {
        self.is_complete = true;
    }
}

impl Drop for LeasedStream {
    fn drop(&mut self) {
        if !self.is_complete {
            self.lease.is_retired.store(true, Ordering::Relaxed);
        }
    }
}
