//! The kernel's WireGuard, configured through generic netlink.

use crate::link::Links;
use crate::{DEVICE, DesiredState, PrivateKey, TunnelConfig, changed, context, removed};
use futures_util::TryStreamExt;
use genetlink::GenetlinkHandle;
use ipnet::Ipv4Net;
use netlink_packet_generic::GenlMessage;
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as IpAttribute,
    WireguardAttribute as DeviceAttribute, WireguardCmd, WireguardMessage, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use peer_model::network::PublicKey;
use rtnetlink::LinkWireguard;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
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
        for attribute in self
            .request(WireguardCmd::GetDevice, NLM_F_DUMP, None)
            .await?
        {
            match attribute {
                DeviceAttribute::ListenPort(port) => self.port = port,
                DeviceAttribute::PublicKey(key) => has_key = key == self.private_key.public_key(),
                DeviceAttribute::Peers(peers) => {
                    peers.into_iter().for_each(|peer| self.load_peer(peer))
                }
                _ => {}
            }
        }
        for (_, peer) in desired
            .peers_down_first()
            .filter(|(_, peer)| self.connected.contains(&peer.public_key))
        {
            self.endpoints.insert(peer.public_key, Some(peer.endpoint));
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
                    self.allowed_ips.extend(
                        prefixes
                            .iter()
                            .filter_map(decode_prefix)
                            .map(|prefix| (prefix, key)),
                    );
                }
                _ => {}
            }
        }
    }

    /// Makes the installed peers and their allowed IPs match `desired`.
    pub async fn update(&mut self, desired: &DesiredState) -> io::Result<()> {
        let endpoints = desired
            .peers_down_first()
            .map(|(_, peer)| (peer.public_key, Some(peer.endpoint)))
            .collect();
        let allowed_ips = desired.allowed_ips();
        let remove = |key| peer(key, [PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)]);

        let mut peers: Vec<_> = removed(&self.endpoints, &endpoints)
            .into_iter()
            .map(remove)
            .collect();
        for (key, endpoint) in changed(&self.endpoints, &endpoints) {
            let keepalive = PeerAttribute::PersistentKeepalive(self.keepalive_s);
            peers.push(peer(
                key,
                endpoint
                    .map(PeerAttribute::Endpoint)
                    .into_iter()
                    .chain([keepalive]),
            ));
        }
        let mut additions =
            BTreeMap::from([(DISCARD_PEER, removed(&self.allowed_ips, &allowed_ips))]);
        let has_discards = additions.values().any(|prefixes| !prefixes.is_empty());
        for (prefix, key) in changed(&self.allowed_ips, &allowed_ips) {
            additions.entry(key).or_default().push(prefix);
        }
        for (key, prefixes) in additions {
            for chunk in prefixes.chunks(CHUNK_SIZE) {
                peers.push(peer(
                    key,
                    [PeerAttribute::AllowedIps(
                        chunk.iter().map(encode_prefix).collect(),
                    )],
                ));
            }
        }
        peers.extend(has_discards.then(|| remove(DISCARD_PEER)));
        self.set_peers(&peers).await?;
        (self.endpoints, self.allowed_ips) = (endpoints, allowed_ips);
        Ok(())
    }

    /// Sends a keepalive to each connected peer. While the port sharing rules were missing, those
    /// peers may have learned the private port, which is now blocked again.
    pub async fn announce(&mut self) -> io::Result<()> {
        let mut peers = Vec::new();
        for key in self
            .connected
            .iter()
            .filter(|key| self.endpoints.contains_key(*key))
        {
            // The kernel sends a keepalive when the interval changes from zero.
            peers.extend(
                [0, 1, self.keepalive_s]
                    .map(|s| peer(*key, [PeerAttribute::PersistentKeepalive(s)])),
            );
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
    let (mut address, mut length) = (None, None);
    for attribute in attributes {
        match attribute {
            IpAttribute::IpAddr(IpAddr::V4(ip)) => address = Some(*ip),
            IpAttribute::Cidr(bits) => length = Some(*bits),
            _ => {}
        }
    }
    Ipv4Net::new(address?, length?).ok()
}
