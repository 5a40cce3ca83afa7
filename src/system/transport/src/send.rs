//! Send loop for one peer.
//!
//! One task runs per peer while its queue is not empty. The task opens streams in order but does
//! not wait for them to finish, so a slow message does not block later ones.

use super::close_reason::STREAM_TOO_SLOW;
use super::links::{Link, LinkUse, MAX_IN_FLIGHT_BYTES, OutgoingMessage};
use super::state::{NetState, SendStep};
use super::tunnel::SendStream;
use bytes::Bytes;
use peer_model::ids::NodeId;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Minimum number of bytes that a message counts against the in-flight limit.
const MIN_IN_FLIGHT_COST: usize = 4 * 1024;

/// Sends the queued messages for `node`. Returns when the queue is empty or was dropped.
pub async fn run(state: Arc<NetState>, node: NodeId) {
    loop {
        match state.next_step(node) {
            SendStep::Done => return,
            // This fails if the peer was banned. The next step detects that.
            SendStep::Wait(mut changed) => drop(changed.changed().await),
            SendStep::Send {
                link,
                item,
                in_flight,
            } => send_message(&state, link, item, in_flight).await,
        }
    }
}

/// Sends `bytes` as a datagram. Returns false if the message is too large, the send buffer is full,
/// or sending fails.
pub fn try_datagram(link: &Link, bytes: &Bytes) -> bool {
    let fits = link
        .conn
        .max_datagram_size()
        .is_some_and(|max| bytes.len() <= max);
    let has_capacity = link.conn.datagram_send_buffer_space() >= bytes.len();
    if !fits || !has_capacity {
        return false;
    }

    let was_sent = link.conn.send_datagram(bytes.clone()).is_ok();
    if was_sent {
        link.touch();
    }
    was_sent
}

/// Sends a message as a datagram, or opens a stream for it and starts a task that writes it.
async fn send_message(
    state: &Arc<NetState>,
    link: LinkUse,
    item: OutgoingMessage,
    in_flight: Arc<Semaphore>,
) {
    // This sends the datagram if it fits. Otherwise the message falls back to a stream.
    if item.datagram && try_datagram(&link, &item.bytes) {
        return;
    }

    // An equal large message is still on its way, so this one would only repeat it.
    if link.in_transit.contains(&item.bytes) {
        return;
    }

    let cost = item
        .bytes
        .len()
        .clamp(MIN_IN_FLIGHT_COST, MAX_IN_FLIGHT_BYTES);
    let cost = u32::try_from(cost).unwrap_or(u32::MAX);

    let open = async {
        let permit = in_flight.acquire_many_owned(cost).await.ok()?;
        let stream = link.conn.open_uni().await.ok()?;
        Some((stream, permit))
    };

    match timeout(state.timing.message, open).await {
        Ok(Some((stream, permit))) => {
            let bytes = Arc::new(item.bytes);
            link.in_transit.insert(&bytes);

            let node = link.node;
            let stream = SendStream::new(stream, Arc::new(link));
            state.spawn(write(state.clone(), node, stream, bytes, permit));
        }
        // The link has closed.
        Ok(None) => state.requeue(link.node, item),
        Err(_) => {
            tracing::warn!(
                node = %link.node,
                "dropped a message: timed out waiting for the peer to read"
            );
        }
    }
}

/// Writes one message. Holds `bytes` and the in-flight permit until the peer has acknowledged the
/// whole message.
async fn write(
    state: Arc<NetState>,
    node: NodeId,
    mut stream: SendStream,
    bytes: Arc<Bytes>,
    _permit: OwnedSemaphorePermit,
) {
    let transfer = async {
        stream.write_all(&bytes).await.ok()?;
        stream.finish().ok()?;

        // This is an error code if the peer has stopped the stream, and `None` if it received all.
        stream.stopped().await.ok()?
    };

    match timeout(state.timing.message, transfer).await {
        Ok(Some(code)) => {
            tracing::warn!(
                %node,
                code = code.into_inner(),
                "the peer rejected a message"
            );
        }
        // The peer received the message, or the link closed.
        Ok(None) => {}
        Err(_) => {
            tracing::warn!(%node, "timed out sending a message");
            // This fails only if the stream has already ended.
            let _ = stream.reset(STREAM_TOO_SLOW);
        }
    }
}
