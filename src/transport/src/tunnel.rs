//! The two halves of a tunnel.
//!
//! quinn does not report whether a connection has open streams. Each half therefore holds a
//! [`LinkUse`], which keeps the link from being closed as unused.

use super::links::LinkUse;
use std::io;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The sending half of a tunnel.
pub type SendStream = TunnelHalf<quinn::SendStream>;
/// The receiving half of a tunnel.
pub type RecvStream = TunnelHalf<quinn::RecvStream>;

/// A QUIC stream that keeps its link open until the stream is dropped.
#[derive(Debug)]
pub struct TunnelHalf<S> {
    stream: S,
    _link_use: Arc<LinkUse>,
}

/// Wraps a bidirectional stream of the link that `link_use` refers to.
pub(crate) fn wrap(
    (send, recv): (quinn::SendStream, quinn::RecvStream),
    link_use: LinkUse,
) -> (SendStream, RecvStream) {
    let link_use = Arc::new(link_use);
    let send = TunnelHalf {
        stream: send,
        _link_use: link_use.clone(),
    };
    let recv = TunnelHalf {
        stream: recv,
        _link_use: link_use,
    };
    (send, recv)
}

impl<S> Deref for TunnelHalf<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.stream
    }
}

impl<S> DerefMut for TunnelHalf<S> {
    fn deref_mut(&mut self) -> &mut S {
        &mut self.stream
    }
}

impl AsyncRead for RecvStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.stream), cx, buf)
    }
}

impl AsyncWrite for SendStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.stream), cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.stream), cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_shutdown(Pin::new(&mut self.stream), cx)
    }
}
