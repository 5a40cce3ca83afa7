//! The layers that only a published HTTP port has, and a route does not.

use super::Destination;
use crate::http::reply::ErrorSubject;
use crate::http::{Exchange, ProxyResult, Service};
use crate::routing::RoutingState;
use peer_model::spec::AppProtocol;
use peer_routing::{Frontend, Port};
use std::net::IpAddr;
use std::time::Duration;

/// Time limit for receiving a body that is being buffered.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The target of a request that goes to the port on which it has arrived.
pub struct PublishedPort;

/// Starts the text of an error with the port's number.
pub struct NamePort<S>(pub S);

impl<S: Service<PublishedPort, Output = ProxyResult>> Service<PublishedPort> for NamePort<S> {
    type Output = ProxyResult;

    async fn call(&self, target: &mut PublishedPort, exchange: &mut Exchange<'_>) -> ProxyResult {
        let mut result = self.0.call(target, exchange).await;

        if let Err(error) = &mut result
            && error.subject == ErrorSubject::Forwarding
        {
            let (_, number) = exchange.client.port;
            error.reason = format!("port {number}: {}", error.reason).into();
        }
        result
    }
}

/// Sends a request to the replicas of its port.
pub struct RouteToPort<S>(pub S);

impl<S: Service<PortDestination, Output = ProxyResult>> Service<PublishedPort> for RouteToPort<S> {
    type Output = ProxyResult;

    async fn call(&self, _: &mut PublishedPort, exchange: &mut Exchange<'_>) -> ProxyResult {
        let port = exchange.client.port;
        let mut destination = PortDestination {
            port,
            protocol: exchange.context.routing.options(port).protocol,
            client_ip: exchange.client.remote_addr.ip(),
        };

        self.0.call(&mut destination, exchange).await
    }
}

/// The replicas of a published port.
pub struct PortDestination {
    port: Port,
    protocol: AppProtocol,
    client_ip: IpAddr,
}

impl Destination for PortDestination {
    fn frontend(&self) -> Frontend {
        Frontend::Port(self.port)
    }

    /// A port keeps its frontend.
    fn current_frontend(&self, _: &RoutingState) -> Option<Frontend> {
        None
    }

    fn is_h2(&self) -> bool {
        self.protocol == AppProtocol::H2c
    }

    fn client_ip(&self) -> IpAddr {
        self.client_ip
    }

    fn body_timeout(&self) -> Duration {
        BODY_TIMEOUT
    }
}
