//! One link to a member, and the tracking of its use.
//!
//! A link that is no longer needed is first retired, and is closed once it is idle.

use crate::duplicates::Instance;
use crate::in_transit::InTransit;
use crate::send_buffer::SendBuffer;
use parking_lot::Mutex;
use peer_identity::Credential;
use peer_model::ids::NodeId;
use quinn::Connection;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// How long a link still delivers messages after its key was replaced. The remote node needs this
/// time to retire the link.
const REPLACED_KEY_GRACE: Duration = Duration::from_secs(3);

/// A connection to a member that has completed mutual authentication and the hello exchange.
#[derive(Debug)]
pub struct Link {
    /// The QUIC connection.
    pub conn: Connection,
    /// Shares the send buffer of `conn` among messages and tunnels.
    pub send_buffer: SendBuffer,
    /// The large messages that this node is sending on `conn`.
    pub in_transit: InTransit,
    /// The remote node.
    pub node: NodeId,
    /// The credential that the remote node presented.
    pub credential: Credential,
    /// When this node learned that the credential's key was replaced.
    key_replaced_at: OnceLock<Instant>,
    /// The node that dialed: either the local or the remote node.
    pub opened_by: NodeId,
    /// The remote agent process.
    pub instance: Instance,
    /// A local id that increases in order of creation.
    pub id: u64,
    /// Number of messages that are being read or written, plus the number of open tunnels.
    active_streams: AtomicUsize,
    retired: AtomicBool,
    /// True while a probe of the peer's port is in progress.
    pub probing: AtomicBool,
    last_used: Mutex<Instant>,
}

impl Link {
    /// Wraps an authenticated connection.
    pub fn new(
        conn: Connection,
        credential: Credential,
        opened_by: NodeId,
        instance: Instance,
        id: u64,
    ) -> Self {
        Self {
            conn,
            send_buffer: SendBuffer::default(),
            in_transit: InTransit::default(),
            node: credential.node(),
            credential,
            key_replaced_at: OnceLock::new(),
            opened_by,
            instance,
            id,
            retired: AtomicBool::new(false),
            active_streams: AtomicUsize::new(0),
            probing: AtomicBool::new(false),
            last_used: Mutex::new(Instant::now()),
        }
    }

    /// Returns true if the connection has not been closed.
    pub fn is_live(&self) -> bool {
        self.conn.close_reason().is_none()
    }

    /// Records that the link was just used.
    pub fn touch(&self) {
        *self.last_used.lock() = Instant::now();
    }

    /// Returns the number of messages in transit plus the number of open tunnels.
    pub fn active_streams(&self) -> usize {
        self.active_streams.load(Ordering::Acquire)
    }

    /// Stops using the link for new messages and tunnels.
    pub fn retire(&self) {
        let was_retired = self.retired.swap(true, Ordering::Relaxed);
        if !was_retired {
            self.touch();
        }
    }

    /// Retires the link because its key was replaced. Its open tunnels continue, so that a rotation
    /// interrupts no client.
    pub fn mark_key_replaced(&self) {
        self.key_replaced_at.get_or_init(Instant::now);
        self.retire();
    }

    /// Returns true if the link's key was replaced.
    pub fn is_key_replaced(&self) -> bool {
        self.key_replaced_at.get().is_some()
    }

    /// Returns false if new messages and tunnels must be dropped, because the key was replaced.
    pub fn accepts_input(&self) -> bool {
        self.key_replaced_at
            .get()
            .is_none_or(|at| at.elapsed() < REPLACED_KEY_GRACE)
    }

    /// Returns true if the link only finishes its open streams and is then closed.
    pub fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    /// Returns true if the link has had no message and no open tunnel for `duration`.
    pub fn is_idle_for(&self, duration: Duration) -> bool {
        if self.active_streams() > 0 {
            return false;
        }

        let last_used = *self.last_used.lock();
        last_used.elapsed() >= duration
    }

    /// Returns the sort key for choosing a link; the lowest wins. Both ends prefer the link opened
    /// by the lower node id. Among links from one opener, the newest wins, and the opener retires
    /// the others.
    pub(super) fn rank(&self) -> (NodeId, std::cmp::Reverse<u64>) {
        (self.opened_by, std::cmp::Reverse(self.id))
    }
}

/// A guard for one message or tunnel. The link is not idle while a guard exists.
#[derive(Debug)]
pub struct LinkUse(Arc<Link>);

impl LinkUse {
    /// Marks `link` as in use.
    pub fn new(link: Arc<Link>) -> Self {
        link.active_streams.fetch_add(1, Ordering::Relaxed);
        Self(link)
    }
}

impl std::ops::Deref for LinkUse {
    type Target = Link;

    fn deref(&self) -> &Link {
        &self.0
    }
}

impl Drop for LinkUse {
    fn drop(&mut self) {
        self.0.touch();
        self.0.active_streams.fetch_sub(1, Ordering::Release);
    }
}
