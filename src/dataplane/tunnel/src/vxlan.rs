//! The unencrypted VXLAN tunnel.
//!
//! A route's next hop is the peer's own address. A permanent neighbour entry maps that address to
//! the peer's Ethernet address, and a forwarding entry maps the Ethernet address to the peer's UDP
//! endpoint. Nothing is learned or flooded. Each peer needs an IPv4 address of its own.
//!
//! The device is in the router.

use crate::link::{Link, Links, failed, has_code};
use crate::{DEVICE, DesiredState, TunnelConfig, changed, context, removed};
use futures_util::TryStreamExt;
use peer_model::ids::NodeId;
use peer_network::table::Peer;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{InfoData, InfoVxlan};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::{Handle, LinkVxlan, NeighbourMessageBuilder};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};
use std::pin::pin;

/// The VXLAN network identifier. It is unusual, because hosts drop forwarded packets that have it.
pub const VNI: u32 = 0x70_6572;

type MacAddress = [u8; 6];

/// The VXLAN device with its installed entries.
pub struct Vxlan {
    router: Handle,
    index: u32,
    /// The port of the device's socket. Peers send to the agent's port, which nftables rules map to
    /// this one.
    port: u16,
    neighbours: BTreeMap<Ipv4Addr, MacAddress>,
    forwarding: BTreeMap<MacAddress, SocketAddrV4>,
}

impl Vxlan {
    /// Adopts the device if its settings match, and otherwise creates one, which is down.
    pub async fn open(config: &TunnelConfig, links: &Links) -> io::Result<Self> {
        let IpAddr::V4(advertised) = config.advertise.ip() else {
            let text = "an unencrypted cluster network needs IPv4: advertise an IPv4 address, or \
                        turn encryption on";
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        };

        // Peers accept packets from the advertised address only.
        let source = (!config.is_behind_nat()).then_some(advertised);
        let mac = mac_address(config.node);

        let existing = links.find().await?;
        let port = match existing.and_then(|link| port_if_suitable(&link, source, mac)) {
            Some(port) => port,
            None => create_device(links, source, mac).await?,
        };

        let index = links.require().await?.index;
        Ok(Self {
            router: links.router.clone(),
            index,
            port,
            neighbours: BTreeMap::new(),
            forwarding: BTreeMap::new(),
        })
    }

    /// Returns the port of the device's socket.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Brings the device up. If another program took its port while it was down, deletes the
    /// device, so that the next repair chooses another port.
    pub async fn bring_up(&self, links: &Links) -> io::Result<()> {
        let result = links.bring_up().await;
        if let Err(error) = &result
            && error.kind() == io::ErrorKind::AddrInUse
        {
            links.delete().await?;
        }
        result
    }

    /// Reads the installed entries from the kernel.
    pub async fn reload(&mut self) -> io::Result<()> {
        let neighbours = self.dump(AddressFamily::Inet).await?;
        self.neighbours = neighbours
            .into_iter()
            .map(|(mac, to)| (*to.ip(), mac))
            .collect();

        let forwarding = self.dump(AddressFamily::Bridge).await?;
        self.forwarding = forwarding.into_iter().collect();
        Ok(())
    }

    /// Lists the device's permanent neighbour entries (`Inet`) or its forwarding entries
    /// (`Bridge`).
    async fn dump(&self, family: AddressFamily) -> io::Result<Vec<(MacAddress, SocketAddrV4)>> {
        let request = self.router.neighbour().dump().match_family(family);
        let mut dump = pin!(request.execute());

        let mut entries = Vec::new();
        while let Some(message) = dump
            .try_next()
            .await
            .map_err(|error| failed("list the VXLAN peers", error))?
        {
            if message.header.ifindex != self.index {
                continue;
            }
            let is_permanent = message.header.state == NeighbourState::Permanent;
            if family != AddressFamily::Bridge && !is_permanent {
                continue;
            }

            if let Some(entry) = self.decode_entry(message) {
                entries.push(entry);
            }
        }

        Ok(entries)
    }

    /// Returns the addresses in an entry. An entry without a port uses the device's.
    fn decode_entry(&self, message: NeighbourMessage) -> Option<(MacAddress, SocketAddrV4)> {
        let mut mac = None;
        let mut ip = None;
        let mut port = self.port;
        for attribute in message.attributes {
            match attribute {
                NeighbourAttribute::LinkLayerAddress(bytes) => {
                    mac = MacAddress::try_from(bytes).ok()
                }
                NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => {
                    ip = Some(address)
                }
                NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                    ip = <[u8; 4]>::try_from(bytes).ok().map(Ipv4Addr::from);
                }
                NeighbourAttribute::Port(number) => port = number,
                _ => {}
            }
        }

        Some((mac?, SocketAddrV4::new(ip?, port)))
    }

    /// Makes the installed entries match the peers. Peers with an IPv6 address stay unreachable.
    pub async fn update(&mut self, desired: &DesiredState) -> io::Result<()> {
        let mut neighbours = BTreeMap::new();
        let mut forwarding = BTreeMap::new();
        // If two nodes share an address, as after a reinstallation, the live one comes last and
        // wins.
        for (node, peer) in desired.peers_down_first() {
            let Some(ip) = next_hop(peer) else { continue };
            let mac = mac_address(node);
            neighbours.insert(ip, mac);
            forwarding.insert(mac, SocketAddrV4::new(ip, peer.endpoint.port()));
        }

        // A neighbour entry refers to a forwarding entry, so it is added later and removed earlier.
        for (mac, endpoint) in changed(&self.forwarding, &forwarding) {
            self.add_forwarding(mac, endpoint).await?;
        }
        for (ip, mac) in changed(&self.neighbours, &neighbours) {
            self.add_neighbour(ip, mac).await?;
        }
        for ip in removed(&self.neighbours, &neighbours) {
            let key = NeighbourAttribute::Destination(NeighbourAddress::Inet(ip));
            self.delete(AddressFamily::Inet, key).await?;
        }
        for mac in removed(&self.forwarding, &forwarding) {
            let key = NeighbourAttribute::LinkLayerAddress(mac.into());
            self.delete(AddressFamily::Bridge, key).await?;
        }

        self.neighbours = neighbours;
        self.forwarding = forwarding;
        Ok(())
    }

    async fn add_forwarding(&self, mac: MacAddress, endpoint: SocketAddrV4) -> io::Result<()> {
        let entry = NeighbourMessageBuilder::new()
            .family(AddressFamily::Bridge)
            .ifindex(self.index)
            .link_layer_address(&mac)
            .destination((*endpoint.ip()).into())
            .flags(NeighbourFlags::Own)
            .append_attribute(NeighbourAttribute::Port(endpoint.port()));
        let request = self.router.neighbour().replace(entry.build());

        request
            .execute()
            .await
            .map_err(|error| failed(&format!("add the VXLAN peer {endpoint}"), error))
    }

    async fn add_neighbour(&self, ip: Ipv4Addr, mac: MacAddress) -> io::Result<()> {
        let entry = NeighbourMessageBuilder::new()
            .ifindex(self.index)
            .destination(ip.into())
            .link_layer_address(&mac);
        let request = self.router.neighbour().replace(entry.build());

        request
            .execute()
            .await
            .map_err(|error| failed(&format!("add the VXLAN peer {ip}"), error))
    }

    /// Deletes a neighbour or forwarding entry, if it exists.
    async fn delete(&self, family: AddressFamily, key: NeighbourAttribute) -> io::Result<()> {
        let mut message = NeighbourMessage::default();
        message.header.family = family;
        message.header.ifindex = self.index;
        message.header.flags = NeighbourFlags::Own;
        message.attributes.push(key);

        match self.router.neighbour().del(message).execute().await {
            Err(error) if !has_code(&error, Errno::NOENT) => {
                Err(failed("remove a VXLAN peer", error))
            }
            _ => Ok(()),
        }
    }
}

/// Replaces the device with a new one on a free port, and returns that port.
async fn create_device(
    links: &Links,
    source: Option<Ipv4Addr>,
    mac: MacAddress,
) -> io::Result<u16> {
    let port = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
        .and_then(|socket| socket.local_addr())
        .map_err(|error| context("find a free UDP port", error))?
        .port();

    let device = LinkVxlan::new(DEVICE, VNI)
        .port(port)
        .learning(false)
        .udp_csum(true)
        .address(mac.into())
        .local(source.unwrap_or(Ipv4Addr::UNSPECIFIED));
    links.create(device.build()).await?;
    Ok(port)
}

/// Returns the next hop of the routes to `peer`, or `None` if VXLAN cannot reach it.
pub fn next_hop(peer: &Peer) -> Option<Ipv4Addr> {
    match peer.endpoint.ip() {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

/// Derives a locally administered Ethernet address from the last bytes of a node's id.
fn mac_address(node: NodeId) -> MacAddress {
    let [.., a, b, c, d, e] = node.as_u128().to_be_bytes();
    [0x02, a, b, c, d, e]
}

/// Returns the port of `link` if it is a VXLAN device with these addresses.
fn port_if_suitable(link: &Link, source: Option<Ipv4Addr>, mac: MacAddress) -> Option<u16> {
    let Some(InfoData::Vxlan(settings)) = &link.data else {
        return None;
    };
    if link.address != mac || !settings.contains(&InfoVxlan::Id(VNI)) {
        return None;
    }

    let mut local = None;
    let mut port = None;
    for setting in settings {
        match setting {
            InfoVxlan::Local(address) => local = Some(*address),
            InfoVxlan::Port(number) => port = Some(*number),
            _ => {}
        }
    }

    if local == source { port } else { None }
}
