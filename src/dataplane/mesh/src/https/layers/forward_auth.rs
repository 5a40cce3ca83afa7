//! The layer for the route option `forward-auth`.
//!
//! It sends the head of each request to the *auth service*, and describes the request in
//! `X-Forwarded-*`. A 2xx approves the request. The client gets any other response.

use super::RouteDestination;
use crate::http::layers::Destination;
use crate::http::{
    Exchange, FORWARDED_FOR, FORWARDED_HOST, ProxyError, ReplicaResponse, Service,
    is_identity_header, proxy_response, remove_identity, remove_spellings,
};
use crate::https::request::EdgeRequest;
use crate::routing::RoutingState;
use crate::view::Guard;
use http_body_util::{BodyExt, Limited};
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, EXPECT, FORWARDED, HOST, HeaderMap, HeaderName, HeaderValue,
    PROXY_AUTHORIZATION, SET_COOKIE, TE, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};
use peer_routing::{Frontend, RouteTarget};
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::timeout;

const FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// The auth service gets no body and no upgrade. It could take the last four, which other proxies
/// send, for a description of the request.
static OMITTED_HEADERS: [HeaderName; 10] = [
    CONNECTION,
    CONTENT_LENGTH,
    EXPECT,
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
    FORWARDED,
    HeaderName::from_static("x-original-method"),
    HeaderName::from_static("x-original-uri"),
    HeaderName::from_static("x-original-url"),
];

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The body of an approval is read up to these limits, so that its connection can be reused.
const MAX_DISCARDED_BYTES: usize = 64 * 1024;
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);

type Output = Result<ReplicaResponse, ProxyError>;

/// Forwards only the requests that the route's auth service approves, with the identity that it
/// reports.
pub struct ForwardAuth<S>(pub S);

impl<'a, S> Service<RouteDestination<'a>> for ForwardAuth<S>
where
    S: Service<RouteDestination<'a>, Output = Output> + Service<AuthDestination, Output = Output>,
{
    type Output = Output;

    async fn call(
        &self,
        destination: &mut RouteDestination<'a>,
        exchange: &mut Exchange<'_>,
    ) -> Output {
        let request = destination.request;
        if request
            .rules()
            .is_none_or(|rules| rules.forward_auth.is_none())
        {
            return self.0.call(destination, exchange).await;
        }

        let cookies = match Box::pin(decide(&self.0, request, exchange)).await {
            Decision::Approved { cookies } => cookies,
            Decision::Refused(output) => {
                request.record_refusal(Guard::ForwardAuth);
                return *output;
            }
        };

        let mut response = self.0.call(destination, exchange).await?;
        for cookie in cookies {
            response.response.headers_mut().append(SET_COOKIE, cookie);
        }
        Ok(response)
    }
}

enum Decision {
    /// The request has the user's identity now. The auth service may have renewed its `cookies`.
    Approved { cookies: Vec<HeaderValue> },
    /// The auth service has not approved the request, and the client gets this.
    Refused(Box<Output>),
}

async fn decide(
    replicas: &impl Service<AuthDestination, Output = Output>,
    request: &EdgeRequest,
    exchange: &mut Exchange<'_>,
) -> Decision {
    let approval = match send(replicas, request, exchange).await {
        Ok(approval) if approval.response.status().is_success() => approval,
        other => return Decision::Refused(Box::new(other)),
    };

    // These credentials are for the auth service, and may be valid for all of its sites.
    exchange.head.headers.remove(PROXY_AUTHORIZATION);

    let headers = approval.response.headers();
    let further = request
        .route()
        .map_or(&[][..], |route| &route.rules.auth_headers);
    copy_identity(headers, &mut exchange.head.headers, further);
    let cookies = headers.get_all(SET_COOKIE).iter().cloned().collect();

    if let Ok(response) = proxy_response(exchange, approval, None) {
        let body = Limited::new(response.into_body(), MAX_DISCARDED_BYTES);
        let _ = timeout(DISCARD_TIMEOUT, body.collect()).await;
    }
    Decision::Approved { cookies }
}

/// Returns the response of the auth service.
async fn send(
    replicas: &impl Service<AuthDestination, Output = Output>,
    request: &EdgeRequest,
    exchange: &Exchange<'_>,
) -> Output {
    let failure = |status, reason: &str| ProxyError::new(status, format!("forward-auth: {reason}"));

    let Some(target) = request.served().and_then(|served| served.auth_target) else {
        return Err(failure(
            StatusCode::SERVICE_UNAVAILABLE,
            "the service is unknown",
        ));
    };
    let Some(head) = describe(request, &exchange.head) else {
        return Err(failure(
            StatusCode::BAD_REQUEST,
            "the request's URL is invalid",
        ));
    };
    let mut subrequest = exchange.subrequest(head);
    let mut destination = AuthDestination {
        target,
        client_ip: request.client_ip,
    };

    match timeout(
        RESPONSE_TIMEOUT,
        replicas.call(&mut destination, &mut subrequest),
    )
    .await
    {
        Ok(Ok(response)) if response.response.status().is_informational() => Err(failure(
            StatusCode::BAD_GATEWAY,
            "the service switched protocols",
        )),
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) => Err(failure(error.status, &error.reason)),
        Err(_) => Err(failure(
            StatusCode::GATEWAY_TIMEOUT,
            "the service did not respond",
        )),
    }
}

/// Returns the request for the auth service. `original` has been rewritten for the replica.
fn describe(request: &EdgeRequest, original: &Parts) -> Option<Parts> {
    let (mut head, ()) = Request::new(()).into_parts();
    head.uri = request.route()?.rules.auth_uri.clone()?;
    // The client may get the response, which must then have no body either.
    if original.method == Method::HEAD {
        head.method = Method::HEAD;
    }

    head.headers = original.headers.clone();
    remove_identity(&mut head.headers);
    for name in &OMITTED_HEADERS {
        head.headers.remove(name);
    }

    let host = match original.uri.authority() {
        Some(authority) => authority.as_str().parse().ok()?,
        None => original.headers.get(HOST)?.clone(),
    };
    let prefix = request.stripped_prefix().unwrap_or_default();
    let uri = format!("{prefix}{}", original.uri.path_and_query()?);

    // These replace what a trusted proxy may have passed on from its client.
    let headers = &mut head.headers;
    headers.insert(HOST, host.clone());
    headers.insert(FORWARDED_HOST, host);
    headers.insert(FORWARDED_URI, uri.try_into().ok()?);
    headers.insert(FORWARDED_METHOD, original.method.as_str().parse().ok()?);

    let client_ip = HeaderValue::try_from(request.client_ip.to_string()).ok()?;
    headers.insert(FORWARDED_FOR, client_ip.clone());
    headers.insert(REAL_IP, client_ip);
    Some(head)
}

/// Copies the identity headers and the `further` ones from an approval. The client's own `further`
/// headers are removed even if the approval has none.
fn copy_identity(from: &HeaderMap, to: &mut HeaderMap, further: &[HeaderName]) {
    for name in further {
        remove_spellings(to, name);
    }

    let is_copied = |name: &&HeaderName| is_identity_header(name) || further.contains(name);
    for name in from.keys().filter(is_copied) {
        to.remove(name);
        for value in from.get_all(name) {
            to.append(name, value.clone());
        }
    }
}

/// The replicas of an auth service.
pub struct AuthDestination {
    target: RouteTarget,
    client_ip: IpAddr,
}

impl Destination for AuthDestination {
    fn frontend(&self) -> Frontend {
        self.target.into()
    }

    fn current_frontend(&self, _: &RoutingState) -> Option<Frontend> {
        None
    }

    fn is_h2(&self) -> bool {
        false
    }

    fn client_ip(&self) -> IpAddr {
        self.client_ip
    }

    fn body_timeout(&self) -> Duration {
        Duration::MAX
    }
}
