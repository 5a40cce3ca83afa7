//! Protocol for reading logs from another node, with one QUIC stream per request.
//!
//! The client sends a [`LogRequest`]. The server sends the items, and then [`LogResponse::End`], so
//! that a broken stream is never mistaken for the end of the logs.
//!
//! The *client* is the node that requests the logs. It passes them on to an *API client*.

use super::{LogItem, LogPattern, LogRequest, LogService, MAX_LINE_BYTES, MAX_TASKS};
use peer_engine::logs::MAX_PATTERN_BYTES;
use peer_model::ids::NodeId;
use peer_transport::stream::{
    Client, FrameLimits, NO_TIMEOUT, Protocol, Server, StreamError, StreamKind,
};
use peer_transport::{Net, RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::mpsc;

/// The protocol of a log stream.
struct LogProtocol;

impl Protocol for LogProtocol {
    const KIND: StreamKind = StreamKind::Logs;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        // A task id has 128 bits.
        max_bytes: 1024 + MAX_TASKS * 16,
        timeout: Duration::from_secs(5),
    };
    /// A followed container may be silent, and the API client may stop reading, for any time.
    const RESPONSE_LIMITS: FrameLimits = FrameLimits {
        max_bytes: MAX_LINE_BYTES + 1024,
        timeout: NO_TIMEOUT,
    };

    type Request = LogRequest;
    type Response = LogResponse;
}

/// The protocol of a log stream with a pattern, which follows the request.
struct SearchProtocol;

impl Protocol for SearchProtocol {
    const KIND: StreamKind = StreamKind::LogSearch;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: LogProtocol::REQUEST_LIMITS.max_bytes + MAX_PATTERN_BYTES,
        ..LogProtocol::REQUEST_LIMITS
    };
    const RESPONSE_LIMITS: FrameLimits = LogProtocol::RESPONSE_LIMITS;

    type Request = (LogRequest, String);
    type Response = LogResponse;
}

#[derive(Serialize, Deserialize)]
enum LogResponse {
    Item(LogItem),
    End,
}

/// Passes the logs of another node to `out`. A failure becomes the last item.
pub(super) async fn fetch(
    net: &Net,
    node: NodeId,
    addr: SocketAddr,
    request: LogRequest,
    out: mpsc::Sender<LogItem>,
) {
    // An error item must name a task. A failure of the whole stream is reported for the first one.
    let Some(task) = request.tasks.first().copied() else {
        return;
    };

    let receiving = async {
        let Some(pattern) = &request.pattern else {
            return receive_items::<LogProtocol>(net, node, addr, &request, &out).await;
        };

        let search = (request.clone(), pattern.as_str().to_owned());
        receive_items::<SearchProtocol>(net, node, addr, &search, &out).await
    };

    let reason = tokio::select! {
        () = out.closed() => return,
        result = receiving => match result {
            Ok(()) => return,
            Err(error) => error.to_string(),
        },
    };

    // The API client may have disconnected.
    let _ = out.send(LogItem::Error { task, reason }).await;
}

async fn receive_items<P: Protocol<Response = LogResponse>>(
    net: &Net,
    node: NodeId,
    addr: SocketAddr,
    request: &P::Request,
    out: &mpsc::Sender<LogItem>,
) -> io::Result<()> {
    let mut client = Client::<P>::open(net, node, addr).await?;
    client.send(request).await?;

    loop {
        let response = client.receive().await.map_err(|error| match error {
            StreamError::Closed => io::Error::other("its agent is too old, too busy or stopping"),
            error => io::Error::other(format!("the connection to the node failed: {error}")),
        })?;
        let LogResponse::Item(item) = response else {
            return Ok(());
        };

        if out.send(item).await.is_err() {
            return Ok(());
        }
    }
}

/// Sends the requested logs until they end or the client is gone.
pub(super) async fn serve(logs: &LogService, kind: StreamKind, send: SendStream, recv: RecvStream) {
    if kind == StreamKind::Logs {
        return send_items::<LogProtocol>(logs, send, recv, Some).await;
    }

    send_items::<SearchProtocol>(logs, send, recv, |(request, pattern)| {
        let pattern = Some(LogPattern::new(&pattern).ok()?);
        Some(LogRequest { pattern, ..request })
    })
    .await;
}

async fn send_items<P: Protocol<Response = LogResponse>>(
    logs: &LogService,
    send: SendStream,
    recv: RecvStream,
    parse: fn(P::Request) -> Option<LogRequest>,
) {
    // This future completes when the client drops its end of the stream (QUIC's STOP_SENDING), even
    // while there are no logs to send. It can also complete after this side finishes the stream.
    let client_gone = send.stopped();
    tokio::pin!(client_gone);

    let mut server = Server::<P>::new(send, recv);
    let Some(request) = server.receive().await.ok().and_then(parse) else {
        return;
    };

    if request.tasks.is_empty() || request.tasks.len() > MAX_TASKS {
        return;
    }

    let mut items = logs.open_local(request);
    loop {
        let item = tokio::select! {
        _ = &mut client_gone => return,
        item = items.recv() => item,
        };
        let Some(item) = item else { break };

        let response = LogResponse::Item(truncated(item));
        if server.respond(&response).await.is_err() {
            return;
        }
    }

    // This fails only if the client is gone.
    let _ = server.respond(&LogResponse::End).await;
}

/// Shortens an item so that it fits into a frame.
fn truncated(mut item: LogItem) -> LogItem {
    match &mut item {
        LogItem::Line(line) => line.text.truncate(MAX_LINE_BYTES),
        LogItem::Error { reason, .. } => *reason = reason.chars().take(200).collect(),
    }
    item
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
            pattern: None,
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
        let responses = [
            ("Item", LogResponse::Item(items[1].1.clone())),
            ("End", LogResponse::End),
        ];
        peer_golden::check("log-stream.txt", |golden| {
            golden.value("LogRequest-follow", &request);
            golden.value("LogSearch", &(request.clone(), "a|b".to_owned()));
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
            golden.variants("LogResponse", &responses);
        });
    }
}
