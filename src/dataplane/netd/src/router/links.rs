//! The router's links to the bridges and to the node, and its routes outside the tunnel.
//!
//! The *host* is the node's own namespace. The *ingress* link connects it to the router, and
//! carries the traffic of published ports. The [parent module](super) has a sketch.
//!
//! Each link is a veth pair. The end in the router has an alias that describes its addresses. The
//! alias is set last, so a pair with the expected alias is complete, and any other is replaced.

mod netlink;

use crate::Context;
use futures_util::TryStreamExt;
use ipnet::Ipv4Net;
use netlink::{Link, Netlink, ignoring, to_io};
use peer_linux::ROUTER_PORT_PREFIX;
use peer_linux::namespace::Namespace;
use peer_model::networks::{BRIDGE_PREFIX, INGRESS_INTERFACE, NETWORK_MTU, Subnet, bridge_name};
use peer_network::table::Ingress;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteScope};
use rtnetlink::{LinkUnspec, LinkVeth, RouteMessageBuilder};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};
use std::{fs, io};

/// Name of the router's end of [`INGRESS_INTERFACE`]. Its other links are named like their bridges.
pub const INGRESS_LINK: &str = "ingress";
/// The metric of a [`LocalRoute`]. It distinguishes them from the tunnel's and the kernel's routes.
const ROUTE_METRIC: u32 = 7;
const LOOPBACK_INDEX: u32 = 1;

/// A route in the router for a single address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalRoute {
    /// For a virtual IP. No packet takes it, but proxy ARP responds only for an address that is
    /// routed to another link.
    Loopback,
    /// For the ingress address of a local task, through the node's address.
    Host(Ipv4Addr),
}

/// Returns the MAC address of the router's link with `address`. It is the same after every restart,
/// so the containers' ARP entries stay valid.
pub fn mac_address(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, 0x70, a, b, c, d]
}

/// Configures links and routes in the router and in the node's namespace.
pub struct Links {
    namespace: Namespace,
    host: Netlink,
    router: Netlink,
}

impl Links {
    /// Connects to the caller's namespace and to the router's, and enables the loopback link there.
    pub async fn open(namespace: Namespace) -> io::Result<Self> {
        let router = namespace.run(Netlink::open)?;
        router
            .set(LinkUnspec::new_with_ifindex(LOOPBACK_INDEX).up())
            .await?;
        Ok(Self {
            namespace,
            host: Netlink::open()?,
            router,
        })
    }

    /// Returns the router's link with this name.
    pub async fn find(&self, name: &str) -> io::Result<Option<Link>> {
        self.router.find(name).await
    }

    /// Deletes the router's links to bridges and to the node, except those in `keep`.
    pub async fn retain(&self, keep: &BTreeSet<String>) -> io::Result<()> {
        let links = self
            .router
            .handle
            .link()
            .dump()
            .execute()
            .map_ok(Link::from);
        for link in links.try_collect::<Vec<_>>().await.map_err(to_io)? {
            let is_veth = link.name.starts_with(BRIDGE_PREFIX) || link.name == INGRESS_LINK;
            if is_veth && !keep.contains(&link.name) {
                self.router.delete(&link).await?;
            }
        }
        Ok(())
    }

    /// Creates the link to a network if necessary, and adds it to the network's bridge. Repairs
    /// a bridge that is down or has lost its address. Returns false if the bridge does not exist.
    pub async fn connect(&self, subnet: &Subnet) -> io::Result<bool> {
        let name = bridge_name(subnet.network);
        let address =
            Ipv4Net::new(subnet.router, subnet.prefix.prefix_len()).map_err(io::Error::other)?;

        let port_name = name.replacen(BRIDGE_PREFIX, ROUTER_PORT_PREFIX, 1);
        let (port, _) = self
            .ensure_pair(&name, &port_name, address, address.to_string())
            .await?;

        let Some(bridge) = self.host.find(&name).await? else {
            return Ok(false);
        };
        if port.bridge != Some(bridge.index) {
            self.host
                .set(LinkUnspec::new_with_ifindex(port.index).controller(bridge.index))
                .await?;

            // Skip the repair below, because the engine may still be setting up a new bridge.
            return Ok(true);
        }

        // This fails if the engine is removing the bridge.
        let gateway = Ipv4Net::new_assert(subnet.gateway, address.prefix_len());
        if let Err(error) = self.host.restore(&bridge, gateway).await {
            tracing::debug!(%error, bridge = name, "cannot repair a bridge");
        }
        Ok(true)
    }

    /// Creates or repairs the link to the node. Returns true if it is new, and thus has no routes.
    /// The node's end gets its address and its route only with `connects_host`, which is
    /// [`crate::RouterConfig::accepts_ingress`]. Without it, the link only gives the router the
    /// address that other nodes probe.
    pub async fn connect_ingress(&self, ingress: Ingress, connects_host: bool) -> io::Result<bool> {
        let Ingress {
            subnet,
            host,
            router,
        } = ingress;
        // The two ends form a point-to-point subnet. The route below covers the other addresses.
        let host_address = Ipv4Net::new_assert(host, 31);
        let router_address = Ipv4Net::new_assert(router, 31);

        let mode = if connects_host { "" } else { ", router only" };
        let alias = format!("{router} in {subnet}{mode}");
        let (link, is_new) = self
            .ensure_pair(INGRESS_LINK, INGRESS_INTERFACE, router_address, alias)
            .await?;

        if !connects_host {
            return Ok(is_new);
        }
        self.host.restore(&link, host_address).await?;

        let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(subnet.network(), subnet.prefix_len())
            .output_interface(link.index)
            .gateway(router)
            .pref_source(host)
            .build();
        let request = self.host.handle.route().add(route);
        ignoring(Errno::EXIST, request.execute().await)?;

        Ok(is_new)
    }

    /// Makes sure that a veth pair exists, is up and has its MTU. Returns the node's end, and true
    /// if it is new.
    ///
    /// `inner` is the name of the end in the router, which gets `address` and `alias`. `outer` is
    /// the name of the node's end.
    async fn ensure_pair(
        &self,
        inner: &str,
        outer: &str,
        address: Ipv4Net,
        alias: String,
    ) -> io::Result<(Link, bool)> {
        let (link, is_new) = match (self.router.find(inner).await?, self.host.find(outer).await?) {
            (Some(inner), Some(outer)) if inner.alias == alias => (outer, false),
            (old_inner, old_outer) => {
                if let Some(link) = old_inner {
                    self.router.delete(&link).await?;
                }
                // The node's end may belong to the namespace of an earlier router.
                if let Some(link) = old_outer {
                    self.host.delete(&link).await?;
                }
                (self.create_pair(inner, outer, address, alias).await?, true)
            }
        };

        // A bridge drops the packets that exceed a port's MTU, and sends no error.
        let mtu = u32::from(NETWORK_MTU);
        if !link.is_up || link.mtu != mtu {
            self.host
                .set(LinkUnspec::new_with_ifindex(link.index).up().mtu(mtu))
                .await?;
        }
        Ok((link, is_new))
    }

    async fn create_pair(
        &self,
        inner: &str,
        outer: &str,
        address: Ipv4Net,
        alias: String,
    ) -> io::Result<Link> {
        let mut mac = mac_address(address.addr());
        let peer = LinkUnspec::new_with_name(inner)
            .mtu(NETWORK_MTU.into())
            .address(mac.to_vec());
        let peer = InfoVeth::Peer(peer.setns_by_fd(self.namespace.as_fd().as_raw_fd()).build());

        // The node's end gets a high MAC address, because a bridge without an address of its own
        // takes the lowest one of its ports.
        mac[0] = 0xfe;
        let pair = LinkVeth::new(outer, inner)
            .mtu(NETWORK_MTU.into())
            .address(mac.to_vec());
        let pair = pair.set_info_data(InfoData::Veth(vec![peer])).build();
        let request = self.host.handle.link().add(pair);
        request.execute().await.map_err(to_io)?;

        // The file is missing if the kernel has no IPv6.
        let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{outer}/disable_ipv6"), "1");

        // With proxy ARP, the router answers the containers' ARP requests for remote addresses and
        // virtual IPs.
        if inner != INGRESS_LINK {
            let enable_proxy_arp = || {
                fs::write(format!("/proc/sys/net/ipv4/neigh/{inner}/proxy_delay"), "0")?;
                fs::write(format!("/proc/sys/net/ipv4/conf/{inner}/proxy_arp"), "1")
            };
            self.namespace
                .run(enable_proxy_arp)
                .context("cannot enable proxy ARP")?;
        }

        let link = self.router.get(inner).await?;
        self.router.add_address(&link, address).await?;
        self.router
            .set(LinkUnspec::new_with_ifindex(link.index).up().alias(alias))
            .await?;
        self.host.get(outer).await
    }

    /// Adds or replaces the route to `address`, or deletes it.
    pub async fn set_route(&self, address: Ipv4Addr, route: Option<LocalRoute>) -> io::Result<()> {
        let message = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(address, 32)
            .priority(ROUTE_METRIC);
        let message = match route {
            Some(LocalRoute::Loopback) => message
                .output_interface(LOOPBACK_INDEX)
                .scope(RouteScope::Link),
            Some(LocalRoute::Host(host)) => message.gateway(host),
            None => {
                let message = message.scope(RouteScope::Nowhere).build();
                let request = self.router.handle.route().del(message);
                return ignoring(Errno::SRCH, request.execute().await);
            }
        };

        let request = self.router.handle.route().replace(message.build());
        request.execute().await.map_err(to_io)
    }

    /// Returns the addresses that have a [`LocalRoute`].
    pub async fn routed_addresses(&self) -> io::Result<Vec<Ipv4Addr>> {
        let request = self.router.handle.route().dump();
        request
            .match_family(AddressFamily::Inet)
            .execute()
            .try_filter_map(|route| std::future::ready(Ok(local_route_destination(&route))))
            .try_collect()
            .await
            .map_err(to_io)
    }
}

/// Returns the destination of `route` if it is a [`LocalRoute`].
fn local_route_destination(route: &RouteMessage) -> Option<Ipv4Addr> {
    let attributes = &route.attributes;
    if !attributes.contains(&RouteAttribute::Priority(ROUTE_METRIC)) {
        return None;
    }

    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(address)) => Some(*address),
        _ => None,
    })
}

/// Deletes the router's links from the caller's namespace, and with them the node's route.
pub async fn uninstall() -> io::Result<()> {
    let host = Netlink::open()?;
    for line in fs::read_to_string("/proc/thread-self/net/dev")?.lines() {
        let name = line.split(':').next().unwrap_or_default().trim();

        // The name of a bridge port ends with 12 characters of the network's id.
        let is_port = name
            .strip_prefix(ROUTER_PORT_PREFIX)
            .is_some_and(|id| id.len() == 12);
        if !is_port && name != INGRESS_INTERFACE {
            continue;
        }

        if let Some(link) = host.find(name).await? {
            host.delete(&link).await?;
        }
    }
    Ok(())
}
