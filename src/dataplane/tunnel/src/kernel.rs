//! The kernel's WireGuard, configured through generic netlink.
//!
//! [`KernelWireGuard`] caches the installed peers, and sends only the differences.
//!
//! The kernel chooses the private port of the device's socket. Peers must not use it: the port
//! sharing rules map it to the agent's port.

use crate::link::Links;
use crate::{DEVICE, DesiredState, PrivateKey, TunnelConfig, changed, context, removed};
use futures_util::TryStreamExt;
use genetlink::GenetlinkHandle;
use ipnet::Ipv4Net;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use netlink_packet_generic::GenlMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as IpAttribute,
    WireguardAttribute as DeviceAttribute, WireguardCmd, WireguardMessage, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use peer_model::networks::PublicKey;
use rtnetlink::LinkWireguard;
use rtnetlink::packet_route::link::InfoKind;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::{SystemTime, UNIX_EPOCH};

/// The key of a temporary peer. It is readable text, so its private key is unknown.
///
/// Before Linux 6.16, a peer's allowed IPs can only be replaced as a whole, which drops packets in
/// between. Moving a prefix to this peer and then removing the peer does not affect other prefixes.
const DISCARD_PEER: PublicKey = *b"peer: discards allowed addresses";
/// The number of peers in a message, and of prefixes in a peer. An attribute holds at most 64 KiB.
const CHUNK_SIZE: usize = 32;
/// The lifetime of a WireGuard session, in seconds.
const SESSION_LIFETIME_S: u64 = 180;

/// The WireGuard device with its installed peers.
pub struct KernelWireGuard {
    netlink: GenetlinkHandle,
    private_key: PrivateKey,
    /// The interval of the persistent keepalive. Zero disables it.
    keepalive_s: u16,
    port: u16,
    /// The configured endpoint of each peer. The kernel may have learned another one since.
    endpoints: BTreeMap<PublicKey, Option<SocketAddr>>,
    allowed_ips: BTreeMap<Ipv4Net, PublicKey>,
    /// The peers that had a session at the last reload.
    connected: BTreeSet<PublicKey>,
}

impl KernelWireGuard {
    /// Adopts or creates the device. Returns `None` if the kernel lacks WireGuard, or if a
    /// userspace tunnel exists, which is then adopted instead.
    pub async fn open(config: &TunnelConfig, links: &Links) -> io::Result<Option<Self>> {
        match links.find().await?.and_then(|link| link.kind) {
            Some(InfoKind::Wireguard) => {}
            Some(InfoKind::Tun) => return Ok(None),
            _ => match links.create(LinkWireguard::new(DEVICE).build()).await {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(None),
                result => result?,
            },
        }

        let (connection, netlink, _) = config.router.run(genetlink::new_connection)?;
        tokio::spawn(connection);

        Ok(Some(Self {
            netlink,
            private_key: config.private_key.clone(),
            keepalive_s: config.keepalive_s().unwrap_or(0),
            port: 0,
            endpoints: BTreeMap::new(),
            allowed_ips: BTreeMap::new(),
            connected: BTreeSet::new(),
        }))
    }

    /// Returns the port that the kernel chose for the device's socket, as of the last reload.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Reads the port and the peers from the kernel, and sets the private key if it differs.
    ///
    /// A learned endpoint is kept while its session lasts. After that, the next update restores
    /// the configured one.
    pub async fn reload(&mut self, desired: &DesiredState) -> io::Result<()> {
        self.endpoints.clear();
        self.allowed_ips.clear();
        self.connected.clear();

        let mut has_key = false;
        let attributes = self
            .request(WireguardCmd::GetDevice, NLM_F_DUMP, None)
            .await?;
        for attribute in attributes {
            match attribute {
                DeviceAttribute::ListenPort(port) => self.port = port,
                DeviceAttribute::PublicKey(key) => has_key = key == self.private_key.public_key(),
                DeviceAttribute::Peers(peers) => {
                    for peer in peers {
                        self.load_peer(peer);
                    }
                }
                _ => {}
            }
        }

        // Record the endpoint of a connected peer as correct, so that `update` does not reset it.
        for (_, peer) in desired.peers_down_first() {
            if self.connected.contains(&peer.public_key) {
                self.endpoints.insert(peer.public_key, Some(peer.endpoint));
            }
        }

        if !has_key {
            self.set(DeviceAttribute::PrivateKey(self.private_key.0))
                .await?;
        }
        Ok(())
    }

    /// Adds a dumped peer to the cache. A peer with many prefixes arrives in several parts.
    fn load_peer(&mut self, WireguardPeer(attributes): WireguardPeer) {
        let Some(PeerAttribute::PublicKey(key)) = attributes.first().cloned() else {
            return;
        };

        let now_s = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();

        let endpoint = self.endpoints.entry(key).or_default();
        for attribute in attributes {
            match attribute {
                PeerAttribute::Endpoint(address) => *endpoint = Some(address),
                PeerAttribute::LastHandshake(time)
                    if now_s.abs_diff(time.seconds as u64) < SESSION_LIFETIME_S =>
                {
                    self.connected.insert(key);
                }
                PeerAttribute::AllowedIps(prefixes) => {
                    for prefix in prefixes.iter().filter_map(decode_prefix) {
                        self.allowed_ips.insert(prefix, key);
                    }
                }
                _ => {}
            }
        }
    }

    /// Makes the installed peers and their allowed IPs match `desired`.
    pub async fn update(&mut self, desired: &DesiredState) -> io::Result<()> {
        // A reinstalled node can share a key with its former identity. The live peer comes last, so
        // its endpoint wins.
        let endpoints = desired
            .peers_down_first()
            .map(|(_, peer)| (peer.public_key, Some(peer.endpoint)))
            .collect();
        let allowed_ips = desired.allowed_ips();

        let mut peers = self.endpoint_changes(&endpoints);
        peers.extend(self.allowed_ip_changes(&allowed_ips));
        self.set_peers(&peers).await?;

        self.endpoints = endpoints;
        self.allowed_ips = allowed_ips;
        Ok(())
    }

    /// Returns the requests that remove, add and move peers so that they match `endpoints`.
    fn endpoint_changes(
        &self,
        endpoints: &BTreeMap<PublicKey, Option<SocketAddr>>,
    ) -> Vec<WireguardPeer> {
        let mut peers = Vec::new();
        for key in removed(&self.endpoints, endpoints) {
            peers.push(remove_peer(key));
        }

        for (key, endpoint) in changed(&self.endpoints, endpoints) {
            let mut attributes = Vec::new();
            if let Some(endpoint) = endpoint {
                attributes.push(PeerAttribute::Endpoint(endpoint));
            }
            attributes.push(PeerAttribute::PersistentKeepalive(self.keepalive_s));
            peers.push(peer(key, attributes));
        }

        peers
    }

    /// Returns the requests that make the prefixes match `allowed_ips`. Adding a prefix to a peer
    /// takes it from its previous one. A prefix is removed through [`DISCARD_PEER`].
    fn allowed_ip_changes(&self, allowed_ips: &BTreeMap<Ipv4Net, PublicKey>) -> Vec<WireguardPeer> {
        let discards = removed(&self.allowed_ips, allowed_ips);
        let has_discards = !discards.is_empty();
        let mut additions = BTreeMap::from([(DISCARD_PEER, discards)]);
        for (prefix, key) in changed(&self.allowed_ips, allowed_ips) {
            additions.entry(key).or_default().push(prefix);
        }

        let mut peers = Vec::new();
        for (key, prefixes) in additions {
            for chunk in prefixes.chunks(CHUNK_SIZE) {
                let encoded = chunk.iter().map(encode_prefix).collect();
                peers.push(peer(key, [PeerAttribute::AllowedIps(encoded)]));
            }
        }
        if has_discards {
            peers.push(remove_peer(DISCARD_PEER));
        }

        peers
    }

    /// Sends a keepalive to each connected peer. While the port sharing rules were missing, those
    /// peers may have learned the private port, which is now blocked again.
    pub async fn announce(&mut self) -> io::Result<()> {
        let mut peers = Vec::new();
        for key in &self.connected {
            // The peer was removed since the reload. A request would create it again.
            if !self.endpoints.contains_key(key) {
                continue;
            }

            // The kernel sends a keepalive when the interval changes from zero.
            for interval_s in [0, 1, self.keepalive_s] {
                peers.push(peer(*key, [PeerAttribute::PersistentKeepalive(interval_s)]));
            }
        }

        self.set_peers(&peers).await
    }

    async fn set_peers(&mut self, peers: &[WireguardPeer]) -> io::Result<()> {
        for chunk in peers.chunks(CHUNK_SIZE) {
            self.set(DeviceAttribute::Peers(chunk.to_vec())).await?;
        }
        Ok(())
    }

    async fn set(&mut self, attribute: DeviceAttribute) -> io::Result<()> {
        self.request(WireguardCmd::SetDevice, NLM_F_ACK, Some(attribute))
            .await
            .map(drop)
    }

    /// Sends a request about the device, and returns the attributes of all responses.
    async fn request(
        &mut self,
        cmd: WireguardCmd,
        flags: u16,
        attribute: Option<DeviceAttribute>,
    ) -> io::Result<Vec<DeviceAttribute>> {
        const ACTION: &str = "configure the WireGuard device";

        let attributes = [DeviceAttribute::IfName(DEVICE.into())]
            .into_iter()
            .chain(attribute)
            .collect();
        let mut message = NetlinkMessage::from(GenlMessage::from_payload(WireguardMessage {
            cmd,
            attributes,
        }));
        message.header.flags = NLM_F_REQUEST | flags;

        let responses = self.netlink.request(message).await;
        let mut responses =
            pin!(responses.map_err(|error| context(ACTION, io::Error::other(error.to_string())))?);

        let mut attributes = Vec::new();
        while let Some(response) = responses
            .try_next()
            .await
            .map_err(|e| context(ACTION, io::Error::other(e)))?
        {
            match response.payload {
                NetlinkPayload::InnerMessage(message) => {
                    attributes.extend(message.payload.attributes)
                }
                NetlinkPayload::Error(error) if error.code.is_some() => {
                    return Err(context(ACTION, error.to_io()));
                }
                _ => {}
            }
        }

        Ok(attributes)
    }
}

fn remove_peer(key: PublicKey) -> WireguardPeer {
    peer(key, [PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)])
}

/// Returns the request that sets `attributes` on a peer. It creates the peer if necessary.
fn peer(key: PublicKey, attributes: impl IntoIterator<Item = PeerAttribute>) -> WireguardPeer {
    WireguardPeer(
        [PeerAttribute::PublicKey(key)]
            .into_iter()
            .chain(attributes)
            .collect(),
    )
}

fn encode_prefix(prefix: &Ipv4Net) -> WireguardAllowedIp {
    WireguardAllowedIp(vec![
        IpAttribute::Family(WireguardAddressFamily::Ipv4),
        IpAttribute::IpAddr(prefix.addr().into()),
        IpAttribute::Cidr(prefix.prefix_len()),
    ])
}

fn decode_prefix(WireguardAllowedIp(attributes): &WireguardAllowedIp) -> Option<Ipv4Net> {
    let mut address = None;
    let mut length = None;
    for attribute in attributes {
        match attribute {
            IpAttribute::IpAddr(IpAddr::V4(ip)) => address = Some(*ip),
            IpAttribute::Cidr(bits) => length = Some(*bits),
            _ => {}
        }
    }
    Ipv4Net::new(address?, length?).ok()
}
