//! The layers that only the requests to HTTP routes pass. [`crate::stack`] shows their order.

mod apply_route;
mod count_response;
mod describe_url;
mod hide_internals;
pub mod hsts;
mod limit_body;

pub use apply_route::{ApplyRoute, RouteDestination};
pub use count_response::CountResponse;
pub use describe_url::DescribeUrl;
pub use hide_internals::HideInternals;
pub use hsts::Hsts;
pub use limit_body::LimitBody;
