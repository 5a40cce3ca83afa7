//! The state of the userspace tunnel: peers, sessions and cryptokey routing. It performs no I/O.
//!
//! gotatun implements the cryptography and the timers of one session. A session takes about 17 KiB,
//! so it exists only while its peer is in use.
//!
//! *Cryptokey routing* is WireGuard's rule that each IP prefix belongs to one peer's public key. It
//! selects the peer for an outgoing packet, and checks the source of an incoming one.

use super::handshake_limiter::{HandshakeLimiter, Verdict};
use crate::PrivateKey;
use gotatun::noise::handshake::parse_handshake_anon;
use gotatun::noise::index_table::IndexTable;
use gotatun::noise::{TimerParams, Tunn, TunnResult};
use gotatun::packet::{Packet, WgKind};
use gotatun::x25519;
use ipnet::Ipv4Net;
use peer_model::networks::{NETWORK_MTU, PublicKey};
use peer_network::table::Peer;
use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// The maximum number of packets that wait for the handshake with one peer.
const MAX_QUEUED_PER_PEER: usize = 128;
/// The maximum number of packets that wait for any handshake.
const MAX_QUEUED: usize = 2_048;
/// The maximum number of handshakes that start at once. After a restart, further peers get one
/// when their first packet arrives.
const MAX_HANDSHAKE_BURST: usize = 128;
/// When an unanswered handshake is repeated. The standard 5 s would stall the first connections to
/// a node that receives this node's key a moment later.
const HANDSHAKE_RETRY: RangeInclusive<Duration> =
    Duration::from_millis(700)..=Duration::from_millis(1_300);
/// WireGuard pads packets to a multiple of this size.
const PADDING_BYTES: usize = 16;
const IPV4_HEADER_BYTES: usize = 20;

/// Datagrams to send, each with its destination.
pub type Datagrams = Vec<(SocketAddr, Packet)>;

/// The WireGuard state of this node.
pub struct Protocol {
    private_key: x25519::StaticSecret,
    public_key: x25519::PublicKey,
    keepalive_s: Option<u16>,
    peers: BTreeMap<PublicKey, Peer>,
    /// The peer that is configured with each endpoint.
    by_endpoint: BTreeMap<SocketAddr, PublicKey>,
    allowed_ips: BTreeMap<Ipv4Net, PublicKey>,
    sessions: BTreeMap<PublicKey, Box<Session>>,
    /// Allocates the indexes by which a message names its session.
    index_table: IndexTable,
    /// The peer for each index that this node has put into a handshake message.
    by_index: BTreeMap<u32, PublicKey>,
    limiter: HandshakeLimiter,
    /// An upper bound for the number of queued packets. The timers make it exact.
    queued: usize,
}

struct Session {
    noise: Tunn,
    /// The source of the last authenticated packet. Behind NAT it differs from the peer's endpoint.
    learned_endpoint: SocketAddr,
    /// Packets that wait for the handshake.
    queue: VecDeque<Packet>,
}

impl Session {
    /// Encrypts and sends the packets that waited for the handshake.
    fn send_queued(&mut self, datagrams: &mut Datagrams) {
        while let Some(packet) = self.queue.pop_front() {
            if let Ok(datagram) = self.noise.encapsulate_with_session(packet) {
                datagrams.push((self.learned_endpoint, datagram.into_bytes()));
            }
        }
    }
}

/// A handshake or a keepalive that a session's timers have produced.
struct DueMessage {
    key: PublicKey,
    learned_endpoint: SocketAddr,
    message: WgKind,
}

impl Protocol {
    /// Creates the state without peers. With `keepalive_s`, it stays connected to every live peer.
    pub fn new(private_key: &PrivateKey, keepalive_s: Option<u16>) -> Self {
        let public_key = private_key.public_key().into();
        Self {
            private_key: private_key.0.into(),
            public_key,
            keepalive_s,
            peers: BTreeMap::new(),
            by_endpoint: BTreeMap::new(),
            allowed_ips: BTreeMap::new(),
            sessions: BTreeMap::new(),
            index_table: IndexTable::from_os_rng(),
            by_index: BTreeMap::new(),
            limiter: HandshakeLimiter::new(&public_key, Instant::now()),
            queued: 0,
        }
    }

    /// Replaces the peers and their prefixes. Ends the sessions of removed peers.
    pub fn configure(
        &mut self,
        peers: &BTreeMap<PublicKey, Peer>,
        allowed_ips: BTreeMap<Ipv4Net, PublicKey>,
    ) {
        self.allowed_ips = allowed_ips;
        if self.peers == *peers {
            return;
        }

        self.sessions
            .retain(|key, _| self.peers.contains_key(key) && peers.contains_key(key));

        // A newly configured endpoint replaces the learned one.
        for (key, session) in &mut self.sessions {
            if let Some(old) = self.peers.get(key)
                && let Some(new) = peers.get(key)
                && old.endpoint != new.endpoint
            {
                session.learned_endpoint = new.endpoint;
            }
        }
        self.peers.clone_from(peers);

        // If two peers have the same endpoint, the live one comes last and wins.
        let (down, live): (Vec<&Peer>, _) = peers.values().partition(|peer| peer.is_down);
        self.by_endpoint = down
            .into_iter()
            .chain(live)
            .map(|peer| (peer.endpoint, peer.public_key))
            .collect();
    }

    /// Encrypts an IP packet for the peer that has its destination. Queues it if there is no
    /// session yet, and drops it if there is no such peer.
    pub fn encrypt(&mut self, packet: &[u8], datagrams: &mut Datagrams) {
        let Some(key) = Ipv4Header::parse(packet).and_then(|header| self.owner(header.destination))
        else {
            return;
        };

        let padded = pad(packet);
        let has_room = self.queued < MAX_QUEUED;
        let Some(session) = self.ensure_session(key) else {
            return;
        };

        match session.noise.encapsulate_with_session(padded) {
            Ok(datagram) => datagrams.push((session.learned_endpoint, datagram.into_bytes())),
            Err(padded) => {
                // At a limit, the packet replaces the oldest one. Each peer can always queue one.
                let is_full = !has_room || session.queue.len() >= MAX_QUEUED_PER_PEER;
                session.queue.push_back(padded);
                if is_full && session.queue.len() > 1 {
                    session.queue.pop_front();
                } else {
                    self.queued += 1;
                }

                self.initiate(key, datagrams);
            }
        }
    }

    /// Processes a datagram. Returns the IP packet in it, if the packet is authentic and its source
    /// address belongs to its sender.
    pub fn decrypt(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        datagrams: &mut Datagrams,
    ) -> Option<Packet> {
        let message = self.admit(from, datagram, datagrams)?;
        let key = self.identify(from, &message, datagrams)?;

        // Only data and a handshake response may change the endpoint. An initiation may be a
        // replay, which a new session cannot detect, and a cookie reply does not prove its sender.
        let proves_endpoint = matches!(message, WgKind::Data(_) | WgKind::HandshakeResp(_));
        let session = self.ensure_session(key)?;
        let result = session.noise.handle_incoming_packet(message);
        if proves_endpoint && !matches!(result, TunnResult::Err(_)) {
            session.learned_endpoint = from;
            session.send_queued(datagrams);
        }

        match result {
            TunnResult::WriteToTunnel(mut packet) => {
                let header = Ipv4Header::parse(&packet)?;
                if self.owner(header.source) != Some(key) {
                    return None;
                }

                // Remove the padding.
                packet.truncate(header.total_len);
                Some(packet)
            }
            TunnResult::WriteToNetwork(reply) => {
                self.send(key, from, reply, datagrams);
                None
            }
            TunnResult::Done | TunnResult::Err(_) => None,
        }
    }

    /// Parses a datagram, and applies the rate limit if it is part of a handshake.
    fn admit(
        &mut self,
        from: SocketAddr,
        datagram: &[u8],
        datagrams: &mut Datagrams,
    ) -> Option<WgKind> {
        let packet = Packet::copy_from(datagram);
        // Types 1 and 2 are the initiation and the response.
        if !matches!(datagram, [1 | 2, ..]) {
            return packet.try_into_wg().ok();
        }

        let is_known = self.by_endpoint.contains_key(&from);
        match self.limiter.check(from, is_known, packet, Instant::now()) {
            Verdict::Accept(message) => Some(message),
            Verdict::Challenge(reply) => {
                datagrams.push((from, reply.into()));
                None
            }
            Verdict::Drop => None,
        }
    }

    /// Returns the key that a message claims to be from. If the message names an unknown session,
    /// this may start a handshake with the peer at `from`.
    fn identify(
        &mut self,
        from: SocketAddr,
        message: &WgKind,
        datagrams: &mut Datagrams,
    ) -> Option<PublicKey> {
        let index = match message {
            WgKind::HandshakeInit(initiation) => {
                let handshake =
                    parse_handshake_anon(&self.private_key, &self.public_key, initiation);
                return handshake.ok().map(|handshake| handshake.peer_static_public);
            }
            WgKind::HandshakeResp(response) => response.receiver_idx,
            WgKind::CookieReply(reply) => reply.receiver_idx,
            WgKind::Data(data) => data.header.receiver_idx,
        };

        let key = self.by_index.get(&index.get()).copied();
        if key.is_some() {
            return key;
        }

        // The peer may still use a session from before this process started. Without a handshake
        // from this side, it would start a new session only after 15 s.
        if let Some(&peer) = self.by_endpoint.get(&from)
            && !self.sessions.contains_key(&peer)
        {
            self.initiate(peer, datagrams);
        }
        None
    }

    /// Returns true if [`Self::run_timers`] must be called periodically.
    pub fn needs_timers(&self) -> bool {
        !self.sessions.is_empty() || (self.keepalive_s.is_some() && !self.peers.is_empty())
    }

    /// Sends the handshakes and keepalives that are due, and ends expired sessions.
    pub fn run_timers(&mut self, datagrams: &mut Datagrams) {
        let mut due = Vec::new();
        let mut expired = Vec::new();
        for (&key, session) in &mut self.sessions {
            match session.noise.update_timers() {
                Ok(Some(message)) => due.push(DueMessage {
                    key,
                    learned_endpoint: session.learned_endpoint,
                    message,
                }),
                Ok(None) => {}
                Err(_) => expired.push(key),
            }
        }

        for key in expired {
            self.sessions.remove(&key);
        }
        for message in due {
            self.send_due(message, datagrams);
        }
        if self.keepalive_s.is_some() {
            self.connect_to_live_peers(datagrams);
        }

        // Correct the bookkeeping for the sessions and handshakes that have ended.
        self.by_index
            .retain(|index, _| self.index_table.in_use(*index));
        self.queued = self
            .sessions
            .values()
            .map(|session| session.queue.len())
            .sum();
    }

    fn send_due(&mut self, due: DueMessage, datagrams: &mut Datagrams) {
        // The learned endpoint may be obsolete, so a handshake also tries the configured one.
        if let WgKind::HandshakeInit(initiation) = &due.message
            && let Some(peer) = self.peers.get(&due.key)
            && peer.endpoint != due.learned_endpoint
        {
            datagrams.push((peer.endpoint, Packet::copy_from(&**initiation).into_bytes()));
        }

        self.send(due.key, due.learned_endpoint, due.message, datagrams);
    }

    /// Starts handshakes with a bounded number of the live peers that have no session.
    pub fn connect_to_live_peers(&mut self, datagrams: &mut Datagrams) {
        let unconnected: Vec<PublicKey> = self
            .peers
            .iter()
            .filter(|(key, peer)| !peer.is_down && !self.sessions.contains_key(*key))
            .map(|(key, _)| *key)
            .take(MAX_HANDSHAKE_BURST)
            .collect();

        for key in unconnected {
            self.initiate(key, datagrams);
        }
    }

    /// Starts a handshake with every peer that has a session.
    pub fn renew_sessions(&mut self, datagrams: &mut Datagrams) {
        let connected: Vec<PublicKey> = self.sessions.keys().copied().collect();
        for key in connected {
            self.initiate(key, datagrams);
        }
    }

    /// Starts a handshake, unless one is in progress.
    fn initiate(&mut self, key: PublicKey, datagrams: &mut Datagrams) {
        let Some(session) = self.ensure_session(key) else {
            return;
        };
        let endpoint = session.learned_endpoint;
        if let Some(initiation) = session.noise.format_handshake_initiation(false) {
            self.send(key, endpoint, initiation.into(), datagrams);
        }
    }

    /// Sends a message, and records the index that replies to it will carry.
    fn send(&mut self, key: PublicKey, to: SocketAddr, message: WgKind, datagrams: &mut Datagrams) {
        let index = match &message {
            WgKind::HandshakeInit(initiation) => Some(initiation.sender_idx.get()),
            WgKind::HandshakeResp(response) => Some(response.sender_idx.get()),
            WgKind::CookieReply(_) | WgKind::Data(_) => None,
        };
        if let Some(index) = index {
            self.by_index.insert(index, key);
        }

        datagrams.push((to, message.into()));
    }

    /// Returns the session with a peer, and creates it if needed. Returns `None` for other keys.
    fn ensure_session(&mut self, key: PublicKey) -> Option<&mut Session> {
        let peer = self.peers.get(&key)?;
        let session = self.sessions.entry(key).or_insert_with(|| {
            let preshared_key = None;
            let mut noise = Tunn::new(
                self.private_key.clone(),
                key.into(),
                preshared_key,
                self.keepalive_s,
                self.index_table.clone(),
                self.limiter.for_session(),
            );
            noise.dangerously_set_timer_params(TimerParams {
                rekey_timeout: HANDSHAKE_RETRY,
                ..Default::default()
            });

            Box::new(Session {
                noise,
                learned_endpoint: peer.endpoint,
                queue: VecDeque::new(),
            })
        });
        Some(session)
    }

    /// Returns the peer with the longest prefix that contains `address`.
    fn owner(&self, address: Ipv4Addr) -> Option<PublicKey> {
        std::iter::successors(Some(Ipv4Net::from(address)), Ipv4Net::supernet)
            .find_map(|prefix| self.allowed_ips.get(&prefix).copied())
    }
}

/// Copies `packet`, and pads it to a multiple of [`PADDING_BYTES`], but not beyond the MTU.
fn pad(packet: &[u8]) -> Packet {
    let padded_len = packet
        .len()
        .next_multiple_of(PADDING_BYTES)
        .min(NETWORK_MTU.into());

    let mut padded = Packet::copy_from(packet);
    padded.buf_mut().resize(padded_len.max(packet.len()), 0);
    padded
}

/// The fields of an IPv4 header that cryptokey routing needs.
struct Ipv4Header {
    total_len: usize,
    source: Ipv4Addr,
    destination: Ipv4Addr,
}

impl Ipv4Header {
    /// Returns `None` unless `packet` starts with a complete IPv4 packet.
    fn parse(packet: &[u8]) -> Option<Self> {
        let header: &[u8; IPV4_HEADER_BYTES] = packet.first_chunk()?;
        let version = header[0] >> 4;
        let total_len = usize::from(u16::from_be_bytes([header[2], header[3]]));
        if version != 4 || !(IPV4_HEADER_BYTES..=packet.len()).contains(&total_len) {
            return None;
        }

        Some(Self {
            total_len,
            source: Ipv4Addr::new(header[12], header[13], header[14], header[15]),
            destination: Ipv4Addr::new(header[16], header[17], header[18], header[19]),
        })
    }
}
