//! The routes into the tunnel, in the network namespace that connects this node to the others.
//!
//! They have their own protocol number and metric, so they never replace or remove other routes.

use crate::link::{failed, has_code};
use crate::{changed, removed};
use futures_util::TryStreamExt;
use ipnet::Ipv4Net;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
};
use rtnetlink::{Handle, RouteMessageBuilder};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::pin::pin;

/// A number that `/etc/iproute2/rt_protos` does not assign.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(117);
const METRIC: u32 = 10;

/// The attributes of a route into the tunnel.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Route {
    /// The next hop. Only VXLAN needs one.
    pub gateway: Option<Ipv4Addr>,
    /// The path MTU, if it is below the device's.
    pub mtu: Option<u32>,
}

/// The installed routes.
pub struct Routes {
    router: Handle,
    installed: BTreeMap<Ipv4Net, Route>,
}

impl Routes {
    /// Creates an empty cache for the namespace of `router`.
    pub fn new(router: Handle) -> Self {
        Self {
            router,
            installed: BTreeMap::new(),
        }
    }

    /// Reads the routes of the device with this index from the kernel.
    pub async fn reload(&mut self, device: u32) -> io::Result<()> {
        self.installed.clear();

        let request = self.router.route().dump().match_family(AddressFamily::Inet);
        let mut dump = pin!(request.execute());
        while let Some(message) = dump
            .try_next()
            .await
            .map_err(|error| failed("list the router's routes", error))?
        {
            if let Some((prefix, route)) = decode_route(message, device) {
                self.installed.insert(prefix, route);
            }
        }

        Ok(())
    }

    /// Makes the installed routes equal to `desired`. A rejected route does not block the others.
    pub async fn update(
        &mut self,
        device: u32,
        desired: BTreeMap<Ipv4Net, Route>,
    ) -> io::Result<()> {
        let mut result = Ok(());
        for (prefix, route) in changed(&self.installed, &desired) {
            let added = self.add(device, prefix, route).await;
            result = result.and(added);
        }
        for prefix in removed(&self.installed, &desired) {
            let deleted = self.delete(device, prefix).await;
            result = result.and(deleted);
        }

        self.installed = desired;
        result
    }

    /// Adds or replaces the route to `prefix`.
    async fn add(&self, device: u32, prefix: Ipv4Net, route: Route) -> io::Result<()> {
        let builder = route_builder(device, prefix);
        let mut message = match route.gateway {
            Some(gateway) => builder.gateway(gateway).onlink().build(),
            None => builder.scope(RouteScope::Link).build(),
        };
        if let Some(mtu) = route.mtu {
            let metrics = vec![RouteMetric::Mtu(mtu)];
            message.attributes.push(RouteAttribute::Metrics(metrics));
        }

        let request = self.router.route().replace(message);
        request
            .execute()
            .await
            .map_err(|error| failed(&format!("route {prefix} into the tunnel"), error))
    }

    /// Deletes the route to `prefix`, if it exists.
    async fn delete(&self, device: u32, prefix: Ipv4Net) -> io::Result<()> {
        // This scope matches a route of any scope.
        let message = route_builder(device, prefix)
            .scope(RouteScope::Nowhere)
            .build();

        match self.router.route().del(message).execute().await {
            Err(error) if !has_code(&error, Errno::SRCH) => {
                Err(failed(&format!("remove the route to {prefix}"), error))
            }
            _ => Ok(()),
        }
    }
}

/// Starts a message about the tunnel's route to `prefix`.
fn route_builder(device: u32, prefix: Ipv4Net) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new_static()
        .destination_prefix(prefix.addr(), prefix.prefix_len())
        .output_interface(device)
        .protocol(PROTOCOL)
        .priority(METRIC)
}

/// Decodes a dumped route. Returns `None` unless it is one of the tunnel's routes on `device`.
fn decode_route(message: RouteMessage, device: u32) -> Option<(Ipv4Net, Route)> {
    let is_on_device = message.attributes.contains(&RouteAttribute::Oif(device));
    if message.header.protocol != PROTOCOL || !is_on_device {
        return None;
    }

    let mut destination = Ipv4Addr::UNSPECIFIED;
    let mut route = Route::default();
    for attribute in message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => destination = address,
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => route.gateway = Some(address),
            RouteAttribute::Metrics(metrics) => {
                route.mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }

    let prefix = Ipv4Net::new(destination, message.header.destination_prefix_length).ok()?;
    Some((prefix, route))
}
