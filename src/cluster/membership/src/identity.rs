//! Member identities for foca, and the encoding of its packets.
//!
//! An identity is a node's stable id, its address and its generation. foca keys members by the
//! stable id alone (`Identity::Addr`), so a restart changes a member's identity and does not add a
//! second member. foca never renews an identity by itself. Only [`Membership`](super::Membership)
//! raises the generation, because the new value must be persisted.
//!
//! Decoding is bounded by the packet size. It rejects generations above [`MAX_GENERATION`], which
//! reserves the higher values for *tombstones*: local identities that keep a removed node down
//! forever.

use bytes::{Buf, BufMut};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_GOSSIP_PACKET_BYTES;
use peer_model::wire::codec;
use peer_model::wire::message::{MemberEntry, MemberState};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::net::{SocketAddr, SocketAddrV6};

/// The highest valid generation. Gossip with a higher generation is rejected, so that the value
/// cannot overflow a node's counter or override a tombstone.
pub(super) const MAX_GENERATION: u64 = u64::MAX / 2;
/// Higher than every valid generation. See [`Identity::tombstone`].
const TOMBSTONE_GENERATION: u64 = u64::MAX;
/// The maximum encoded size of a header or member. A header contains at most three identities of at
/// most 45 bytes each.
const MAX_ITEM_BYTES: usize = 192;

/// One generation of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    /// The node's stable id.
    pub node: NodeId,
    /// The address at which this generation listens.
    pub addr: SocketAddr,
    /// The generation number, which increases with every restart and rejoin.
    pub generation: u64,
}

impl Identity {
    /// Creates an identity with a normalized address.
    pub fn new(node: NodeId, addr: SocketAddr, generation: u64) -> Self {
        // The flow label and scope are not serialized, so they must not affect equality.
        let addr = match addr {
            SocketAddr::V6(v6) => SocketAddr::V6(SocketAddrV6::new(*v6.ip(), v6.port(), 0, 0)),
            v4 @ SocketAddr::V4(_) => v4,
        };

        Self {
            node,
            addr,
            generation,
        }
    }

    /// Returns the identity that marks a removed node as down. No gossip can override it.
    pub fn tombstone(node: NodeId) -> Self {
        Self {
            node,
            addr: SocketAddr::from(([0, 0, 0, 0], 0)),
            generation: TOMBSTONE_GENERATION,
        }
    }
}

impl foca::Identity for Identity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        // A generation has only one address. Comparing addresses merely makes the order total.
        (self.generation, self.addr) > (adversary.generation, adversary.addr)
    }
}

/// foca's entry for a member: an identity, a state and an incarnation, which is the counter that
/// the member increases to refute a suspicion.
pub(super) type Member = foca::Member<Identity>;
/// The start of a foca packet: the sender, the recipient and the kind of message.
pub(super) type Header = foca::Header<Identity>;
/// An event that foca expects back after a delay.
pub(super) type Timer = foca::Timer<Identity>;

/// Returns an entry for the same generation and incarnation as `member`, in another state.
pub(super) fn with_state(member: &Member, state: foca::State) -> Member {
    Member::new(member.id().clone(), member.incarnation(), state)
}

/// Converts foca's entry to the form that messages and the disk use.
pub(super) fn to_entry(member: &Member) -> MemberEntry {
    MemberEntry {
        node: member.id().node,
        addr: member.id().addr,
        generation: member.id().generation,
        incarnation: member.incarnation(),
        state: match member.state() {
            foca::State::Alive => MemberState::Alive,
            foca::State::Suspect => MemberState::Suspect,
            foca::State::Down => MemberState::Down,
        },
    }
}

/// The inverse of [`to_entry`].
pub(super) fn from_entry(entry: &MemberEntry) -> Member {
    let state = match entry.state {
        MemberState::Alive => foca::State::Alive,
        MemberState::Suspect => foca::State::Suspect,
        MemberState::Down => foca::State::Down,
    };

    let identity = Identity::new(entry.node, entry.addr, entry.generation);
    Member::new(identity, entry.incarnation, state)
}

/// An error in encoding or decoding a gossip packet.
#[derive(Debug, thiserror::Error)]
pub(super) enum PacketError {
    /// The item does not fit in the packet. Nothing was written.
    #[error("no room for another item in this packet")]
    Full,
    /// The bytes are not a valid header or member.
    #[error("malformed item")]
    Malformed,
    /// An identity's generation is above [`MAX_GENERATION`].
    #[error("generation {0} exceeds the maximum")]
    GenerationTooHigh(u64),
}

/// Encodes foca's packets with the common wire codec. A packet has no version of its own, because
/// it is sent inside a versioned `Message`.
#[derive(Debug, Clone, Copy)]
pub(super) struct PacketCodec;

fn write<T: Serialize>(item: &T, mut buf: impl BufMut) -> Result<(), PacketError> {
    let mut scratch = [0u8; MAX_ITEM_BYTES];
    let used = codec::encode_headerless(item, &mut scratch).ok_or(PacketError::Full)?;
    let bytes = scratch.get(..used).ok_or(PacketError::Full)?;

    // foca requires that nothing is written unless the whole item fits.
    if bytes.len() > buf.remaining_mut() {
        return Err(PacketError::Full);
    }

    buf.put_slice(bytes);
    Ok(())
}

/// Decodes one item with `take`, and advances `buf` past the item.
fn read<T>(
    mut buf: impl Buf,
    take: impl FnOnce(&mut &[u8]) -> Option<T>,
) -> Result<T, PacketError> {
    // foca reads from a single slice, so the first chunk is the whole buffer.
    let mut rest = buf.chunk();
    let item = take(&mut rest).ok_or(PacketError::Malformed)?;

    buf.advance(buf.chunk().len() - rest.len());
    Ok(item)
}

// These decoders read the fields in serde's order. They are written by hand for speed: most
// messages are gossip packets, and each is decoded twice (here and by foca).

fn take_header(bytes: &mut &[u8]) -> Option<Header> {
    Some(Header {
        src: take_identity(bytes)?,
        src_incarnation: codec::take_primitive(bytes)?,
        dst: take_identity(bytes)?,
        message: take_variant(bytes)?,
    })
}

fn take_member(bytes: &mut &[u8]) -> Option<Member> {
    let identity = take_identity(bytes)?;
    let incarnation = codec::take_primitive(bytes)?;
    let state = take_variant(bytes)?;
    Some(Member::new(identity, incarnation, state))
}

#[inline(always)]
fn take_identity(bytes: &mut &[u8]) -> Option<Identity> {
    let node = NodeId::from_u128(bytes.try_get_u128().ok()?);
    Some(Identity {
        node,
        addr: codec::take_primitive(bytes)?,
        generation: codec::take_primitive(bytes)?,
    })
}

fn take_variant<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (variant, rest) = codec::decode_headerless(bytes).ok()?;
    *bytes = rest;
    Some(variant)
}

fn check_generation(identity: &Identity) -> Result<(), PacketError> {
    if identity.generation > MAX_GENERATION {
        Err(PacketError::GenerationTooHigh(identity.generation))
    } else {
        Ok(())
    }
}

impl foca::Codec<Identity> for PacketCodec {
    type Error = PacketError;

    fn encode_header(&mut self, header: &Header, buf: impl BufMut) -> Result<(), PacketError> {
        write(header, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header, PacketError> {
        let header = read(buf, take_header)?;
        check_generation(&header.src)?;
        check_generation(&header.dst)?;

        match &header.message {
            foca::Message::PingReq { target, .. } | foca::Message::IndirectAck { target, .. } => {
                check_generation(target)?
            }
            foca::Message::IndirectPing { origin, .. }
            | foca::Message::ForwardedAck { origin, .. } => check_generation(origin)?,
            _ => {}
        }

        Ok(header)
    }

    fn encode_member(&mut self, member: &Member, buf: impl BufMut) -> Result<(), PacketError> {
        write(member, buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Member, PacketError> {
        let member = read(buf, take_member)?;
        check_generation(member.id())?;
        Ok(member)
    }
}

/// A partly decoded packet, for validation before it is passed to foca.
pub(super) struct PacketView<'a> {
    /// The decoded header.
    pub header: Header,
    /// The number of piggybacked membership updates.
    pub update_count: u16,
    header_bytes: &'a [u8],
    update_bytes: &'a [u8],
}

/// Decodes the header of `packet`, and locates its updates.
pub(super) fn peek(packet: &[u8]) -> Result<PacketView<'_>, PacketError> {
    let mut rest = packet;
    let header = foca::Codec::decode_header(&mut PacketCodec, &mut rest)?;
    let header_bytes = packet.get(..packet.len() - rest.len()).unwrap_or_default();

    // A packet without updates may end after the header.
    let update_count = if rest.len() >= 2 { rest.get_u16() } else { 0 };

    Ok(PacketView {
        header,
        update_count,
        header_bytes,
        update_bytes: rest,
    })
}

/// Encodes a packet in foca's format, with as many of `updates` as fit.
pub(super) fn encode_packet(header: &Header, updates: &[Member]) -> Vec<u8> {
    let mut packet = Vec::new();
    // A vector has room for any header.
    let _ = write(header, &mut packet);

    let room = MAX_GOSSIP_PACKET_BYTES - packet.len() - size_of::<u16>();
    let mut encoded = Vec::new().limit(room);
    let mut count = 0;
    for member in updates {
        if write(member, &mut encoded).is_err() {
            break;
        }
        count += 1;
    }

    packet.put_u16(count);
    packet.extend(encoded.into_inner());
    packet
}

/// Returns the sender's incarnation from the header of a locally built packet.
pub(super) fn peek_incarnation(mut packet: &[u8]) -> Option<u16> {
    take_identity(&mut packet)?;
    codec::take_primitive(&mut packet)
}

impl PacketView<'_> {
    /// Returns the packet without its piggybacked updates.
    pub fn without_updates(&self) -> &[u8] {
        self.header_bytes
    }

    /// Decodes the piggybacked updates. Stops without an error at the first invalid one.
    pub fn updates(&self) -> Vec<Member> {
        let mut rest = self.update_bytes;
        let mut updates = Vec::new();
        for _ in 0..self.update_count {
            match foca::Codec::decode_member(&mut PacketCodec, &mut rest) {
                Ok(member) => updates.push(member),
                Err(_) => break,
            }
        }
        updates
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use foca::Codec as _;
    use foca::Identity as _;
    use peer_model::wire::message::Message;

    fn id(n: u128, generation: u64) -> Identity {
        Identity::new(
            NodeId::from_u128(n),
            "[fd00::1]:7946".parse().unwrap(),
            generation,
        )
    }

    #[test]
    fn higher_generation_and_tombstone_win_conflicts() {
        assert!(id(1, 2).win_addr_conflict(&id(1, 1)));
        assert!(!id(1, 1).win_addr_conflict(&id(1, 2)));
        assert!(!id(1, 1).win_addr_conflict(&id(1, 1)));
        assert!(
            Identity::tombstone(NodeId::from_u128(1)).win_addr_conflict(&id(1, MAX_GENERATION))
        );
    }

    #[test]
    fn identity_ignores_ipv6_scope_and_flow_label() {
        let scoped = SocketAddr::V6(SocketAddrV6::new("fe80::1".parse().unwrap(), 1, 7, 3));
        let plain = SocketAddr::V6(SocketAddrV6::new("fe80::1".parse().unwrap(), 1, 0, 0));
        assert_eq!(
            Identity::new(NodeId::from_u128(1), scoped, 1),
            Identity::new(NodeId::from_u128(1), plain, 1)
        );
    }

    #[test]
    fn encoder_writes_nothing_when_item_does_not_fit() {
        let member = Member::alive(id(7, 3));
        let mut encoded = Vec::new();
        PacketCodec.encode_member(&member, &mut encoded).unwrap();
        let mut short = Vec::new().limit(encoded.len() - 1);
        assert!(PacketCodec.encode_member(&member, &mut short).is_err());
        assert!(short.get_ref().is_empty());
        assert_eq!(
            PacketCodec.decode_member(&mut encoded.as_slice()).unwrap(),
            member
        );
    }

    #[test]
    fn largest_header_and_packet_fit_their_buffers() {
        let header = Header {
            src: id(u128::MAX, MAX_GENERATION),
            src_incarnation: u16::MAX,
            dst: id(u128::MAX, MAX_GENERATION),
            message: foca::Message::PingReq {
                target: id(u128::MAX, MAX_GENERATION),
                probe_number: u8::MAX,
            },
        };
        let mut bytes = Vec::new();
        PacketCodec.encode_header(&header, &mut bytes).unwrap();
        assert_eq!(
            PacketCodec.decode_header(&mut bytes.as_slice()).unwrap(),
            header
        );

        let message = Message::Gossip(vec![0xff; MAX_GOSSIP_PACKET_BYTES]);
        assert!(codec::encode(&message).len() <= 1_160);
    }

    #[test]
    fn incarnation_is_read_from_packet_header() {
        let message = foca::Message::Ping(3);
        let header = Header {
            src: id(1, 2),
            src_incarnation: 700,
            dst: id(3, 4),
            message,
        };
        let mut bytes = Vec::new();
        PacketCodec.encode_header(&header, &mut bytes).unwrap();
        assert_eq!(peek_incarnation(&bytes), Some(700));
        assert_eq!(peek_incarnation(&bytes[..20]), None);
    }

    proptest::proptest! {
        #[test]
        fn decoder_matches_serde_on_valid_corrupt_and_truncated_input(
            node: u128, addr: SocketAddr, generation: u64, incarnation: u16, damage: (u8, u8), max_len: u8,
        ) {
            let src = Identity::new(NodeId::from_u128(node), addr, generation);
            let corrupt = |mut bytes: Vec<u8>| {
                if let Some(byte) = bytes.get_mut(usize::from(damage.0)) {
                    *byte = damage.1;
                }
                bytes.into_iter().skip(2).take(max_len.into()).collect::<Vec<u8>>()
            };
            let member = corrupt(codec::encode(&Member::new(src.clone(), incarnation, foca::State::Suspect)));
            let message = foca::Message::Ack(7);
            let header = corrupt(codec::encode(&Header { src, src_incarnation: incarnation, dst: id(3, 4), message }));
            let mut rest = member.as_slice();
            assert_eq!(take_member(&mut rest).map(|read| (read, rest)), codec::decode_headerless(&member).ok());
            let mut rest = header.as_slice();
            assert_eq!(take_header(&mut rest).map(|read| (read, rest)), codec::decode_headerless(&header).ok());
        }
    }

    #[test]
    fn decoder_rejects_generation_above_maximum() {
        let mut bytes = Vec::new();
        PacketCodec
            .encode_member(&Member::alive(id(1, MAX_GENERATION + 1)), &mut bytes)
            .unwrap();
        assert!(matches!(
            PacketCodec.decode_member(&mut bytes.as_slice()),
            Err(PacketError::GenerationTooHigh(_))
        ));
    }

    #[test]
    fn every_packet_matches_golden_bytes() {
        use foca::Message::*;
        let messages = [
            ("Ping", Ping(251)),
            ("Ack", Ack(252)),
            (
                "PingReq",
                PingReq {
                    target: id(5, 6),
                    probe_number: 253,
                },
            ),
            (
                "IndirectPing",
                IndirectPing {
                    origin: id(5, 6),
                    probe_number: 253,
                },
            ),
            (
                "IndirectAck",
                IndirectAck {
                    target: id(5, 6),
                    probe_number: 253,
                },
            ),
            (
                "ForwardedAck",
                ForwardedAck {
                    origin: id(5, 6),
                    probe_number: 253,
                },
            ),
            ("Announce", Announce),
            ("Feed", Feed),
            ("Gossip", Gossip),
            ("Broadcast", Broadcast),
            ("TurnUndead", TurnUndead),
        ];
        let states = [foca::State::Alive, foca::State::Suspect, foca::State::Down];
        peer_golden::assert_all_variants(
            "foca::Message",
            messages.iter().map(|(_, message)| message),
        );
        peer_golden::assert_all_variants("foca::State", &states);
        let src = Identity::new(NodeId::from_u128(1), "192.0.2.1:7001".parse().unwrap(), 400);
        let header = |message| Header {
            src: src.clone(),
            src_incarnation: 500,
            dst: id(3, 4),
            message,
        };
        peer_golden::check("gossip.txt", |golden| {
            for (name, message) in messages {
                let header = header(message);
                let mut bytes = Vec::new();
                PacketCodec.encode_header(&header, &mut bytes).unwrap();
                golden.bytes(&format!("Header::{name}"), &bytes);
                assert_eq!(peek(&bytes).unwrap().header, header);
            }
            let updates = states.map(|state| Member::new(id(7, 8), 600, state));
            let packet = encode_packet(&header(Gossip), &updates);
            golden.bytes("packet-with-updates", &packet);
            assert_eq!(peek(&packet).unwrap().updates(), updates);
        });
    }
}
