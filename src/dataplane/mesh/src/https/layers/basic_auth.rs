//! The layer for the route option `basic-auth`.

use super::RouteDestination;
use crate::http::{Exchange, ProxyError, Service};
use crate::https::request::EdgeRequest;
use crate::routing::{Login, RoutingState, UserList, Verdict};
use crate::view::Guard;
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue, WWW_AUTHENTICATE};
use peer_model::spec::RouteFile;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const FORWARDED_USER: HeaderName = HeaderName::from_static("x-forwarded-user");
const CHALLENGE: &str = r#"Basic realm="Restricted", charset="UTF-8""#;
/// How long a request waits for a worker to receive the key of a new secret.
const SECRET_WAIT: Duration = Duration::from_secs(3);

/// Refuses a request without a valid password. The replica gets the user's name in its place.
pub struct BasicAuth<S>(pub S);

impl<'a, S, T> Service<RouteDestination<'a>> for BasicAuth<S>
where
    S: Service<RouteDestination<'a>, Output = Result<T, ProxyError>>,
{
    type Output = S::Output;

    async fn call(
        &self,
        destination: &mut RouteDestination<'a>,
        exchange: &mut Exchange<'_>,
    ) -> S::Output {
        let request = destination.request;

        if request
            .rules()
            .is_some_and(|rules| rules.basic_auth.is_some())
            && let Err(error) = Box::pin(authenticate(request, exchange)).await
        {
            request.record_refusal(Guard::BasicAuth);
            return Err(error);
        }
        self.0.call(destination, exchange).await
    }
}

async fn authenticate(
    request: &EdgeRequest,
    exchange: &mut Exchange<'_>,
) -> Result<(), ProxyError> {
    let headers = &mut exchange.head.headers;
    let login = headers
        .remove(AUTHORIZATION)
        .and_then(|it| Login::parse(&it));
    let login = login.ok_or_else(|| unauthorized("this site needs a user name and a password"))?;

    let users = users_of(request, &exchange.context.routing).await?;
    match users.check(login, request.client_ip).await {
        Verdict::Accepted(user) => {
            headers.insert(FORWARDED_USER, user);
            Ok(())
        }
        Verdict::Refused => Err(unauthorized("the user name or the password is wrong")),
        Verdict::Busy => {
            let reason = "too many passwords are waiting for their check: try again";
            Err(ProxyError::new(StatusCode::TOO_MANY_REQUESTS, reason))
        }
    }
}

async fn users_of(
    request: &EdgeRequest,
    routing: &RoutingState,
) -> Result<Arc<UserList>, ProxyError> {
    if let Some(users) = request.route().and_then(|route| route.rules.users.clone()) {
        return Ok(users);
    }

    if let Some(file) = request.rules().and_then(|rules| rules.user_file())
        && let Ok(users) = timeout(SECRET_WAIT, wait_for_users(&file, routing)).await
    {
        return Ok(users);
    }
    let reason = "this node cannot read the secret of basic-auth";
    Err(ProxyError::new(StatusCode::SERVICE_UNAVAILABLE, reason))
}

async fn wait_for_users(file: &RouteFile, routing: &RoutingState) -> Arc<UserList> {
    loop {
        let changed = routing.next_table_change();
        if let Some(users) = routing.routes().users(file) {
            return users;
        }
        changed.await;
    }
}

fn unauthorized(reason: &'static str) -> ProxyError {
    let challenge = HeaderValue::from_static(CHALLENGE);
    ProxyError::new(StatusCode::UNAUTHORIZED, reason).with_header(WWW_AUTHENTICATE, challenge)
}
