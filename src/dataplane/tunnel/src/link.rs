//! Creation and inspection of the tunnel's network device.

use crate::{DEVICE, context};
use futures_util::TryStreamExt;
use peer_linux::namespace::Namespace;
use peer_model::networks::NETWORK_MTU;
use rtnetlink::packet_route::link::{
    InfoData, InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use rtnetlink::{Handle, LinkUnspec};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::pin::pin;

/// The maximum number of segments in a packet that the kernel passes to the device.
pub const MAX_SEGMENTS: usize = 128;

/// The state of the device.
pub struct Link {
    /// The interface index in the router's namespace.
    pub index: u32,
    /// The device type.
    pub kind: Option<InfoKind>,
    /// The settings that are specific to the type.
    pub data: Option<InfoData>,
    /// The Ethernet address. It is empty if the type has none.
    pub address: Vec<u8>,
    /// True if the device is up and has the right MTU.
    pub is_ready: bool,
}

impl From<LinkMessage> for Link {
    fn from(message: LinkMessage) -> Self {
        let is_up = message.header.flags.contains(LinkFlags::Up);
        let has_mtu = message
            .attributes
            .contains(&LinkAttribute::Mtu(NETWORK_MTU.into()));
        let mut link = Self {
            index: message.header.index,
            kind: None,
            data: None,
            address: Vec::new(),
            is_ready: is_up && has_mtu,
        };

        for attribute in message.attributes {
            match attribute {
                LinkAttribute::Address(address) => link.address = address,
                LinkAttribute::LinkInfo(infos) => {
                    for info in infos {
                        match info {
                            LinkInfo::Kind(kind) => link.kind = Some(kind),
                            LinkInfo::Data(data) => link.data = Some(data),
                            _ => {}
                        }
                    }
                }
                _ => {}
            }
        }

        link
    }
}

/// Routing netlink connections to the host's and the router's namespace.
pub struct Links {
    host: Handle,
    /// The connection to the router's namespace.
    pub router: Handle,
    namespace: Namespace,
}

impl Links {
    /// Connects to the calling thread's namespace and to `router`.
    pub fn open(router: &Namespace) -> io::Result<Self> {
        Ok(Self {
            host: connect()?,
            router: router.run(connect)?,
            namespace: router.clone(),
        })
    }

    /// Returns the device, if it exists.
    pub async fn find(&self) -> io::Result<Option<Link>> {
        let mut links = pin!(self.router.link().dump().match_name(DEVICE).execute());
        match links.try_next().await {
            Ok(message) => Ok(message.map(Link::from)),
            Err(error) if has_code(&error, Errno::NODEV) => Ok(None),
            Err(error) => Err(failed("inspect the tunnel device", error)),
        }
    }

    /// Returns the device, which must exist.
    pub async fn require(&self) -> io::Result<Link> {
        self.find()
            .await?
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the tunnel device was deleted"))
    }

    /// Replaces any existing device. The request comes from the host's namespace, so the kernel
    /// opens the device's socket there. Fails with [`io::ErrorKind::Unsupported`] if the kernel
    /// lacks the device type.
    pub async fn create(&self, mut message: LinkMessage) -> io::Result<()> {
        self.delete().await?;

        let move_to_router = LinkAttribute::NetNsFd(self.namespace.as_fd().as_raw_fd());
        message.attributes.push(move_to_router);
        match self.host.link().add(message).execute().await {
            Ok(()) => Ok(()),
            Err(error) if has_code(&error, Errno::OPNOTSUPP) => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the kernel lacks the tunnel's device type: load its module",
            )),
            Err(error) => Err(failed("create the tunnel device", error)),
        }
    }

    /// Deletes the device, if it exists.
    pub async fn delete(&self) -> io::Result<()> {
        let Some(link) = self.find().await? else {
            return Ok(());
        };

        self.router
            .link()
            .del_ifindex(link.index)
            .execute()
            .await
            .map_err(|error| failed("delete the tunnel device", error))
    }

    /// Sets the device's MTU and brings it up, unless that is already done.
    pub async fn bring_up(&self) -> io::Result<()> {
        let link = self.require().await?;
        if link.is_ready {
            return Ok(());
        }

        let settings = LinkUnspec::new_with_ifindex(link.index)
            .mtu(NETWORK_MTU.into())
            .append_attribute(LinkAttribute::GsoMaxSegs(MAX_SEGMENTS as u32))
            .up();
        let request = self.router.link().set(settings.build());
        request
            .execute()
            .await
            .map_err(|error| failed("bring up the tunnel device", error))
    }
}

/// Connects to the calling thread's namespace.
fn connect() -> io::Result<Handle> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    tokio::spawn(connection);
    Ok(handle)
}

/// Returns true if the kernel rejected a request with `code`.
pub fn has_code(error: &rtnetlink::Error, code: Errno) -> bool {
    let rtnetlink::Error::NetlinkError(message) = error else {
        return false;
    };
    message.to_io().raw_os_error() == Some(code.raw_os_error())
}

/// Converts a netlink error, and names the action that failed.
pub fn failed(action: &str, error: rtnetlink::Error) -> io::Error {
    match error {
        rtnetlink::Error::NetlinkError(message) => context(action, message.to_io()),
        other => context(action, io::Error::other(other)),
    }
}
