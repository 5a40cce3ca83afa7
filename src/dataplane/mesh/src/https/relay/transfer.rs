//! The worker's copy of a relayed connection's bytes, between the client and the full node.
//!
//! A worker node relays a TLS connection if it has no key for the host. The *server* is the full
//! node, which has the key. The *upload* goes from the client to the server, and the *download*
//! goes back.

use crate::copy::ABORT_TIMEOUT;
use crate::http::{ConnectionUsage, RawStream, STALL_TIMEOUT, StreamBuffers, TUNNEL_WINDOW_BYTES};
use crate::https::end_of_grace;
use parking_lot::Mutex;
use peer_model::limits::DRAIN_IDLE_TIME;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

const BUFFER_BYTES: usize = 8 * 1024;
/// The buffers of a relayed connection on the worker.
const BUFFERS: StreamBuffers = StreamBuffers {
    fixed_bytes: 2 * BUFFER_BYTES,
    unsent_bytes: TUNNEL_WINDOW_BYTES,
    unread_bytes: 0,
};

/// Copies between a client and the full node. The full node applies the timeouts of HTTP. The
/// caller must run [`ConnectionUsage::watch`], which detects a client that does not read.
///
/// After `stop`, the connection is reset as soon as it is idle. The worker cannot see where a
/// request ends, so it uses the rule for TCP ports: no traffic for [`DRAIN_IDLE_TIME`].
pub async fn copy(
    client: RawStream,
    server: RawStream,
    usage: &ConnectionUsage,
    stop: &CancellationToken,
) {
    let last_traffic = LastTraffic(Mutex::new(Instant::now()));
    let idle_after_stop = async {
        stop.cancelled().await;
        last_traffic.wait_until_idle().await;
    };

    tokio::select! {
        biased;
        () = copy_both_ways(client, server, usage, &last_traffic, stop) => {}
        () = idle_after_stop => {}
    }
}

/// When a relayed connection last had bytes to write.
struct LastTraffic(Mutex<Instant>);

impl LastTraffic {
    fn touch(&self) {
        *self.0.lock() = Instant::now();
    }

    fn idle_at(&self) -> Instant {
        *self.0.lock() + DRAIN_IDLE_TIME
    }

    async fn wait_until_idle(&self) {
        while Instant::now() < self.idle_at() {
            sleep_until(self.idle_at()).await;
        }
    }
}

/// Runs the upload and the download. A stream ends normally only if everything for it was copied,
/// and is otherwise reset.
///
/// Unlike [`crate::copy`], this completes the download normally after a write to the full node has
/// failed. The full node stops reading when it has sent its last byte, which may be long before the
/// client receives it.
async fn copy_both_ways(
    mut client: RawStream,
    mut server: RawStream,
    usage: &ConnectionUsage,
    last_traffic: &LastTraffic,
    stop: &CancellationToken,
) {
    let mut is_downloaded = false;
    let mut is_uploaded = false;
    let has_client_failed = AtomicBool::new(false);
    usage.set_buffers(BUFFERS);
    usage.set_relaying(true);

    {
        let (mut from_client, mut to_client) = tokio::io::split(&mut client);
        let (mut from_server, mut to_server) = tokio::io::split(&mut server);

        let download = download(&mut from_server, &mut to_client, usage, last_traffic);
        let upload = upload(
            &mut from_client,
            &mut to_server,
            last_traffic,
            &has_client_failed,
        );
        let mut download = pin!(download);
        let mut upload = pin!(upload);

        tokio::select! {
            result = &mut download => {
                is_downloaded = result.is_ok();
                usage.set_relaying(false);

                match result {
                    // Wait for the upload, because closing a socket that still receives bytes would
                    // reset it. The wait is limited, because a client may notice the end of an idle
                    // connection only at its next request.
                    Ok(()) => {
                        is_uploaded = tokio::select! {
                            result = timeout(STALL_TIMEOUT, upload) => matches!(result, Ok(Ok(()))),
                            () = end_of_grace(stop) => false,
                        };
                    }
                    // The bytes that the client has sent before its reset are still readable.
                    Err(CopyError::Write) => {
                        has_client_failed.store(true, Ordering::Relaxed);
                        let _ = timeout(ABORT_TIMEOUT, upload).await;
                    }
                    Err(CopyError::Read) => {}
                }
            }
            result = &mut upload => {
                if result.is_ok() {
                    is_uploaded = true;
                    is_downloaded = download.await.is_ok();
                }
            }
        }
    }

    if is_downloaded {
        client.close_gracefully();
    }
    if is_uploaded {
        server.close_gracefully();
    }
}

/// The side on which a copy has failed.
enum CopyError {
    Read,
    Write,
}

/// Copies the server's bytes and its FIN.
async fn download(
    server: &mut (impl AsyncRead + Unpin),
    client: &mut (impl AsyncWrite + Unpin),
    usage: &ConnectionUsage,
    last_traffic: &LastTraffic,
) -> Result<(), CopyError> {
    let on_write = |is_blocked: bool| {
        last_traffic.touch();
        if is_blocked {
            usage.record_blocked_write();
        } else {
            usage.record_write();
        }
    };

    copy_one_way(server, client, on_write).await?;
    client.shutdown().await.map_err(|_| CopyError::Write)
}

/// Copies the client's bytes until its FIN, and discards those that the server no longer accepts.
async fn upload(
    client: &mut (impl AsyncRead + Unpin),
    server: &mut (impl AsyncWrite + Unpin),
    last_traffic: &LastTraffic,
    has_client_failed: &AtomicBool,
) -> Result<(), CopyError> {
    // A blocked write has no timeout, because a replica may take any time to read a body.
    match copy_one_way(client, server, |_| last_traffic.touch()).await {
        Err(CopyError::Write) => copy_one_way(client, &mut tokio::io::sink(), |_| ()).await,
        Err(CopyError::Read) => Err(CopyError::Read),
        // A socket reports a reset only once. If a write got it, the read finds an end of file.
        Ok(()) if has_client_failed.load(Ordering::Relaxed) => Err(CopyError::Read),
        Ok(()) => {
            // This fails if the server no longer reads, and then it needs no FIN.
            let _ = server.shutdown().await;
            Ok(())
        }
    }
}

/// Copies until the end of `reader`. After each attempt to write, it calls `on_write` with true if
/// `writer` is blocked.
async fn copy_one_way(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    on_write: impl Fn(bool),
) -> Result<(), CopyError> {
    let mut buffer = vec![0; BUFFER_BYTES];

    loop {
        let count = reader
            .read(&mut buffer)
            .await
            .map_err(|_| CopyError::Read)?;
        if count == 0 {
            return Ok(());
        }

        let mut write = pin!(writer.write_all(&buffer[..count]));
        let observed = poll_fn(|cx| {
            let polled = write.as_mut().poll(cx);
            on_write(polled.is_pending());
            polled
        });
        observed.await.map_err(|_| CopyError::Write)?;
    }
}
