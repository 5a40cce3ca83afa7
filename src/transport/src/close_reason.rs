//! QUIC close codes, and translation of connection errors into messages for operators.

use super::tls::{WRONG_CA, WRONG_NODE};
use quinn::{Connection, ConnectionError, TransportErrorCode, VarInt};

/// The agent is shutting down.
pub const STOPPING: VarInt = VarInt::from_u32(1);
/// The client requested the member protocol without a certificate.
pub const NO_CERTIFICATE: VarInt = VarInt::from_u32(2);
/// The remote node was removed from the cluster.
pub const BANNED: VarInt = VarInt::from_u32(3);
/// Another connection between the two nodes is used instead.
pub const SETTLED: VarInt = VarInt::from_u32(4);
/// The remote agent restarted and opened a new connection.
pub const SUPERSEDED: VarInt = VarInt::from_u32(5);
/// The remote side violated the protocol.
pub const PROTOCOL: VarInt = VarInt::from_u32(6);
/// The limit on unauthenticated connections was reached.
pub const BUSY: VarInt = VarInt::from_u32(7);
/// The join exchange has ended.
pub const JOIN_OVER: VarInt = VarInt::from_u32(8);

/// Another agent process has since connected with the same node id.
pub const COPIED: VarInt = VarInt::from_u32(10);

/// The remote agent's port is closed.
pub const GONE: VarInt = VarInt::from_u32(9);

/// Stream error code: the message exceeds the size limit.
pub const STREAM_TOO_LARGE: VarInt = VarInt::from_u32(1);
/// Stream error code: the message exceeded the time limit.
pub const STREAM_TOO_SLOW: VarInt = VarInt::from_u32(2);

/// Base of the QUIC error codes for TLS alerts (RFC 8446).
const ALERT: u64 = 0x100;
const ALERT_REVOKED: u64 = ALERT + 44;
const ALERT_EXPIRED: u64 = ALERT + 45;
const ALERT_UNKNOWN_CA: u64 = ALERT + 48;
const ALERT_NO_PROTOCOL: u64 = ALERT + 120;

/// The reason why a connection failed or was closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// The peer reports that this node was removed from the cluster.
    Removed,
    /// One side rejected the other's certificate as belonging to another cluster.
    OtherCluster,
    /// The server's CA does not match the digest in the join token.
    WrongCa,
    /// Either side rejected the connection for another reason, which the string describes.
    Said(String),
    /// The peer did not respond, or the connection was lost. The string describes the cause.
    Silent(String),
    /// The host is up, but reports that the agent's port is closed.
    Shut,
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Refusal::Removed => f.write_str("this node was removed from the cluster"),
            Refusal::OtherCluster => f.write_str("the node there belongs to another cluster"),
            Refusal::WrongCa => {
                f.write_str("the cluster's CA does not match the token: this token belongs to another cluster")
            }
            Refusal::Said(why) | Refusal::Silent(why) => f.write_str(why),
            Refusal::Shut => f.write_str("nothing listens at that port"),
        }
    }
}

/// Closes `conn` with `code` and the matching reason text.
pub fn close(conn: &Connection, code: VarInt) {
    conn.close(code, text(code).as_bytes());
}

fn text(code: VarInt) -> &'static str {
    match code {
        STOPPING => "the agent is stopping",
        NO_CERTIFICATE => "members must present a certificate of this cluster",
        BANNED => "this node was removed from the cluster",
        SETTLED => "duplicate connection",
        SUPERSEDED => "replaced by a newer connection",
        PROTOCOL => "protocol violation",
        BUSY => "busy, try again",
        COPIED => "another agent runs as this node: was its data directory copied?",
        _ => "done",
    }
}

/// Classifies a QUIC connection error.
pub fn explain(error: &ConnectionError) -> Refusal {
    match error {
        ConnectionError::ApplicationClosed(close) if close.error_code == BANNED => Refusal::Removed,
        ConnectionError::ApplicationClosed(close) => Refusal::Said(printable(&close.reason)),
        ConnectionError::ConnectionClosed(close) => of_code(close.error_code, || printable(&close.reason), true),
        ConnectionError::TransportError(error) if error.reason.contains(WRONG_CA) => Refusal::WrongCa,
        ConnectionError::TransportError(error) if error.reason.contains(WRONG_NODE) => {
            Refusal::Said(from(&error.reason, WRONG_NODE))
        }
        ConnectionError::TransportError(error) => of_code(error.code, || error.reason.clone(), false),
        ConnectionError::TimedOut => Refusal::Silent("no response".to_owned()),
        ConnectionError::Reset => Refusal::Silent("the agent there was restarted".to_owned()),
        ConnectionError::VersionMismatch => Refusal::Said("the peer uses an incompatible QUIC version".to_owned()),
        ConnectionError::LocallyClosed => Refusal::Silent("closed".to_owned()),
        ConnectionError::CidsExhausted => Refusal::Silent("out of connection ids".to_owned()),
    }
}

/// Classifies a transport error code. `from_peer` is true if the peer sent the code, so that a
/// certificate alert refers to this node's certificate.
fn of_code(code: TransportErrorCode, said: impl FnOnce() -> String, about_us: bool) -> Refusal {
    match u64::from(code) {
        ALERT_REVOKED if about_us => Refusal::Removed,
        ALERT_REVOKED => Refusal::Said("the node there was removed from the cluster".to_owned()),
        ALERT_UNKNOWN_CA => Refusal::OtherCluster,
        ALERT_EXPIRED if about_us => Refusal::Said(
            "this node's certificate is not valid according to the peer's clock; check both clocks".to_owned(),
        ),
        ALERT_EXPIRED => Refusal::Said(
            "the peer's certificate is not valid according to this node's clock; check both clocks".to_owned(),
        ),
        ALERT_NO_PROTOCOL => Refusal::Said("the peer supports no compatible protocol version".to_owned()),
        _ if code == TransportErrorCode::CONNECTION_REFUSED => {
            Refusal::Said("the peer is overloaded or shutting down".to_owned())
        }
        // rustls adds this prefix to the messages of custom verifiers.
        _ => match said().trim_start_matches("unexpected error: ") {
            "" => Refusal::Said(code.to_string()),
            words => Refusal::Said(words.to_owned()),
        },
    }
}

/// Returns `text` from the first occurrence of `marker`, or all of it if there is none.
fn from(text: &str, marker: &str) -> String {
    text.find(marker).and_then(|at| text.get(at..)).unwrap_or(text).to_owned()
}

/// Makes untrusted text safe to print. Truncates it to 300 characters and replaces control
/// characters.
pub fn printable(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).chars().take(300).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use quinn::{ApplicationClose, ConnectionClose};

    fn closed_with(code: u64) -> ConnectionError {
        // An error code cannot be built from a raw number, so build it from the TLS alert.
        let error_code = TransportErrorCode::crypto(u8::try_from(code - ALERT).unwrap());
        ConnectionError::ConnectionClosed(ConnectionClose { error_code, frame_type: None, reason: Bytes::new() })
    }

    #[test]
    fn refusals_are_told_apart() {
        assert_eq!(explain(&closed_with(ALERT_REVOKED)), Refusal::Removed);
        assert_eq!(explain(&closed_with(ALERT_UNKNOWN_CA)), Refusal::OtherCluster);
        let reason = Bytes::from_static(b"unexpected error: the CA does not match the token");
        let close = ConnectionClose { error_code: TransportErrorCode::crypto(80), frame_type: None, reason };
        let said = Refusal::Said("the CA does not match the token".to_owned());
        assert_eq!(explain(&ConnectionError::ConnectionClosed(close)), said);
        let close = ApplicationClose { error_code: BANNED, reason: Bytes::new() };
        assert_eq!(explain(&ConnectionError::ApplicationClosed(close)), Refusal::Removed);
        let close = ApplicationClose { error_code: BUSY, reason: Bytes::from_static(b"later\x1b[2J") };
        assert_eq!(explain(&ConnectionError::ApplicationClosed(close)), Refusal::Said("later [2J".to_owned()));
        assert!(matches!(explain(&ConnectionError::TimedOut), Refusal::Silent(_)));
    }
}
