//! QUIC parameters. Unauthenticated clients get minimal limits, which are raised after they
//! authenticate as members.
//!
//! A member's messages use unidirectional streams, and its tunnels use bidirectional ones.

use super::{Timing, send_buffer};
use peer_identity::Identity;
use quinn::{
    Connection, ConnectionIdGenerator, EndpointConfig, IdleTimeout, TransportConfig, VarInt,
};
use ring::rand::{SecureRandom, SystemRandom};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of concurrent messages from a member. Further ones wait at the sender.
const MEMBER_UNI_STREAMS: VarInt = VarInt::from_u32(256);
/// The limit on concurrent tunnels from a member on a new link. See [`TunnelLimit`].
const MEMBER_BI_STREAMS: VarInt = VarInt::from_u32(32);
/// The limit on concurrent tunnels from a member after its first tunnel.
const MIN_GROWN_TUNNEL_LIMIT: u32 = 256;
/// Maximum number of concurrent tunnels from a member. The mesh uses one per client connection.
const MAX_TUNNELS: u32 = 8_192;
const STREAM_WINDOW: VarInt = VarInt::from_u32(1024 * 1024);
const UNAUTHENTICATED_UNI_STREAMS: VarInt = VarInt::from_u32(1);
const UNAUTHENTICATED_BI_STREAMS: VarInt = VarInt::from_u32(1);
/// Maximum amount of stream data that is buffered for an unauthenticated client.
const UNAUTHENTICATED_WINDOW: VarInt = VarInt::from_u32(64 * 1024);
const DATAGRAM_BUFFER: usize = 512 * 1024;
/// The initial RTT estimate, which sets the first retransmission timeouts. QUIC's default of 333 ms
/// is too slow for a LAN.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// Returns the parameters for outgoing connections to members. The server authenticates before it
/// can send data, so it gets the full limits. Only the dialing side sends keep-alives, which is
/// enough for both.
pub fn member(timing: &Timing) -> TransportConfig {
    let mut config = base(timing);
    config
        .keep_alive_interval(Some(timing.keep_alive))
        .max_concurrent_uni_streams(MEMBER_UNI_STREAMS)
        .max_concurrent_bidi_streams(MEMBER_BI_STREAMS);
    config
}

/// Returns the parameters for incoming connections. They apply until [`raise_to_member_limits`] is
/// called.
pub fn unauthenticated(timing: &Timing) -> TransportConfig {
    let mut config = base(timing);
    config
        .max_concurrent_uni_streams(UNAUTHENTICATED_UNI_STREAMS)
        .max_concurrent_bidi_streams(UNAUTHENTICATED_BI_STREAMS)
        .receive_window(UNAUTHENTICATED_WINDOW);
    config
}

/// Returns the parameters for a join client. The server may not open streams.
pub fn join_client(timing: &Timing) -> TransportConfig {
    let mut config = base(timing);
    config
        .keep_alive_interval(Some(timing.keep_alive))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_concurrent_bidi_streams(VarInt::from_u32(0));
    config
}

/// Raises the limits of an incoming connection whose client presented a member certificate.
pub fn raise_to_member_limits(conn: &Connection) {
    conn.set_max_concurrent_uni_streams(MEMBER_UNI_STREAMS);
    conn.set_max_concurrent_bi_streams(MEMBER_BI_STREAMS);

    // Limit each stream but not the whole connection, so that stalled tunnels cannot block
    // messages.
    conn.set_receive_window(VarInt::MAX);
}

/// The number of concurrent tunnels that the peer of one link may open.
///
/// quinn allocates about 100 bytes for every stream that the peer may open, so [`MAX_TUNNELS`]
/// would cost 0.8 MiB for each link. The limit therefore grows with the number of open streams.
#[derive(Default)]
pub struct TunnelLimit {
    /// The highest limit that was set on the connection. Zero before the first tunnel.
    current: u32,
}

impl TunnelLimit {
    /// Raises the limit to at least four times `open_streams`. The margin lets the peer open more
    /// tunnels while the new limit is in transit.
    pub fn grow(&mut self, conn: &Connection, open_streams: usize) {
        let needed = u32::try_from(open_streams.saturating_mul(4)).unwrap_or(MAX_TUNNELS);
        let limit = needed
            .clamp(MIN_GROWN_TUNNEL_LIMIT, MAX_TUNNELS)
            .next_power_of_two();

        if limit > self.current {
            self.current = limit;
            conn.set_max_concurrent_bi_streams(VarInt::from_u32(limit));
        }
    }
}

fn base(timing: &Timing) -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        // The conversion fails only for a huge timeout, which is equivalent to none.
        .max_idle_timeout(IdleTimeout::try_from(timing.idle).ok())
        .initial_rtt(INITIAL_RTT)
        .stream_receive_window(STREAM_WINDOW)
        .send_window(send_buffer::FULL_BYTES)
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
        .datagram_send_buffer_size(DATAGRAM_BUFFER);
    config
}

/// Returns the endpoint configuration.
///
/// The stateless reset key is derived from the node's private key, so it survives restarts. A
/// restarted agent can then reset the connections of its previous process, and peers do not have to
/// wait for a timeout.
pub fn endpoint(identity: &Identity) -> EndpointConfig {
    let key = ring::hmac::Key::new(
        ring::hmac::HMAC_SHA256,
        &identity.derive("QUIC stateless reset"),
    );

    let mut config = EndpointConfig::new(Arc::new(key));
    config.cid_generator(|| Box::new(RandomConnectionIds));

    // The cluster network's tunnel shares the port. Only the fixed bit distinguishes QUIC packets
    // from its packets.
    config.grease_quic_bit(false);
    config
}

/// Generates purely random connection ids. quinn's default ids include a per-process hash, so a
/// restarted agent would ignore packets of old connections instead of resetting them.
struct RandomConnectionIds;

/// Length of a connection id. It is short because every packet contains one. quinn generates
/// another id on a collision.
const CONNECTION_ID_BYTES: usize = 4;

impl ConnectionIdGenerator for RandomConnectionIds {
    fn generate_cid(&mut self) -> quinn::ConnectionId {
        let mut bytes = [0; CONNECTION_ID_BYTES];
        // The ids do not need to be secret. If the generator fails, no TLS handshake can succeed
        // either.
        let _ = SystemRandom::new().fill(&mut bytes);
        quinn::ConnectionId::new(&bytes)
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
