//! The layers of the HTTP proxy, in the order in which a request passes them.
//!
//! A layer is a [`Service`] that wraps the next one. It can change the request, respond by itself,
//! or change the response on its way back. A stack has no state and no size, and all its calls are
//! static.
//!
//! A layer also receives the request's *target*, which is what routing has found so far. Its type
//! changes at the layers that route, so a layer compiles only where its inputs exist.
//!
//! To add an option of a route, write a layer in `https/layers`, and list it in [`route_stack`].
//! [`Hsts`] is an example that changes a response, and [`LimitBody`] one that changes a request.

use crate::http::layers::{
    Admit, CountAttempt, FinishResponse, Forward, NamePort, PublishedPort, RenderError,
    ReportError, Retry, RouteToPort, Translate, Validate,
};
use crate::http::{
    ClientInfo, Connection, Download, Exchange, Handler, PrefetchedBody, ProxyContext,
    ProxyResponse, Service, Ticket,
};
use crate::https::layers::{
    AllowClients, ApplyRoute, BasicAuth, Compress, CountResponse, DescribeUrl, ErrorPage,
    ForwardAuth, HideInternals, Hsts, LimitBody, LimitRate, Maintenance, SetHeaders,
};
use crate::https::log_refused_connection;
use crate::https::request::{EdgeClient, EdgeRequest};
use crate::routing::RoutingState;
use hyper::{Request, Response};
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;

/// Nests layers: `layers![A, B, C]` is `A(B(C))`.
macro_rules! layers {
    ($last:expr $(,)?) => { $last };
    ($first:expr, $($rest:expr),+ $(,)?) => { $first(layers![$($rest),+]) };
}

/// Returns the layers of a published port that balances HTTP requests.
fn port_stack() -> impl Service<PublishedPort, Output = ProxyResponse> {
    layers![
        FinishResponse,
        // Below this layer, a request can fail with a `ProxyError`.
        RenderError,
        ReportError,
        NamePort,
        Admit,
        Validate,
        // Below this layer, the target is a `PortDestination`.
        RouteToPort,
        Translate,
        // Below this layer, the target is a `Dispatch` to one replica.
        Retry,
        CountAttempt,
        Forward,
    ]
}

/// Returns the layers of the HTTP and HTTPS ports, for a request whose route has been looked up.
fn route_stack() -> impl Service<EdgeRequest, Output = ProxyResponse> {
    layers![
        CountResponse,
        Hsts,
        SetHeaders,
        FinishResponse,
        Compress,
        // Below this layer, a request can fail with a `ProxyError`.
        RenderError,
        ErrorPage,
        HideInternals,
        ReportError,
        Admit,
        Validate,
        AllowClients,
        Maintenance,
        LimitRate,
        // Only the requests for a replica pass this layer. Their target is a `RouteDestination`.
        ApplyRoute,
        LimitBody,
        Translate,
        DescribeUrl,
        // These follow `Translate`, so that `Connection` cannot remove the headers that they set.
        BasicAuth,
        ForwardAuth,
        // Below this layer, the target is a `Dispatch` to one replica.
        Retry,
        CountAttempt,
        Forward,
    ]
}

/// The stack that serves one client connection.
///
/// With a [`Handler`] for each stack, hyper's server would be compiled twice.
pub enum Stack {
    /// See [`port_stack`].
    Port,
    /// See [`route_stack`].
    Routes(EdgeClient),
}

impl Handler for Stack {
    async fn handle(
        connection: Arc<Connection<Self>>,
        request: Request<PrefetchedBody>,
        ticket: Option<Ticket>,
    ) -> Response<Download> {
        let context = &connection.context;
        let client = &connection.client;

        match &connection.handler {
            Self::Port => {
                let mut exchange = Exchange::new(context, client, request, ticket);
                let response = port_stack().call(&mut PublishedPort, &mut exchange).await;
                exchange.finish(response)
            }
            Self::Routes(edge_client) => {
                let (mut target, request) = find_route(context, client, edge_client, request);
                let mut exchange = Exchange::new(context, client, request, ticket);
                let response = route_stack().call(&mut target, &mut exchange).await;
                exchange.finish(response)
            }
        }
    }

    fn record_invalid_head(&self, routing: &RoutingState, client: IpAddr, error: &dyn Display) {
        match self {
            Self::Port => {}
            Self::Routes(_) => log_refused_connection(&routing.table().edge, client, error),
        }
    }
}

/// Looks up the route of `request`. It takes and returns the request, because a borrow in an async
/// function would keep a second copy of it in the task of every stream.
fn find_route(
    context: &ProxyContext,
    client: &ClientInfo,
    edge_client: &EdgeClient,
    request: Request<PrefetchedBody>,
) -> (EdgeRequest, Request<PrefetchedBody>) {
    let sender = client.remote_addr.ip();
    let target = EdgeRequest::new(&context.routing, edge_client, sender, &request);
    (target, request)
}
