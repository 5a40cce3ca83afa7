//! Bidirectional copy between a client and a replica, with activity tracking.
//!
//! A connection holds a buffer only while it has bytes that the receiver has not accepted, so idle
//! connections hold none. A slow receiver pauses reading. This applies backpressure to the sender
//! and keeps memory use bounded.
//!
//! When one side fails, the bytes that it has sent before are still passed on.
//!
//! Each transfer is recorded in the [`TrackedConnection`], so that a replica is not stopped while
//! it has traffic.

mod half_copy;
mod socket_options;

use super::routing::TrackedConnection;
use half_copy::{HalfCopy, Side};
pub use socket_options::{
    close_gracefully, configure_socket, cork_until_close, limit_unsent_bytes, reset_on_close,
};
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

/// A half-closed connection without traffic for this long is closed, because the proxy no longer
/// reads from one side and would not notice its death. An open connection has no idle timeout.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The last bytes of a failed side are dropped if the other side reads none for this long.
pub const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Copies in both directions until both reach end of file. Forwards half-closes.
///
/// # Errors
/// Fails on an error on either side, or if the connection is half-closed and has no traffic for
/// [`IDLE_TIMEOUT`]. The forwarded data may then be truncated. The bytes that a failed side has
/// sent are forwarded first, subject to [`ABORT_TIMEOUT`].
pub async fn copy<A, B>(connection: TrackedConnection, client: A, replica: B) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    copy_with_timeout(&connection, client, replica, IDLE_TIMEOUT, |_| ()).await
}

/// Like [`copy`], with a custom idle timeout. Calls `before_last_write` before writing the last
/// bytes to the client, if the replica's end of file has already been read.
pub(super) async fn copy_with_timeout<A, B>(
    connection: &TrackedConnection,
    client: A,
    replica: B,
    idle_timeout: Duration,
    before_last_write: impl Fn(&A),
) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    let on_sent = |count: usize| {
        connection.touch();
        connection.record_sent(count);
    };
    let on_received = |count: usize| {
        connection.touch();
        connection.record_received(count);
    };

    let mut client = Side::new(client);
    let mut replica = Side::new(replica);
    let mut to_replica = HalfCopy::new(on_sent, |_: &B| ());
    let mut to_client = HalfCopy::new(on_received, before_last_write);

    connection.touch();
    let mut timer = std::pin::pin!(tokio::time::sleep(idle_timeout));
    let mut timer_limit = None;

    // One task polls both directions in turn, so the streams do not need to be split.
    poll_fn(|cx| {
        let sent = to_replica.poll(cx, &mut client, &mut replica)?;
        let received = to_client.poll(cx, &mut replica, &mut client)?;

        let write_failure = client.write_failure.or(replica.write_failure);
        if sent.is_ready() && received.is_ready() {
            return Poll::Ready(write_failure.map_or(Ok(()), |kind| Err(kind.into())));
        }

        // Only a failed or a half-closed connection has a time limit.
        let has_read_error = to_replica.has_read_error() || to_client.has_read_error();
        let limit = if has_read_error || write_failure.is_some() {
            ABORT_TIMEOUT
        } else if sent.is_ready() || received.is_ready() {
            idle_timeout
        } else {
            return Poll::Pending;
        };
        if timer_limit != Some(limit) {
            timer_limit = Some(limit);
            timer.as_mut().reset(Instant::now() + limit);
        }

        // Traffic does not reset the timer. When it fires, it is set to the time that is left.
        while timer.as_mut().poll(cx).is_ready() {
            let remaining = limit.saturating_sub(connection.idle_time());
            if remaining.is_zero() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            timer.as_mut().reset(Instant::now() + remaining);
        }

        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::RoutingState;
    use crate::tests::{LOCALHOST, table};
    use peer_model::spec::Protocol;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    /// Copies between `client_side` and a replica that has sent "early" and accepts no bytes.
    async fn copy_with_failed_replica(client_side: &mut DuplexStream) -> io::Error {
        let routing = RoutingState::new();
        drop(routing.replace_table(table(80, &[1])));
        let selection = routing.select((Protocol::Tcp, 80), LOCALHOST, &[]).unwrap();

        let (mut replica, replica_side) = duplex(64);
        replica.write_all(b"early").await.unwrap();
        drop(replica);

        let copied = copy(selection.connection, client_side, replica_side).await;
        copied.unwrap_err()
    }

    #[tokio::test]
    async fn failed_write_forwards_the_readable_bytes_and_no_end_of_file() {
        let (mut client, mut client_side) = duplex(64);
        client.write_all(b"body").await.unwrap();

        let error = copy_with_failed_replica(&mut client_side).await;
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);

        // This write would fail after a shutdown.
        client_side.write_all(b"!").await.unwrap();
        drop(client_side);

        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"early!");
    }

    #[tokio::test(start_paused = true)]
    async fn abort_gives_up_on_a_client_that_does_not_read() {
        let (mut client, mut client_side) = duplex(4);
        client.write_all(b"body").await.unwrap();

        let started = Instant::now();
        let error = copy_with_failed_replica(&mut client_side).await;

        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed().as_secs(), ABORT_TIMEOUT.as_secs());
    }
}
