//! The general layers of the HTTP proxy. [`crate::stack`] shows their order.

mod admit;
mod count;
mod destination;
mod dispatch;
mod errors;
mod finish;
mod forward;
mod port;
mod retry;
mod translate;
mod validate;

pub use admit::Admit;
pub use count::CountAttempt;
pub use destination::Destination;
pub use errors::{RenderError, ReportError};
pub use finish::FinishResponse;
pub use forward::Forward;
pub use port::{NamePort, PublishedPort, RouteToPort};
pub use retry::Retry;
pub use translate::Translate;
pub use validate::Validate;
