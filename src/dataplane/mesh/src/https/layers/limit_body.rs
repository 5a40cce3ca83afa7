//! The layer for the route option `max-body`.

use super::RouteDestination;
use crate::http::{Exchange, Service};

/// Makes a body fail when it exceeds the route's limit. The lookup of the route has already refused
/// a body whose declared length does.
pub struct LimitBody<S>(pub S);

impl<'a, S: Service<RouteDestination<'a>>> Service<RouteDestination<'a>> for LimitBody<S> {
    type Output = S::Output;

    async fn call(
        &self,
        destination: &mut RouteDestination<'a>,
        exchange: &mut Exchange<'_>,
    ) -> S::Output {
        if let Some(max_bytes) = destination.forward.proxy.max_body {
            exchange.body.set_limit(max_bytes);
        }

        self.0.call(destination, exchange).await
    }
}
