//! Protocol for reading stats from another node, with one QUIC stream per request.
//!
//! The client sends [`STREAM_KIND`] and the request. The server sends the response and closes the
//! stream. Both messages have a size limit.

use super::{MAX_PEERS, NodeStats, StatsRequest, StatsResponse};
use peer_model::ids::NodeId;
use peer_model::wire::codec;
use peer_transport::Net;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

/// The first byte of a stats stream. It distinguishes the stream from other stream types.
pub const STREAM_KIND: u8 = 4;
const MAX_REQUEST_BYTES: usize = 32;
/// Each peer entry has an id, three durations and a flag, which fit in 64 bytes.
const MAX_RESPONSE_BYTES: usize = 1024 + MAX_PEERS * 64;
/// Timeout for receiving the request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn fetch(
    net: &Net,
    node: NodeId,
    addr: SocketAddr,
    request: StatsRequest,
) -> io::Result<StatsResponse> {
    let (mut send, mut recv) = net
        .open_tunnel(node, addr)
        .await
        .map_err(io::Error::other)?;
    send.write_u8(STREAM_KIND).await?;
    send.write_all(&codec::encode(&request)).await?;
    send.finish()?;
    let response = recv
        .read_to_end(MAX_RESPONSE_BYTES)
        .await
        .map_err(io::Error::other)?;
    if response.is_empty() {
        return Err(io::Error::other(
            "the node sent an empty response: its agent is too old or too busy",
        ));
    }
    codec::decode(&response, MAX_RESPONSE_BYTES).map_err(io::Error::other)
}

pub(super) async fn serve(
    node_stats: &NodeStats,
    mut send: peer_transport::SendStream,
    mut recv: peer_transport::RecvStream,
) {
    let Ok(Ok(bytes)) = timeout(REQUEST_TIMEOUT, recv.read_to_end(MAX_REQUEST_BYTES)).await else {
        return;
    };
    let Ok(request) = codec::decode::<StatsRequest>(&bytes, MAX_REQUEST_BYTES) else {
        return;
    };
    let Ok(response) = node_stats.local_stats(request).await else {
        return;
    };
    // The client may have disconnected.
    if send.write_all(&codec::encode(&response)).await.is_ok() {
        let _ = send.finish();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_stats::{PeerReachability, Usage, UsageHistory, UsagePoint, Utilization};
    use peer_model::ids::PublicId;

    #[test]
    fn largest_messages_fit_size_limits() {
        let long = Some(Duration::new(u64::MAX, 999_999_999));
        let peer = PeerReachability {
            node: NodeId::from_u128(u128::MAX),
            last_seen: long,
            unresponsive: true,
            suspicion_timeout: long,
            round_trip: long,
        };
        let bytes = codec::encode(&StatsResponse::Network(vec![peer; MAX_PEERS]));
        assert!(bytes.len() <= MAX_RESPONSE_BYTES, "{}", bytes.len());
        assert!(
            codec::encode(&StatsRequest::History(Some(PublicId::from_u128(u128::MAX)))).len()
                <= MAX_REQUEST_BYTES
        );
    }

    #[test]
    fn stats_messages_match_golden_bytes() {
        let usage = Usage {
            cpu: Some(Utilization {
                used: 1_001,
                total: 1_002,
            }),
            memory: Some(Utilization {
                used: 1_003,
                total: 1_004,
            }),
        };
        let peer = PeerReachability {
            node: NodeId::from_u128(0x0102),
            last_seen: Some(Duration::new(1, 2_000)),
            unresponsive: true,
            suspicion_timeout: Some(Duration::new(3, 4_000)),
            round_trip: Some(Duration::new(5, 6_000)),
        };
        let points = vec![
            UsagePoint {
                millicores: Some(1_005),
                memory_kib: Some(1_006),
            },
            UsagePoint::default(),
        ];
        let requests = [
            ("Usage", StatsRequest::Usage),
            ("Network", StatsRequest::Network),
            (
                "History",
                StatsRequest::History(Some(PublicId::from_u128(0x0304))),
            ),
        ];
        let responses = [
            ("Usage", StatsResponse::Usage(usage)),
            ("Network", StatsResponse::Network(vec![peer])),
            (
                "History",
                StatsResponse::History(UsageHistory {
                    points,
                    is_simulated: true,
                }),
            ),
        ];
        peer_golden::check("stats-stream.txt", |golden| {
            golden.bytes("STREAM_KIND", &[STREAM_KIND]);
            golden.variants("StatsRequest", &requests);
            golden.variants("StatsResponse", &responses);
        });
    }
}
