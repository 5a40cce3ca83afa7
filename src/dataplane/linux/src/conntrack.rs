//! Access to the kernel's connection tracking (conntrack) table.
//!
//! peer's nftables rules, for published ports and for virtual IPs, set [`MARK`] on every connection
//! that they forward. This module lists and deletes the entries with that mark, and the UDP flows
//! that another program's rule has forwarded.

mod timeouts;

use super::netlink::{Attributes, Netlink, be16, be32, find_attribute, put_attribute};
use peer_model::spec::Protocol;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
pub use timeouts::{Timeouts, keep_half_closed_connections};

/// The bit of the conntrack mark that identifies a connection as forwarded by peer's rules.
pub const MARK: u32 = 0x1000_0000;

/// A protocol and the address of a backend.
pub type Target = (Protocol, SocketAddrV4);

// Constants of the kernel's conntrack interface, from `linux/netfilter/nfnetlink_conntrack.h`.
pub(crate) const AF_INET: u8 = 2;
// The high byte of a message type is the subsystem, which is 1 for conntrack.
const CT_GET: u16 = 1 << 8 | 1;
const CT_DELETE: u16 = 1 << 8 | 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_TIMEOUT: u16 = 7;
const CTA_MARK: u16 = 8;
const CTA_ID: u16 = 12;
const CTA_MARK_MASK: u16 = 21;
const CTA_FILTER: u16 = 25;
const CTA_STATUS_MASK: u16 = 26;
const CTA_FILTER_REPLY_FLAGS: u16 = 2;
const CTA_FILTER_BY_SOURCE: u32 = 1;
/// Flag on an attribute type whose value contains further attributes.
const NESTED: u16 = 0x8000;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const SEEN_REPLY: u32 = 1 << 1;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// A conntrack entry for a forwarded connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConntrackEntry {
    /// The address that the client connected to.
    pub destination: SocketAddrV4,
    /// The address after DNAT: a container's address, or a replica's ingress address.
    pub backend_addr: SocketAddrV4,
    /// The protocol state of the connection.
    pub state: ConnectionState,
    /// True if the kernel has seen a packet in the reply direction.
    pub replied: bool,
    /// Seconds until the kernel expires the entry, unless another packet arrives.
    remaining_s: u32,
    /// Netlink attributes that identify the entry for deletion: the reply tuple and the id.
    ///
    /// The original tuple is not safe for this. A client that reuses its source port produces the
    /// same original tuple, and the new entry also gets the same id if the kernel reuses the
    /// memory.
    key: Vec<u8>,
}

/// The state of a tracked connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionState {
    /// A UDP flow, which has no protocol state.
    Udp,
    /// The client sent a SYN, and the replica has not responded.
    SynSent,
    /// The replica sent a SYN-ACK, and the client has not acknowledged it.
    SynReceived,
    /// The TCP handshake is complete.
    Established,
    /// One side sent a FIN.
    FinWait,
    /// The first FIN was acknowledged. The other side may still send.
    CloseWait,
    /// Both sides sent a FIN (`LAST_ACK` or `TIME_WAIT`).
    Finished,
    /// The connection was reset. A refused connection attempt also ends here if it reused the ports
    /// of an earlier connection.
    Reset,
}

impl ConntrackEntry {
    /// Returns the protocol and the address to which the connection is forwarded.
    pub fn target(&self) -> Target {
        let protocol = if self.state == ConnectionState::Udp {
            Protocol::Udp
        } else {
            Protocol::Tcp
        };
        (protocol, self.backend_addr)
    }

    /// Returns bytes that distinguish this entry from all others that exist at the same time.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns true if the connection has ended and only its entry remains.
    pub fn has_ended(&self) -> bool {
        matches!(
            self.state,
            ConnectionState::Finished | ConnectionState::Reset
        )
    }
}

/// The entries that one or more dumps returned.
#[derive(Debug)]
pub struct ConntrackDump {
    /// The entries.
    pub entries: Vec<ConntrackEntry>,
    /// False if an entry may be missing, because the table could change during the dump (listing).
    pub is_atomic: bool,
}

impl ConntrackDump {
    /// Returns the result of a dump that found no entry and cannot have missed one.
    pub fn empty() -> Self {
        Self {
            entries: Vec::new(),
            is_atomic: true,
        }
    }
}

/// Selects entries in a dump. The kernel applies the filter, so only matching entries of a large
/// table are copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryFilter {
    /// All marked entries.
    All,
    /// Entries without a packet in the reply direction.
    Unreplied,
    /// Entries that are forwarded to this address.
    BackendIp(Ipv4Addr),
}

impl EntryFilter {
    /// Returns the netlink attributes of a dump request with this filter.
    fn encode(self) -> Vec<u8> {
        let mut attributes = Vec::new();
        put_attribute(&mut attributes, CTA_MARK, &MARK.to_be_bytes());
        put_attribute(&mut attributes, CTA_MARK_MASK, &MARK.to_be_bytes());

        match self {
            Self::All => {}
            Self::Unreplied => {
                put_attribute(&mut attributes, CTA_STATUS, &0u32.to_be_bytes());
                put_attribute(&mut attributes, CTA_STATUS_MASK, &SEEN_REPLY.to_be_bytes());
            }
            Self::BackendIp(ip) => {
                // The backend is the source of the replies.
                let address = nested(CTA_TUPLE_IP, &[(CTA_IP_V4_SRC, &ip.octets())]);
                put_attribute(&mut attributes, CTA_TUPLE_REPLY | NESTED, &address);

                let by_source = CTA_FILTER_BY_SOURCE.to_ne_bytes();
                attributes.extend(nested(CTA_FILTER, &[(CTA_FILTER_REPLY_FLAGS, &by_source)]));
            }
        }

        attributes
    }

    fn matches(self, entry: &ConntrackEntry) -> bool {
        match self {
            Self::All => true,
            Self::Unreplied => !entry.replied,
            Self::BackendIp(ip) => *entry.backend_addr.ip() == ip,
        }
    }
}

/// Lists the marked conntrack entries that match `filter`.
pub fn list(netlink: &mut Netlink, filter: EntryFilter) -> io::Result<Vec<ConntrackEntry>> {
    let mut entries = Vec::new();
    netlink.dump(CT_GET, AF_INET, &filter.encode(), |attributes| {
        // Older kernels ignore filters that they do not support, so filter again here.
        if let Some(entry) = decode(attributes)
            && filter.matches(&entry)
        {
            entries.push(entry);
        }
    })?;

    Ok(entries)
}

/// Lists the UDP flows that a rule without the [`MARK`] has forwarded to another address.
///
/// # Errors
/// Fails if the kernel rejects the request.
pub fn list_foreign_udp_flows(netlink: &mut Netlink) -> io::Result<Vec<ConntrackEntry>> {
    let mut flows = Vec::new();
    netlink.dump(CT_GET, AF_INET, &[], |attributes| {
        let Some((entry, mark)) = decode_with_mark(attributes) else {
            return;
        };

        let is_forwarded = entry.backend_addr != entry.destination;
        if mark & MARK == 0 && entry.state == ConnectionState::Udp && is_forwarded {
            flows.push(entry);
        }
    })?;

    Ok(flows)
}

/// Returns true if a UDP flow has an entry, with or without the [`MARK`]. A flow gets its entry
/// only after a datagram has passed all firewall rules.
///
/// # Errors
/// Fails if the kernel rejects the request.
pub fn has_udp_flow(
    netlink: &mut Netlink,
    source: SocketAddrV4,
    destination: SocketAddrV4,
) -> io::Result<bool> {
    let addresses = nested(
        CTA_TUPLE_IP,
        &[
            (CTA_IP_V4_SRC, &source.ip().octets()),
            (CTA_IP_V4_DST, &destination.ip().octets()),
        ],
    );
    let ports = nested(
        CTA_TUPLE_PROTO,
        &[
            (CTA_PROTO_NUM, &[UDP]),
            (CTA_PROTO_SRC_PORT, &source.port().to_be_bytes()),
            (CTA_PROTO_DST_PORT, &destination.port().to_be_bytes()),
        ],
    );
    let mut tuple = Vec::new();
    put_attribute(
        &mut tuple,
        CTA_TUPLE_ORIG | NESTED,
        &[addresses, ports].concat(),
    );

    match netlink.execute(CT_GET, AF_INET, &tuple) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the total number of entries in this network namespace, including those of other
/// programs. Returns 0 if the count is unavailable.
pub fn count() -> usize {
    read_sysctl("count").unwrap_or(0)
}

/// Reads the number in `/proc/sys/net/netfilter/nf_conntrack_NAME`.
fn read_sysctl<T: std::str::FromStr>(name: &str) -> Option<T> {
    let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
    let text = std::fs::read_to_string(path).ok()?;
    text.trim().parse().ok()
}

/// Deletes `entry`, so that the kernel treats the connection's next packet as a new connection. A
/// missing entry is not an error.
pub fn delete(netlink: &mut Netlink, entry: &ConntrackEntry) -> io::Result<()> {
    match netlink.execute(CT_DELETE, AF_INET, &entry.key) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Decodes one message of a dump. Returns `None` if the entry is incomplete, lacks the [`MARK`], or
/// is neither TCP nor UDP.
fn decode(attributes: &[u8]) -> Option<ConntrackEntry> {
    let (entry, mark) = decode_with_mark(attributes)?;

    // Check the mark again, because an old kernel may ignore the filter.
    (mark & MARK == MARK).then_some(entry)
}

/// Decodes the entry of any program, and returns it with its conntrack mark.
fn decode_with_mark(attributes: &[u8]) -> Option<(ConntrackEntry, u32)> {
    let mut destination = None;
    let mut backend = None;
    let mut status = 0;
    let mut remaining_s = 0;
    let mut tcp_state = 0;
    let mut mark = 0;
    let mut key = Vec::new();

    for (kind, value) in Attributes(attributes) {
        match kind {
            CTA_ID => put_attribute(&mut key, CTA_ID, value),
            CTA_TUPLE_ORIG => {
                destination = decode_address(value, CTA_IP_V4_DST, CTA_PROTO_DST_PORT)
            }
            CTA_TUPLE_REPLY => {
                backend = decode_address(value, CTA_IP_V4_SRC, CTA_PROTO_SRC_PORT);
                put_attribute(&mut key, CTA_TUPLE_REPLY | NESTED, value);
            }
            CTA_STATUS => status = be32(value)?,
            CTA_TIMEOUT => remaining_s = be32(value)?,
            CTA_MARK => mark = be32(value)?,
            CTA_PROTOINFO => tcp_state = decode_tcp_state(value).unwrap_or(0),
            _ => {}
        }
    }

    let (_, destination) = destination?;
    let (protocol, backend_addr) = backend?;
    let entry = ConntrackEntry {
        destination,
        backend_addr,
        state: connection_state(protocol, tcp_state),
        replied: status & SEEN_REPLY != 0,
        remaining_s,
        key,
    };
    Some((entry, mark))
}

fn decode_tcp_state(protocol_info: &[u8]) -> Option<u8> {
    let tcp = find_attribute(protocol_info, CTA_PROTOINFO_TCP)?;
    let state = find_attribute(tcp, CTA_PROTOINFO_TCP_STATE)?;
    state.first().copied()
}

/// Converts `tcp_state`, which is a value of the kernel's `enum tcp_conntrack`.
fn connection_state(protocol: Protocol, tcp_state: u8) -> ConnectionState {
    if protocol == Protocol::Udp {
        return ConnectionState::Udp;
    }

    match tcp_state {
        // State 9 is a simultaneous open.
        1 | 9 => ConnectionState::SynSent,
        2 => ConnectionState::SynReceived,
        3 => ConnectionState::Established,
        4 => ConnectionState::FinWait,
        5 => ConnectionState::CloseWait,
        8 => ConnectionState::Reset,
        _ => ConnectionState::Finished,
    }
}

/// Encodes a nested attribute from `parts`.
fn nested(kind: u16, parts: &[(u16, &[u8])]) -> Vec<u8> {
    let mut value = Vec::new();
    for (kind, part) in parts {
        put_attribute(&mut value, *kind, part);
    }

    let mut encoded = Vec::new();
    put_attribute(&mut encoded, kind | NESTED, &value);
    encoded
}

/// Decodes the source or the destination of `tuple`.
fn decode_address(tuple: &[u8], ip_kind: u16, port_kind: u16) -> Option<(Protocol, SocketAddrV4)> {
    let ip_part = find_attribute(tuple, CTA_TUPLE_IP)?;
    let protocol_part = find_attribute(tuple, CTA_TUPLE_PROTO)?;

    let protocol = match *find_attribute(protocol_part, CTA_PROTO_NUM)?.first()? {
        TCP => Protocol::Tcp,
        UDP => Protocol::Udp,
        _ => return None,
    };
    let ip = be32(find_attribute(ip_part, ip_kind)?)?;
    let port = be16(find_attribute(protocol_part, port_kind)?)?;

    Some((protocol, SocketAddrV4::new(ip.into(), port)))
}

#[cfg(test)]
impl ConntrackEntry {
    /// Returns an entry that has been idle for `idle_s` under [`Timeouts::for_test`].
    pub(crate) fn for_test(
        backend_addr: SocketAddrV4,
        state: ConnectionState,
        idle_s: u32,
    ) -> Self {
        Self {
            destination: SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 80),
            backend_addr,
            state,
            replied: state != ConnectionState::SynSent,
            remaining_s: 100 - idle_s,
            key: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::timeouts::HALF_CLOSED_TIMEOUT_S;
    use super::*;

    fn tuple(kind: u16, from: [u8; 4], port: u16) -> Vec<u8> {
        let ip = nested(
            CTA_TUPLE_IP,
            &[(CTA_IP_V4_SRC, &from), (CTA_IP_V4_DST, &[10, 0, 0, 9])],
        );
        let proto = nested(
            CTA_TUPLE_PROTO,
            &[
                (CTA_PROTO_NUM, &[TCP]),
                (CTA_PROTO_SRC_PORT, &port.to_be_bytes()),
                (CTA_PROTO_DST_PORT, &[0, 80]),
            ],
        );
        let mut encoded = Vec::new();
        put_attribute(&mut encoded, kind | NESTED, &[ip, proto].concat());
        encoded
    }

    fn encode_entry(state: u8, remaining_s: u32, status: u32, mark: u32) -> Vec<u8> {
        let mut bytes = tuple(CTA_TUPLE_ORIG, [10, 0, 0, 9], 40_000);
        bytes.extend(tuple(CTA_TUPLE_REPLY, [172, 17, 0, 2], 8080));
        put_attribute(&mut bytes, CTA_STATUS, &status.to_be_bytes());
        put_attribute(&mut bytes, CTA_TIMEOUT, &remaining_s.to_be_bytes());
        put_attribute(&mut bytes, CTA_MARK, &mark.to_be_bytes());
        let tcp = nested(CTA_PROTOINFO_TCP, &[(CTA_PROTOINFO_TCP_STATE, &[state])]);
        put_attribute(&mut bytes, CTA_PROTOINFO | NESTED, &tcp);
        put_attribute(&mut bytes, CTA_ID, &[1, 2, 3, 4]);
        bytes
    }

    #[test]
    fn entry_decodes_and_truncation_never_changes_its_address() {
        let encoded = encode_entry(3, 431_999, SEEN_REPLY, MARK | 5);
        let entry = decode(&encoded).unwrap();
        assert_eq!(
            (entry.backend_addr, entry.state),
            (
                "172.17.0.2:8080".parse().unwrap(),
                ConnectionState::Established
            )
        );
        assert_eq!(entry.destination, "10.0.0.9:80".parse().unwrap());
        assert_eq!((entry.replied, entry.remaining_s), (true, 431_999));
        assert!(
            entry
                .key
                .starts_with(&tuple(CTA_TUPLE_REPLY, [172, 17, 0, 2], 8080))
        );
        assert!(entry.key.ends_with(&[1, 2, 3, 4]));
        for length in 0..encoded.len() {
            assert!(
                decode(&encoded[..length])
                    .is_none_or(|truncated| truncated.backend_addr == entry.backend_addr)
            );
        }
        assert!(!decode(&encode_entry(1, 100, 0, MARK)).unwrap().replied);
        assert_eq!(
            decode(&encode_entry(3, 100, 0, MARK >> 1)),
            None,
            "an entry without the mesh's mark is ignored"
        );
    }

    #[test]
    fn idle_time_is_derived_from_remaining_timeout() {
        let timeouts = Timeouts {
            syn_sent: 120,
            syn_received: 60,
            established: 432_000,
            fin_wait: 120,
            close_wait: 60,
            time_wait: 120,
            unacknowledged: 300,
            retransmitted: 300,
            udp: 30,
            udp_stream: 120,
        };
        let active = |state, remaining_s| {
            timeouts
                .is_active(&decode(&encode_entry(state, remaining_s, SEEN_REPLY, MARK)).unwrap())
        };
        assert!(active(3, 431_999) && active(3, 431_997) && !active(3, 431_996));
        assert!(
            active(3, 299) && !active(3, 296),
            "unacknowledged data shortens the timeout"
        );
        assert!(active(2, 60) && active(5, 58) && !active(4, 90));
        assert!(
            active(3, 500_000),
            "the timeout was lowered after the last packet"
        );
        assert!(!active(7, 120) && !active(8, 10), "closed");
        let stuck = |state, remaining_s| {
            timeouts.is_stuck(&decode(&encode_entry(state, remaining_s, SEEN_REPLY, MARK)).unwrap())
        };
        assert!(
            stuck(3, 298) && !stuck(3, 299) && !stuck(3, 431_000),
            "an idle connection is not stuck"
        );
        assert!(stuck(1, 120) && stuck(5, 40) && !stuck(5, 60));
        let raised = Timeouts {
            close_wait: HALF_CLOSED_TIMEOUT_S,
            ..timeouts.clone()
        };
        let half_closed = |remaining_s| decode(&encode_entry(5, remaining_s, SEEN_REPLY, MARK));
        assert!(!raised.is_stuck(&half_closed(3_000).unwrap()));
        assert!(raised.is_stuck(&half_closed(298).unwrap()));
        let udp_entry = |remaining_s| ConntrackEntry {
            state: ConnectionState::Udp,
            ..decode(&encode_entry(0, remaining_s, SEEN_REPLY, MARK)).unwrap()
        };
        assert!(
            !timeouts.is_idle(&udp_entry(118)) && timeouts.is_idle(&udp_entry(117)),
            "an idle flow is rerouted"
        );
        assert!(
            timeouts.is_active(&udp_entry(117)) && !timeouts.is_active(&udp_entry(116)),
            "its replica is stopped a second later"
        );
        let ended = |state, remaining_s| {
            timeouts.recently_finished(
                &decode(&encode_entry(state, remaining_s, SEEN_REPLY, MARK)).unwrap(),
            )
        };
        assert!(ended(7, 119) && !ended(7, 116) && !ended(3, 119));
    }
}
