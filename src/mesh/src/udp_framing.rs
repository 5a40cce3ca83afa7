//! UDP sockets to replicas, and framing of datagrams in tunnels.
//!
//! In a tunnel, each datagram has a two-byte big-endian length prefix. A tunnel is reliable and
//! ordered, which UDP does not require but tolerates.

use super::routing::Counted;
use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::UdpSocket;

/// Upper bound on the size of a datagram, for both IPv4 and IPv6.
pub const MAX_BYTES: usize = u16::MAX as usize;
/// Idle timeout of a flow before the replica's first reply. Matches the kernel's conntrack default.
pub const UNANSWERED_FOR: Duration = Duration::from_secs(30);
/// Idle timeout of a flow after the replica's first reply. Matches the kernel's conntrack default.
pub const ANSWERED_FOR: Duration = Duration::from_secs(120);

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_BYTES]);
}

/// Creates the socket for one flow and connects it to a replica's `target` address.
pub async fn to(target: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(target).await?;
    Ok(socket)
}

/// Receives the next datagram and passes it to `handle`. An error usually means that nothing
/// listens on the remote port.
pub async fn receive<T>(socket: &UdpSocket, mut take: impl FnMut(&[u8]) -> T) -> io::Result<T> {
    loop {
        if socket.ready(Interest::READABLE | Interest::ERROR).await?.is_error() {
            let refused = || socket.take_error()?.map_or(Err(io::ErrorKind::WouldBlock.into()), Err);
            match socket.try_io::<()>(Interest::ERROR, refused) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
        }
        let received = BUFFER.with_borrow_mut(|buffer| {
            let count = socket.try_recv(buffer)?;
            Ok(take(buffer.get(..count).unwrap_or_default()))
        });
        match received {
            Err(error) if io::Error::kind(&error) == io::ErrorKind::WouldBlock => {}
            received => return received,
        }
    }
}

/// Reads one framed datagram into `datagram`. Returns false at the end of the tunnel.
pub async fn read<R: AsyncRead + Unpin>(from: &mut R, datagram: &mut Vec<u8>) -> io::Result<bool> {
    let mut length = [0; 2];
    if from.read(&mut length[..1]).await? == 0 {
        return Ok(false);
    }
    from.read_exact(&mut length[1..]).await?;
    datagram.clear();
    // Grow the buffer as bytes arrive. Do not allocate the announced length in advance.
    let length = u16::from_be_bytes(length);
    if (&mut *from).take(length.into()).read_to_end(datagram).await? < length.into() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(true)
}

/// Writes and flushes one framed datagram. Fails if it is longer than [`MAX_DATAGRAM_BYTES`].
pub async fn write<W: AsyncWrite + Unpin>(to: &mut W, datagram: &[u8]) -> io::Result<()> {
    let length = u16::try_from(datagram.len()).map_err(io::Error::other)?;
    let mut framed = Vec::with_capacity(2 + datagram.len());
    framed.extend(length.to_be_bytes());
    framed.extend(datagram);
    to.write_all(&framed).await?;
    to.flush().await
}

/// Relays datagrams between a tunnel and a local replica. Returns when the other node closes the
/// tunnel, the replica refuses a datagram, or the flow times out.
pub async fn exchange<S, R>(counted: &Counted, socket: &UdpSocket, send: &mut S, recv: &mut R) -> io::Result<()>
where
    S: AsyncWrite + Unpin,
    R: AsyncRead + Unpin,
{
    let there = async {
        let mut datagram = Vec::new();
        while read(recv, &mut datagram).await? {
            counted.touch();
            socket.send(&datagram).await?;
        }
        Ok(())
    };
    let back = async {
        loop {
            let datagram = receive(socket, <[u8]>::to_vec).await?;
            counted.touch();
            write(send, &datagram).await?;
        }
    };
    tokio::select! {
        ended = there => ended,
        ended = back => ended,
        // The node that opened the tunnel closes idle flows. This timeout cleans up if it never
        // does.
        () = rest(counted, || 2 * ANSWERED_FOR) => Ok(()),
    }
}

/// Completes when `connection` has been idle for the duration that `limit` returns.
pub async fn rest(counted: &Counted, limit: impl Fn() -> Duration) {
    while let Some(left) = limit().checked_sub(counted.idle()).filter(|left| !left.is_zero()) {
        tokio::time::sleep(left).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn run<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    proptest! {
        #[test]
        fn datagrams_keep_their_boundaries_and_one_cut_short_is_none(
            sent in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..80), 0..6), cut in 0usize..40
        ) {
            run(async {
                let mut bytes = Vec::new();
                for datagram in &sent {
                    write(&mut bytes, datagram).await.unwrap();
                }
                let whole = bytes.len();
                bytes.truncate(whole.saturating_sub(cut));
                let (mut from, mut datagram, mut got) = (&bytes[..], Vec::new(), Vec::new());
                let end = loop {
                    match read(&mut from, &mut datagram).await {
                        Ok(true) => got.push(datagram.clone()),
                        end => break end,
                    }
                };
                assert!(sent.starts_with(&got));
                assert!(cut > 0 || got == sent && end.is_ok());
                // Truncation at a frame boundary is a normal end of the tunnel.
                let kept: usize = got.iter().map(|datagram| datagram.len() + 2).sum();
                assert_eq!(end.is_ok(), kept == bytes.len());
            });
        }
    }
}
