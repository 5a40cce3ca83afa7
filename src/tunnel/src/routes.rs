//! The router's routes into the tunnel.
//!
//! They have their own protocol number and metric, so they never replace or remove other routes.

use crate::link::{failed, has_code};
use crate::{changed, removed};
use futures_util::TryStreamExt;
use ipnet::Ipv4Net;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMetric, RouteProtocol, RouteScope,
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
        let mut dump = pin!(
            self.router
                .route()
                .get(RouteMessageBuilder::<Ipv4Addr>::new().build())
                .execute()
        );
        while let Some(message) = dump
            .try_next()
            .await
            .map_err(|error| failed("list the router's routes", error))?
        {
            if message.header.protocol != PROTOCOL
                || !message.attributes.contains(&RouteAttribute::Oif(device))
            {
                continue;
            }
            let (mut destination, mut route) = (Ipv4Addr::UNSPECIFIED, Route::default());
            for attribute in message.attributes {
                match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet(address)) => {
                        destination = address
                    }
                    RouteAttribute::Gateway(RouteAddress::Inet(address)) => {
                        route.gateway = Some(address)
                    }
                    RouteAttribute::Metrics(metrics) => {
                        route.mtu = metrics.iter().find_map(|metric| match metric {
                            RouteMetric::Mtu(mtu) => Some(*mtu),
                            _ => None,
                        });
                    }
                    _ => {}
                }
            }
            if let Ok(prefix) = Ipv4Net::new(destination, message.header.destination_prefix_length)
            {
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
        let builder = |prefix: Ipv4Net| {
            RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(prefix.addr(), prefix.prefix_len())
                .output_interface(device)
                .protocol(PROTOCOL)
                .priority(METRIC)
        };
        let mut result = Ok(());
        for (prefix, route) in changed(&self.installed, &desired) {
            let mut message = match route.gateway {
                Some(gateway) => builder(prefix).gateway(gateway).onlink().build(),
                None => builder(prefix).scope(RouteScope::Link).build(),
            };
            message.attributes.extend(
                route
                    .mtu
                    .map(|mtu| RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)])),
            );
            if let Err(error) = self.router.route().add(message).replace().execute().await {
                result = result.and(Err(failed(
                    &format!("route {prefix} into the tunnel"),
                    error,
                )));
            }
        }
        for prefix in removed(&self.installed, &desired) {
            // This scope matches a route of any scope.
            let message = builder(prefix).scope(RouteScope::NoWhere).build();
            if let Err(error) = self.router.route().del(message).execute().await
                && !has_code(&error, Errno::SRCH)
            {
                result = result.and(Err(failed(&format!("remove the route to {prefix}"), error)));
            }
        }
        self.installed = desired;
        result
    }
}
