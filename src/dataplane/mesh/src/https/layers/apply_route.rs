//! The layer that carries out the [`Action`] of a request's route.

use crate::http::layers::Destination;
use crate::http::{Exchange, ProxyResult, Service, reply};
use crate::https::request::{Action, EdgeRequest, Forward};
use crate::routing::RoutingState;
use peer_model::spec::AppProtocol;
use peer_routing::Frontend;
use std::net::IpAddr;
use std::time::Duration;

/// Responds to a request that goes to no replica. Passes any other request on, without forged
/// headers and with the replica's path.
pub struct ApplyRoute<S>(pub S);

impl<S> Service<EdgeRequest> for ApplyRoute<S>
where
    S: for<'a> Service<RouteDestination<'a>, Output = ProxyResult>,
{
    type Output = ProxyResult;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResult {
        let forward = match &request.action {
            Action::Forward(forward) => forward,
            Action::Redirect(location) => return Ok(reply::redirect(location.clone())),
            Action::Challenge(answer) => return Ok(reply::challenge(answer.clone())),
            Action::ReportHealthy => return Ok(reply::healthy()),
            Action::Refuse(refusal) => return Err((*refusal).into()),
        };
        request.sanitize(&mut exchange.head)?;

        let mut destination = RouteDestination { request, forward };
        self.0.call(&mut destination, exchange).await
    }
}

/// The replicas of a route.
pub struct RouteDestination<'a> {
    /// The request's route and client.
    pub request: &'a EdgeRequest,
    /// The route's settings for forwarding.
    pub forward: &'a Forward,
}

impl Destination for RouteDestination<'_> {
    fn frontend(&self) -> Frontend {
        self.forward.frontend
    }

    /// A change of the route's target or options replaces its frontend. That must not fail the
    /// requests that have already found the route.
    fn current_frontend(&self, routing: &RoutingState) -> Option<Frontend> {
        let earlier = self.request.served()?;
        let table = routing.table();
        let current = table.hosts.owner_of(&earlier.route)?;

        // The request has been rewritten for the earlier service and protocol.
        let h2 = current.route.proxy()?.options.protocol == AppProtocol::H2c;
        if current.service != earlier.service || h2 != self.is_h2() {
            return None;
        }
        current.frontend()
    }

    fn is_h2(&self) -> bool {
        self.forward.proxy.options.protocol == AppProtocol::H2c
    }

    fn client_ip(&self) -> IpAddr {
        self.request.client_ip
    }

    /// On a route, a body times out only if it stalls.
    fn body_timeout(&self) -> Duration {
        Duration::MAX
    }
}
