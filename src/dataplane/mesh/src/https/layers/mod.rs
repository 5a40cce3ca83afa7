//! The layers that only the requests to HTTP routes pass. [`crate::stack`] shows their order.

mod allow;
mod apply_route;
mod basic_auth;
mod compress;
mod count_response;
mod describe_url;
mod error_page;
mod forward_auth;
mod hide_internals;
pub mod hsts;
mod limit_body;
mod limit_rate;
mod maintenance;
mod set_headers;

pub use allow::AllowClients;
pub use apply_route::{ApplyRoute, RouteDestination};
pub use basic_auth::BasicAuth;
pub use compress::Compress;
pub use count_response::CountResponse;
pub use describe_url::DescribeUrl;
pub use error_page::ErrorPage;
pub use forward_auth::ForwardAuth;
pub use hide_internals::HideInternals;
pub use hsts::Hsts;
pub use limit_body::LimitBody;
pub use limit_rate::LimitRate;
pub use maintenance::Maintenance;
pub use set_headers::SetHeaders;
