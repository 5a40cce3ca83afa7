//! A routing netlink connection, with the requests for links and addresses that the router needs.

use futures_util::TryStreamExt;
use ipnet::Ipv4Net;
use peer_io_util::task;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};
use rustix::io::Errno;
use std::io;
use std::net::Ipv4Addr;

/// The state of a link.
#[derive(Default)]
pub struct Link {
    /// The interface index.
    pub index: u32,
    /// The number of bytes sent.
    pub sent_bytes: u64,
    /// The number of bytes received.
    pub received_bytes: u64,
    pub(super) name: String,
    pub(super) alias: String,
    /// The index of the bridge of which the link is a port.
    pub(super) bridge: Option<u32>,
    pub(super) is_up: bool,
    pub(super) mtu: u32,
}

impl From<LinkMessage> for Link {
    fn from(message: LinkMessage) -> Self {
        let is_up = message.header.flags.contains(LinkFlags::Up);
        let mut link = Self {
            index: message.header.index,
            is_up,
            ..Self::default()
        };

        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::IfAlias(alias) => link.alias = alias,
                LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                LinkAttribute::Controller(index) => link.bridge = Some(index),
                LinkAttribute::Stats64(stats) => {
                    link.sent_bytes = stats.tx_bytes;
                    link.received_bytes = stats.rx_bytes;
                }
                _ => {}
            }
        }
        link
    }
}

/// A routing netlink connection to one namespace.
pub(super) struct Netlink {
    pub(super) handle: Handle,
}

impl Netlink {
    /// Connects to the calling thread's namespace.
    pub(super) fn open() -> io::Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        task::spawn(connection);
        Ok(Self { handle })
    }

    pub(super) async fn find(&self, name: &str) -> io::Result<Option<Link>> {
        let mut links = std::pin::pin!(self.handle.link().dump().match_name(name).execute());
        let found = links.try_next().await;
        Ok(ignoring(Errno::NODEV, found)?.map(Link::from))
    }

    pub(super) async fn get(&self, name: &str) -> io::Result<Link> {
        self.find(name)
            .await?
            .ok_or_else(|| io::Error::other(format!("link {name} has disappeared")))
    }

    pub(super) async fn set(
        &self,
        link: rtnetlink::LinkMessageBuilder<LinkUnspec>,
    ) -> io::Result<()> {
        let request = self.handle.link().set(link.build());
        request.execute().await.map_err(to_io)
    }

    pub(super) async fn delete(&self, link: &Link) -> io::Result<()> {
        let request = self.handle.link().del_ifindex(link.index);
        ignoring(Errno::NODEV, request.execute().await)
    }

    pub(super) async fn add_address(&self, link: &Link, address: Ipv4Net) -> io::Result<()> {
        let mut request =
            self.handle
                .address()
                .add_ip(link.index, address.addr().into(), address.prefix_len());

        // In a /31, the broadcast address would be the address of one end.
        request
            .message_mut()
            .attributes
            .retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
        ignoring(Errno::EXIST, request.execute().await)
    }

    /// Makes sure that `link` is up, and has `address` and the route to its subnet.
    pub(super) async fn restore(&self, link: &Link, address: Ipv4Net) -> io::Result<()> {
        if !link.is_up {
            self.set(LinkUnspec::new_with_ifindex(link.index).up())
                .await?;
        }
        self.add_address(link, address).await?;

        let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(address.network(), address.prefix_len())
            .output_interface(link.index)
            .scope(RouteScope::Link)
            .pref_source(address.addr())
            .build();
        ignoring(Errno::EXIST, self.handle.route().add(route).execute().await)
    }
}

pub(super) fn to_io(error: rtnetlink::Error) -> io::Error {
    match error {
        rtnetlink::Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other.to_string()),
    }
}

/// Treats the error `harmless` as success.
pub(super) fn ignoring<T: Default>(
    harmless: Errno,
    result: Result<T, rtnetlink::Error>,
) -> io::Result<T> {
    match result.map_err(to_io) {
        Err(error) if Errno::from_io_error(&error) == Some(harmless) => Ok(T::default()),
        result => result,
    }
}
