//! UDP sockets to replicas, and framing of datagrams in tunnels.
//!
//! A flow reaches another node through a [tunnel](crate::tunnel), in which each datagram has a
//! two-byte big-endian length prefix. A tunnel is reliable and ordered, which UDP does not require
//! but tolerates.

use super::routing::TrackedConnection;
use peer_io_util::descriptors;
use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::UdpSocket;

/// Upper bound on the size of a datagram, for both IPv4 and IPv6.
pub const MAX_DATAGRAM_BYTES: usize = u16::MAX as usize;
/// Idle timeout of a flow before the replica's first reply. Matches the kernel's conntrack default.
pub const UNREPLIED_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle timeout of a flow after the replica's first reply. Matches the kernel's conntrack default.
pub const REPLIED_TIMEOUT: Duration = Duration::from_secs(120);

thread_local! {
    // The flows on a thread share one receive buffer, so an idle flow holds none.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_DATAGRAM_BYTES]);
}

/// Creates the socket for one flow and connects it to a replica's `target` address.
pub async fn connect(target: SocketAddr) -> io::Result<UdpSocket> {
    let bind_ip: IpAddr = if target.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };

    let socket = UdpSocket::bind((bind_ip, 0)).await?;
    descriptors::check(&socket)?;
    socket.connect(target).await?;
    Ok(socket)
}

/// Receives the next datagram and passes it to `handle`. An error usually means that nothing
/// listens on the remote port.
pub async fn receive<T>(socket: &UdpSocket, mut handle: impl FnMut(&[u8]) -> T) -> io::Result<T> {
    loop {
        let ready = socket.ready(Interest::READABLE | Interest::ERROR).await?;
        if ready.is_error()
            && let Some(error) = take_error(socket)
        {
            return Err(error);
        }

        let received = BUFFER.with_borrow_mut(|buffer| {
            let count = socket.try_recv(buffer)?;
            Ok(handle(buffer.get(..count).unwrap_or_default()))
        });
        match received {
            Err(error) if io::Error::kind(&error) == io::ErrorKind::WouldBlock => {}
            received => return received,
        }
    }
}

/// Removes and returns the socket's pending error.
fn take_error(socket: &UdpSocket) -> Option<io::Error> {
    // If there is none, `WouldBlock` makes tokio clear the socket's readiness for errors.
    let result: io::Result<()> = socket.try_io(Interest::ERROR, || {
        let error = socket.take_error()?;
        Err(error.unwrap_or_else(|| io::ErrorKind::WouldBlock.into()))
    });
    result
        .err()
        .filter(|error| error.kind() != io::ErrorKind::WouldBlock)
}

/// Reads one framed datagram into `datagram`. Returns false at the end of the tunnel.
pub async fn read_frame<R: AsyncRead + Unpin>(
    reader: &mut R,
    datagram: &mut Vec<u8>,
) -> io::Result<bool> {
    // The tunnel may end before a frame, but not inside one.
    let mut length = [0; 2];
    if reader.read(&mut length[..1]).await? == 0 {
        return Ok(false);
    }
    reader.read_exact(&mut length[1..]).await?;
    let length = u16::from_be_bytes(length);

    // Grow the buffer as bytes arrive. Do not allocate the announced length in advance.
    datagram.clear();
    let count = reader.take(length.into()).read_to_end(datagram).await?;
    if count < length.into() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    Ok(true)
}

/// Writes and flushes one framed datagram. Fails if it is longer than [`MAX_DATAGRAM_BYTES`].
pub async fn write_frame<W: AsyncWrite + Unpin>(writer: &mut W, datagram: &[u8]) -> io::Result<()> {
    let length = u16::try_from(datagram.len()).map_err(io::Error::other)?;

    let mut framed = Vec::with_capacity(2 + datagram.len());
    framed.extend(length.to_be_bytes());
    framed.extend(datagram);
    writer.write_all(&framed).await?;
    writer.flush().await
}

/// Relays datagrams between a tunnel and a local replica. Returns when the other node closes the
/// tunnel, the replica refuses a datagram, or the flow times out.
pub async fn relay<S, R>(
    connection: &TrackedConnection,
    socket: &UdpSocket,
    send: &mut S,
    recv: &mut R,
) -> io::Result<()>
where
    S: AsyncWrite + Unpin,
    R: AsyncRead + Unpin,
{
    let to_replica = async {
        let mut datagram = Vec::new();
        while read_frame(recv, &mut datagram).await? {
            connection.touch();
            socket.send(&datagram).await?;
        }
        Ok(())
    };
    let to_client = async {
        loop {
            let datagram = receive(socket, <[u8]>::to_vec).await?;
            connection.touch();
            write_frame(send, &datagram).await?;
        }
    };

    tokio::select! {
        result = to_replica => result,
        result = to_client => result,
        // The node that opened the tunnel closes idle flows. This timeout cleans up if it never
        // does.
        () = wait_until_idle(connection, || 2 * REPLIED_TIMEOUT) => Ok(()),
    }
}

/// Completes when `connection` has been idle for the duration that `limit` returns.
pub async fn wait_until_idle(connection: &TrackedConnection, limit: impl Fn() -> Duration) {
    loop {
        let remaining = limit().saturating_sub(connection.idle_time());
        if remaining.is_zero() {
            return;
        }
        tokio::time::sleep(remaining).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn run<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(future)
    }

    proptest! {
        #[test]
        fn framing_preserves_boundaries_and_rejects_truncated_datagram(
            sent in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..80), 0..6), truncate_by in 0usize..40
        ) {
            run(async {
                let mut bytes = Vec::new();
                for datagram in &sent {
                    write_frame(&mut bytes, datagram).await.unwrap();
                }
                let full_len = bytes.len();
                bytes.truncate(full_len.saturating_sub(truncate_by));
                let mut reader = &bytes[..];
                let mut datagram = Vec::new();
                let mut received = Vec::new();
                let result = loop {
                    match read_frame(&mut reader, &mut datagram).await {
                        Ok(true) => received.push(datagram.clone()),
                        result => break result,
                    }
                };
                assert!(sent.starts_with(&received));
                assert!(truncate_by > 0 || received == sent && result.is_ok());
                // Truncation at a frame boundary is a normal end of the tunnel.
                let consumed: usize = received.iter().map(|datagram| datagram.len() + 2).sum();
                assert_eq!(result.is_ok(), consumed == bytes.len());
            });
        }
    }
}
