//! Protocol for reading stats from another node, with one QUIC stream per request.
//!
//! The client sends a [`StatsRequest`], and the server sends one [`StatsResponse`].

use super::{MAX_PEERS, NodeStats, StatsRequest, StatsResponse};
use peer_model::ids::NodeId;
use peer_transport::stream::{Client, FrameLimits, Protocol, Server, StreamError, StreamKind};
use peer_transport::{Net, RecvStream, SendStream};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

const MAX_REQUEST_BYTES: usize = 32;
/// Each peer entry has an id, three durations and a flag, which fit in 64 bytes.
const MAX_RESPONSE_BYTES: usize = 1024 + MAX_PEERS * 64;
/// Timeout for the request, and for the response.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The protocol of a stats stream.
struct StatsProtocol;

impl Protocol for StatsProtocol {
    const KIND: StreamKind = StreamKind::Stats;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: MAX_REQUEST_BYTES,
        timeout: MESSAGE_TIMEOUT,
    };
    const RESPONSE_LIMITS: FrameLimits = FrameLimits {
        max_bytes: MAX_RESPONSE_BYTES,
        timeout: MESSAGE_TIMEOUT,
    };

    type Request = StatsRequest;
    type Response = StatsResponse;
}

/// Sends `request` to another node and returns its response.
pub(super) async fn fetch(
    net: &Net,
    node: NodeId,
    addr: SocketAddr,
    request: StatsRequest,
) -> io::Result<StatsResponse> {
    let mut client = Client::<StatsProtocol>::open(net, node, addr).await?;

    match client.request(&request).await {
        Ok(response) => Ok(response),
        Err(StreamError::Closed) => Err(io::Error::other(
            "the node sent an empty response: its agent is too old or too busy",
        )),
        Err(error) => Err(error.into()),
    }
}

/// Responds to one request. After a failure, it closes the stream without a response.
pub(super) async fn serve(node_stats: &NodeStats, send: SendStream, recv: RecvStream) {
    let mut server = Server::<StatsProtocol>::new(send, recv);
    let Ok(request) = server.receive().await else {
        return;
    };
    let Ok(response) = node_stats.local_stats(request).await else {
        return;
    };

    // The client may have disconnected.
    let _ = server.respond(&response).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_stats::{PeerReachability, Usage, UsageHistory, UsagePoint, Utilization};
    use peer_model::ids::PublicId;
    use peer_model::wire::codec;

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
            ("Services", StatsRequest::Services),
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
            (
                "Services",
                StatsResponse::Services(vec![crate::node_stats::ServiceUsage {
                    service: PublicId::from_u128(0x0506),
                    stats: peer_api_types::ServiceStats {
                        name: "web".to_owned(),
                        tasks: 2,
                        millicores: Some(1_007),
                        millicore_limit: Some(1_008),
                        memory: Some(1_009),
                        memory_limit: Some(1_010),
                        max_memory_permille: Some(1_011),
                    },
                }]),
            ),
        ];
        peer_golden::check("stats-stream.txt", |golden| {
            golden.variants("StatsRequest", &requests);
            golden.variants("StatsResponse", &responses);
        });
    }
}
