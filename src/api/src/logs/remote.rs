//! Protocol for reading logs from another node, with one QUIC stream per request.
//!
//! The client sends [`STREAM_KIND`] and a length-prefixed request. The server sends length-prefixed
//! items and ends with an empty one. Each length is checked against a limit before the data is
//! read.

use super::{LogItem, LogRequest, LogService, MAX_LINE_BYTES, MAX_TASKS};
use peer_model::ids::NodeId;
use peer_model::wire::codec;
use peer_transport::Net;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The first byte of a log stream. It distinguishes the stream from mesh tunnels and other stream
/// types.
pub const STREAM_KIND: u8 = 2;
const MAX_REQUEST_BYTES: usize = 1024 + MAX_TASKS * 16;
const MAX_ITEM_BYTES: usize = MAX_LINE_BYTES + 1024;
/// Timeout for receiving the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn fetch(
    net: &Net,
    node: NodeId,
    addr: SocketAddr,
    request: LogRequest,
    out: mpsc::Sender<LogItem>,
) {
    let Some(task) = request.tasks.first().copied() else {
        return;
    };
    let reason = tokio::select! {
        () = out.closed() => return,
        result = receive_items(net, node, addr, &request, &out) => match result {
            Ok(()) => return,
            Err(error) => error.to_string(),
        },
    };
    // The client may have disconnected.
    let _ = out.send(LogItem::Error { task, reason }).await;
}

async fn receive_items(
    net: &Net,
    node: NodeId,
    addr: SocketAddr,
    request: &LogRequest,
    out: &mpsc::Sender<LogItem>,
) -> io::Result<()> {
    let (mut send, mut recv) = net
        .open_tunnel(node, addr)
        .await
        .map_err(io::Error::other)?;
    send.write_u8(STREAM_KIND).await?;
    write_frame(&mut send, &codec::encode(request)).await?;
    loop {
        let bytes = match read_frame(&mut recv, MAX_ITEM_BYTES).await {
            Ok(bytes) => bytes,
            Err(error) => {
                return Err(io::Error::other(format!(
                    "the connection to the node failed: {error}"
                )));
            }
        };
        if bytes.is_empty() {
            return Ok(());
        }
        let item = codec::decode(&bytes, MAX_ITEM_BYTES).map_err(io::Error::other)?;
        if out.send(item).await.is_err() {
            return Ok(());
        }
    }
}

pub(super) async fn serve(
    logs: &LogService,
    mut send: peer_transport::SendStream,
    mut recv: peer_transport::RecvStream,
) {
    let Ok(Ok(bytes)) = timeout(REQUEST_TIMEOUT, read_frame(&mut recv, MAX_REQUEST_BYTES)).await
    else {
        return;
    };
    let Ok(request) = codec::decode::<LogRequest>(&bytes, MAX_REQUEST_BYTES) else {
        return;
    };
    if request.tasks.is_empty() || request.tasks.len() > MAX_TASKS {
        return;
    }
    let mut stream = logs.open_local(request);
    // Until this side finishes the stream, this future completes only if the client drops it.
    let client_gone = send.stopped();
    tokio::pin!(client_gone);
    loop {
        let item = tokio::select! {
            _ = &mut client_gone => return,
            item = stream.recv() => item,
        };
        let bytes = item.map_or_else(Vec::new, |item| codec::encode(&truncated(item)));
        if write_frame(&mut send, &bytes).await.is_err() || bytes.is_empty() {
            break;
        }
    }
    // This fails only if the stream was reset, and then the client is gone.
    let _ = send.finish();
}

fn truncated(mut item: LogItem) -> LogItem {
    match &mut item {
        LogItem::Line(line) => line.text.truncate(MAX_LINE_BYTES),
        LogItem::Error { reason, .. } => *reason = reason.chars().take(200).collect(),
    }
    item
}

async fn write_frame(send: &mut peer_transport::SendStream, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    AsyncWriteExt::write_all(send, &length.to_be_bytes()).await?;
    AsyncWriteExt::write_all(send, bytes).await
}

async fn read_frame(recv: &mut peer_transport::RecvStream, max: usize) -> io::Result<Vec<u8>> {
    let length = recv.read_u32().await? as usize;
    if length > max {
        return Err(io::Error::other(format!(
            "{length} bytes, more than the {max} allowed"
        )));
    }
    let mut bytes = vec![0; length];
    AsyncReadExt::read_exact(recv, &mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::LogLine;
    use peer_model::ids::TaskId;

    #[test]
    fn log_messages_match_golden_bytes() {
        let task = TaskId::from_u128(0x0102);
        let request = LogRequest {
            tasks: vec![task],
            follow: true,
            stdout: false,
            stderr: false,
            since_ns: 1_001,
            until_ns: 1_002,
            tail: Some(1_003),
        };
        let items = [
            (
                "Line",
                LogItem::Line(LogLine {
                    task,
                    stderr: true,
                    at_ns: 1_004,
                    text: vec![b'a', 255],
                }),
            ),
            (
                "Error",
                LogItem::Error {
                    task,
                    reason: "no container".into(),
                },
            ),
        ];
        peer_golden::check("log-stream.txt", |golden| {
            golden.bytes("STREAM_KIND", &[STREAM_KIND]);
            golden.value("LogRequest-follow", &request);
            // One sample cannot distinguish the order of three flags.
            golden.value(
                "LogRequest-stdout",
                &LogRequest {
                    follow: false,
                    stdout: true,
                    ..request
                },
            );
            golden.variants("LogItem", &items);
        });
    }
}
