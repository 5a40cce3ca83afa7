//! QUIC close codes, and translation of connection errors into messages for operators.
//!
//! A close code is only a hint. An attacker on the path can forge one in an Initial packet, even
//! just after the TLS handshake has completed.

use quinn::{Connection, ConnectionError, TransportErrorCode, VarInt};

/// The agent is shutting down.
pub const STOPPING: VarInt = VarInt::from_u32(1);
/// The client requested the member protocol without a certificate.
pub const NO_CERTIFICATE: VarInt = VarInt::from_u32(2);
/// The remote node was removed from the cluster. It should dial again to get its removal record.
pub const BANNED: VarInt = VarInt::from_u32(3);
/// Both nodes have stopped using the connection.
pub const RETIRED: VarInt = VarInt::from_u32(4);
/// The remote agent restarted and opened a new link.
pub const SUPERSEDED: VarInt = VarInt::from_u32(5);
/// The remote side violated the protocol.
pub const PROTOCOL_VIOLATION: VarInt = VarInt::from_u32(6);
/// The limit on unauthenticated connections was reached.
pub const BUSY: VarInt = VarInt::from_u32(7);
/// The join exchange has ended.
pub const JOIN_FINISHED: VarInt = VarInt::from_u32(8);
/// The remote agent's port is closed.
pub const PORT_CLOSED: VarInt = VarInt::from_u32(9);
/// An older agent process runs with the same node id.
pub const DUPLICATE_NODE: VarInt = VarInt::from_u32(10);
/// The closing node's address has changed.
pub const ADDRESS_CHANGED: VarInt = VarInt::from_u32(11);
/// The two nodes have no protocol version in common.
pub const INCOMPATIBLE: VarInt = VarInt::from_u32(12);
/// The remote node's key is not in the list of members.
pub const NOT_A_MEMBER: VarInt = VarInt::from_u32(13);

/// Stream error code: the message exceeds the size limit.
pub const STREAM_TOO_LARGE: VarInt = VarInt::from_u32(1);
/// Stream error code: the message exceeded the time limit.
pub const STREAM_TOO_SLOW: VarInt = VarInt::from_u32(2);

/// Base of the QUIC error codes for TLS alerts (RFC 8446).
const ALERT_BASE: u64 = 0x100;
const ALERT_REVOKED: u64 = ALERT_BASE + 44;
const ALERT_UNKNOWN_CA: u64 = ALERT_BASE + 48;
const ALERT_NO_PROTOCOL: u64 = ALERT_BASE + 120;

/// The reason why a connection failed or was closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectFailure {
    /// The close code claims that this node was removed from the cluster. This is no proof.
    Banned,
    /// One side rejected the other's certificate as belonging to another cluster.
    OtherCluster,
    /// Either side rejected the connection for another reason, which the string describes.
    Rejected(String),
    /// The peer has too many connections or joins in progress, or is shutting down.
    Busy,
    /// The peer did not respond, or the connection was lost. The string describes the cause.
    Unreachable(String),
    /// The host is up, but reports that the agent's port is closed.
    PortClosed,
}

impl std::fmt::Display for ConnectFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ConnectFailure::Banned => f.write_str(
                "the connection was closed with an unverified claim that this node was removed",
            ),
            ConnectFailure::OtherCluster => {
                f.write_str("the remote node belongs to another cluster")
            }
            ConnectFailure::Rejected(message) | ConnectFailure::Unreachable(message) => {
                f.write_str(message)
            }
            ConnectFailure::Busy => f.write_str("the peer is overloaded or shutting down"),
            ConnectFailure::PortClosed => f.write_str("no agent is listening on that port"),
        }
    }
}

/// Closes `conn` with `code` and the matching reason text.
pub fn close(conn: &Connection, code: VarInt) {
    conn.close(code, reason_text(code).as_bytes());
}

fn reason_text(code: VarInt) -> &'static str {
    match code {
        STOPPING => "the agent is stopping",
        NO_CERTIFICATE => "members must present a certificate of this cluster",
        BANNED => "this node was removed from the cluster",
        RETIRED => "the connection is no longer needed",
        SUPERSEDED => "replaced by a newer connection",
        PROTOCOL_VIOLATION => "protocol violation",
        BUSY => "busy, try again",
        DUPLICATE_NODE => "two agents run as the same node, because a data directory was copied",
        ADDRESS_CHANGED => "the node's address has changed",
        INCOMPATIBLE => "no common protocol version",
        NOT_A_MEMBER => {
            "this node's key is not in the remote node's list of members; if this persists, or the \
             disk was restored from before a key rotation, remove this node and join again"
        }
        _ => "done",
    }
}

/// Classifies a QUIC connection error.
pub fn classify(error: &ConnectionError) -> ConnectFailure {
    match error {
        ConnectionError::ApplicationClosed(close) if close.error_code == BANNED => {
            ConnectFailure::Banned
        }
        ConnectionError::ApplicationClosed(close) if close.error_code == BUSY => {
            ConnectFailure::Busy
        }
        ConnectionError::ApplicationClosed(close) => {
            ConnectFailure::Rejected(printable(&close.reason))
        }
        // The peer sent this alert, so it refers to this node's certificate.
        ConnectionError::ConnectionClosed(close)
            if u64::from(close.error_code) == ALERT_REVOKED =>
        {
            ConnectFailure::Banned
        }
        ConnectionError::ConnectionClosed(close) => {
            classify_code(close.error_code, &printable(&close.reason))
        }
        ConnectionError::TransportError(error) => classify_code(error.code, &error.reason),
        ConnectionError::TimedOut => ConnectFailure::Unreachable("no response".to_owned()),
        ConnectionError::Reset => {
            ConnectFailure::Unreachable("the remote agent was restarted".to_owned())
        }
        ConnectionError::VersionMismatch => {
            ConnectFailure::Rejected("the peer uses an incompatible QUIC version".to_owned())
        }
        ConnectionError::LocallyClosed => ConnectFailure::Unreachable("closed".to_owned()),
        ConnectionError::CidsExhausted => {
            ConnectFailure::Unreachable("out of connection ids".to_owned())
        }
    }
}

/// Classifies a transport error code from either side of the connection.
fn classify_code(code: TransportErrorCode, reason_phrase: &str) -> ConnectFailure {
    match u64::from(code) {
        ALERT_UNKNOWN_CA => ConnectFailure::OtherCluster,
        ALERT_NO_PROTOCOL => {
            ConnectFailure::Rejected("the peer supports no compatible protocol version".to_owned())
        }
        _ if code == TransportErrorCode::CONNECTION_REFUSED => ConnectFailure::Busy,
        // rustls adds this prefix to the messages of custom verifiers.
        _ => match reason_phrase.trim_start_matches("unexpected error: ") {
            "" => ConnectFailure::Rejected(code.to_string()),
            message => ConnectFailure::Rejected(message.to_owned()),
        },
    }
}

/// Makes untrusted text safe to print. Truncates it to 300 characters and replaces control
/// characters.
pub fn printable(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .chars()
        .take(300)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use quinn::{ApplicationClose, ConnectionClose};

    fn closed_with(code: u64) -> ConnectionError {
        // An error code cannot be built from a raw number, so build it from the TLS alert.
        let error_code = TransportErrorCode::crypto(u8::try_from(code - ALERT_BASE).unwrap());
        ConnectionError::ConnectionClosed(ConnectionClose {
            error_code,
            frame_type: None,
            reason: Bytes::new(),
        })
    }

    #[test]
    fn connection_errors_are_classified() {
        assert_eq!(
            classify(&closed_with(ALERT_REVOKED)),
            ConnectFailure::Banned
        );
        assert_eq!(
            classify(&closed_with(ALERT_UNKNOWN_CA)),
            ConnectFailure::OtherCluster
        );
        let reason = Bytes::from_static(b"unexpected error: the CA does not match the token");
        let close = ConnectionClose {
            error_code: TransportErrorCode::crypto(80),
            frame_type: None,
            reason,
        };
        let expected = ConnectFailure::Rejected("the CA does not match the token".to_owned());
        assert_eq!(
            classify(&ConnectionError::ConnectionClosed(close)),
            expected
        );
        let close = ApplicationClose {
            error_code: BANNED,
            reason: Bytes::new(),
        };
        assert_eq!(
            classify(&ConnectionError::ApplicationClosed(close)),
            ConnectFailure::Banned
        );
        let close = ApplicationClose {
            error_code: STOPPING,
            reason: Bytes::from_static(b"later\x1b[2J"),
        };
        assert_eq!(
            classify(&ConnectionError::ApplicationClosed(close)),
            ConnectFailure::Rejected("later [2J".to_owned())
        );
        assert!(matches!(
            classify(&ConnectionError::TimedOut),
            ConnectFailure::Unreachable(_)
        ));
    }
}
