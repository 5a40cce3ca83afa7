//! The layer that reports the client's URL to the replica.

use super::RouteDestination;
use crate::http::{Exchange, FORWARDED_PREFIX, FORWARDED_PROTO, Service};
use hyper::header::HeaderValue;

/// Sets `X-Forwarded-Proto` and `X-Forwarded-Prefix`. It must follow the removal of hop-by-hop
/// headers, so that a client cannot remove them by listing them in `Connection`.
pub struct DescribeUrl<S>(pub S);

impl<'a, S: Service<RouteDestination<'a>>> Service<RouteDestination<'a>> for DescribeUrl<S> {
    type Output = S::Output;

    async fn call(
        &self,
        destination: &mut RouteDestination<'a>,
        exchange: &mut Exchange<'_>,
    ) -> S::Output {
        let request = destination.request;
        let headers = &mut exchange.head.headers;

        let scheme = if request.is_secure { "https" } else { "http" };
        headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme));

        if let Some(prefix) = request.stripped_prefix()
            && let Ok(prefix) = HeaderValue::from_str(prefix)
        {
            headers.insert(FORWARDED_PREFIX, prefix);
        }

        self.0.call(destination, exchange).await
    }
}
