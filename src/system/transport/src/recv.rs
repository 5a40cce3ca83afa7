//! Receive loop for one link, an authenticated connection to a member.
//!
//! Datagrams and complete unidirectional streams become messages. A bidirectional stream becomes a
//! tunnel. A stream that is too large or too slow is stopped, and the link stays open. When the
//! event queue is full, reading pauses and QUIC flow control slows down the sender.

use super::close_reason::{self, STREAM_TOO_LARGE, STREAM_TOO_SLOW};
use super::links::{Link, LinkUse};
use super::state::NetState;
use super::{NetEvent, quic_config, tunnel};
use peer_model::limits::MAX_MESSAGE_BYTES;
use quinn::{ConnectionError, ReadToEndError, RecvStream};
use std::sync::Arc;
use tokio::time::timeout;

/// Reads from `link` until it closes, and then unregisters it.
pub async fn run(state: Arc<NetState>, link: Arc<Link>) {
    let error = read(&state, &link).await;
    tracing::debug!(
        node = %link.node,
        addr = %link.remote_addr(),
        "link ended: {}",
        close_reason::classify(&error)
    );
    state.unregister(&link);
}

/// Reads until the link has closed and everything that arrived before the close is delivered.
async fn read(state: &Arc<NetState>, link: &Arc<Link>) -> ConnectionError {
    let mut tunnel_limit = quic_config::TunnelLimit::default();
    loop {
        let event = tokio::select! {
            Ok(bytes) = link.conn.read_datagram() => {
                // An empty datagram is the peer's request to retire the link: to send no new
                // messages on it, so that it can be closed.
                if bytes.is_empty() {
                    link.retire();
                    continue;
                }
                message_event(link, bytes.to_vec())
            }
            Ok(recv) = link.conn.accept_uni() => {
                state.spawn(read_message(state.clone(), LinkUse::new(link.clone()), recv));
                continue;
            }
            Ok(streams) = link.conn.accept_bi() => {
                let (send, recv) = tunnel::wrap(streams, LinkUse::new(link.clone()));
                tunnel_limit.grow(&link.conn, link.active_streams());
                NetEvent::Tunnel { from: link.node, send, recv }
            }
            else => return link.conn.closed().await,
        };

        // The peer has replaced the key of this link, and the grace period is over.
        if !link.accepts_input() {
            continue;
        }

        // Sending fails only after the agent has stopped.
        let _ = state.events.send(event).await;
    }
}

fn message_event(link: &Link, bytes: Vec<u8>) -> NetEvent {
    link.touch();
    NetEvent::Message {
        from: link.node,
        bytes,
    }
}

/// Reads one unidirectional stream, and passes it to the agent as a message.
async fn read_message(state: Arc<NetState>, link: LinkUse, mut recv: RecvStream) {
    let node = link.node;
    match timeout(state.timing.message, recv.read_to_end(MAX_MESSAGE_BYTES)).await {
        // An empty stream is a liveness check. QUIC has already acknowledged it.
        Ok(Ok(bytes)) if bytes.is_empty() => {}
        Ok(Ok(_)) if !link.accepts_input() => {}
        Ok(Ok(bytes)) => {
            let _ = state.events.send(message_event(&link, bytes)).await;
        }
        Ok(Err(ReadToEndError::TooLong)) => {
            tracing::warn!(%node, "refused a message of more than {MAX_MESSAGE_BYTES} bytes");
            // This fails only if the stream has already ended.
            let _ = recv.stop(STREAM_TOO_LARGE);
        }
        // The sender reset the stream, or the link closed.
        Ok(Err(ReadToEndError::Read(_))) => {}
        Err(_) => {
            tracing::warn!(%node, "timed out receiving a message");
            let _ = recv.stop(STREAM_TOO_SLOW);
        }
    }
}
