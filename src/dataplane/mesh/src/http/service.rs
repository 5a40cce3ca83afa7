//! The interface between the layers of the HTTP proxy. [`crate::stack`] composes them.
//!
//! Unlike tower's `Service`, a layer borrows the request and its own state. It therefore needs no
//! clone and no boxed future, and the request is not copied into the future of each layer.

use super::discard::is_discardable;
use super::metered::Download;
use super::reply::ProxyError;
use super::response_body::ResponseBody;
use super::upload::Upload;
use super::usage::{PrefetchedBody, RequestUsage, Ticket};
use super::{ClientInfo, ProxyContext};
use crate::routing::RoutingState;
use hyper::http::request::Parts;
use hyper::{Request, Response};
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;

/// A response for the client, from a replica or from the proxy.
pub type ProxyResponse = Response<ResponseBody>;
/// A response for the client, or the reason why the proxy has none.
pub type ProxyResult = Result<ProxyResponse, ProxyError>;

/// A layer together with all layers below it, for requests whose target is a `T`.
pub trait Service<T>: Sync {
    /// What the layer above receives.
    type Output;

    /// Handles one request. The future is dropped if the client gives up.
    fn call(
        &self,
        target: &mut T,
        exchange: &mut Exchange<'_>,
    ) -> impl Future<Output = Self::Output> + Send;
}

/// One request on its way through the layers.
pub struct Exchange<'a> {
    /// The resources of the proxy.
    pub context: &'a ProxyContext,
    /// The connection on which the request has arrived.
    pub client: &'a Arc<ClientInfo>,
    /// The request's head, with the changes of the layers so far.
    pub head: Parts,
    /// The request's body, until the layer that forwards it takes it.
    pub body: Upload,
    pub(super) admission: AdmissionState,
}

/// Whether the memory limits allow a request.
pub(super) enum AdmissionState {
    /// The request may still have to wait for its turn.
    Pending(Ticket),
    /// The request counts against its connection.
    Admitted(Arc<RequestUsage>),
    /// The request gets an error response, which is not counted.
    Refused,
}

impl<'a> Exchange<'a> {
    /// Starts an exchange. `ticket` is `None` if the request was refused on arrival.
    pub fn new(
        context: &'a ProxyContext,
        client: &'a Arc<ClientInfo>,
        request: Request<PrefetchedBody>,
        ticket: Option<Ticket>,
    ) -> Self {
        let may_discard = is_discardable(&request);
        let (head, body) = request.into_parts();

        Self {
            context,
            client,
            body: Upload::new(body, head.version, may_discard),
            head,
            admission: ticket.map_or(AdmissionState::Refused, AdmissionState::Pending),
        }
    }

    /// Starts a request of the proxy itself, without a body. Its memory counts as this one's.
    pub fn subrequest(&self, head: Parts) -> Self {
        let usage = self.usage().cloned();

        Self {
            context: self.context,
            client: self.client,
            head,
            body: Upload::empty(),
            admission: usage.map_or(AdmissionState::Refused, AdmissionState::Admitted),
        }
    }

    /// Returns the record of the request's memory, if the request has been admitted.
    pub(super) fn usage(&self) -> Option<&Arc<RequestUsage>> {
        match &self.admission {
            AdmissionState::Admitted(usage) => Some(usage),
            AdmissionState::Pending(_) | AdmissionState::Refused => None,
        }
    }

    /// Ends the exchange. An admitted request counts until the body of `response` has been sent.
    pub fn finish(self, response: ProxyResponse) -> Response<Download> {
        let usage = match self.admission {
            AdmissionState::Admitted(usage) => Some(usage),
            AdmissionState::Pending(_) | AdmissionState::Refused => None,
        };
        response.map(|body| Download { body, usage })
    }
}

/// What the requests of one client connection share.
pub struct Connection<H> {
    /// The resources of the proxy.
    pub context: Arc<ProxyContext>,
    /// Describes the client.
    pub client: Arc<ClientInfo>,
    /// Handles the requests.
    pub handler: H,
}

/// The receiver of one client connection's requests.
pub trait Handler: Sized + Send + Sync + 'static {
    /// Returns the response to `request`. `ticket` is `None` if it was refused on arrival.
    fn handle(
        connection: Arc<Connection<Self>>,
        request: Request<PrefetchedBody>,
        ticket: Option<Ticket>,
    ) -> impl Future<Output = Response<Download>> + Send + 'static;

    /// Records that hyper has refused a request head, and has closed the connection.
    fn record_invalid_head(&self, routing: &RoutingState, client: IpAddr, error: &dyn Display);
}
