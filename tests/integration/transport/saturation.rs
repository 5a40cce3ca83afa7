//! Tests of a link whose tunnels write faster than it can send.
//!
//! They count bytes instead of time, so the machine's speed does not matter.

use crate::support::net::*;
use futures_util::FutureExt;
use peer_transport::{NetEvent, RecvStream, SendStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const DOWNLOADS: usize = 100;
const CHUNK_BYTES: usize = 16 * 1024;
const MEBIBYTE: usize = 1024 * 1024;
const TOTAL_BYTES: usize = 50 * MEBIBYTE;
/// A full send buffer and one turn of each download, with a margin.
const MAX_BUFFERED: usize = 16 * MEBIBYTE;

async fn open_tunnel(from: &Node, to: &mut Node) -> (SendStream, RecvStream) {
    let (mut send, _) = from.net.open_tunnel(to.id(), to.addr).await.unwrap();
    send.write_u8(0).await.unwrap();

    let accepted = to.wait("a tunnel", |event| match event {
        NetEvent::Tunnel { recv, .. } => Some(recv),
        _ => None,
    });
    let mut recv = accepted.await;
    recv.read_u8().await.unwrap();

    (send, recv)
}

/// The progress of one endless download, in bytes.
#[derive(Default)]
struct Download {
    written: AtomicUsize,
    received: AtomicUsize,
}

impl Download {
    fn start((send, recv): (SendStream, RecvStream)) -> Arc<Self> {
        let download = Arc::new(Self::default());
        tokio::spawn(download.clone().write(send));
        tokio::spawn(download.clone().read(recv));
        download
    }

    async fn write(self: Arc<Self>, mut send: SendStream) {
        while let Ok(count) = send.write(&[0; CHUNK_BYTES]).await {
            self.written.fetch_add(count, Ordering::Relaxed);
        }
    }

    async fn read(self: Arc<Self>, mut recv: RecvStream) {
        while let Ok(Some(chunk)) = recv.read_chunk(usize::MAX, true).await {
            let count = chunk.bytes.len();
            self.received.fetch_add(count, Ordering::Relaxed);
        }
    }

    fn received(&self) -> usize {
        self.received.load(Ordering::Relaxed)
    }

    fn buffered(&self) -> usize {
        self.written.load(Ordering::Relaxed) - self.received()
    }
}

#[tokio::test]
async fn all_streams_share_a_saturated_link_and_its_buffer_is_bounded() {
    let founder = founder();
    let sender = start(&founder);
    let mut receiver = start(&member_of(&founder));

    let mut tunnels = Vec::new();
    for _ in 0..DOWNLOADS {
        tunnels.push(open_tunnel(&sender, &mut receiver).await);
    }
    let downloads: Vec<_> = tunnels.into_iter().map(Download::start).collect();
    let received = || -> usize { downloads.iter().map(|each| each.received()).sum() };

    while received() < TOTAL_BYTES {
        let before = received();
        receiver.assert_receives_only_from(&sender).await;

        let overtaking = received() - before;
        assert!(overtaking < MAX_BUFFERED, "{overtaking} bytes overtook");

        let buffered: usize = downloads.iter().map(|each| each.buffered()).sum();
        assert!(buffered < MAX_BUFFERED, "{buffered} bytes are buffered");
    }

    let equal_share = TOTAL_BYTES / DOWNLOADS;
    for download in &downloads {
        let share = download.received();
        assert!(share > equal_share / 4, "one got only {share} bytes");
    }
}

#[tokio::test]
async fn new_streams_write_at_once_but_add_little_to_a_full_buffer() {
    let founder = founder();
    let sender = start(&founder);
    let mut receiver = start(&member_of(&founder));

    let mut tunnels = Vec::new();
    for _ in 0..2 * MAX_BUFFERED / CHUNK_BYTES {
        tunnels.push(open_tunnel(&sender, &mut receiver).await);
    }

    // The loop never yields, so nothing is sent meanwhile.
    let mut buffered = 0;
    for (send, _) in &mut tunnels {
        let written = send.write(&[0; CHUNK_BYTES]).now_or_never();
        buffered += written.expect("the write has to wait").unwrap();
    }
    assert!(buffered < MAX_BUFFERED, "{buffered} bytes are buffered");
}
