//! Turns alerts into the messages of webhooks. [`peer_model::alert`] defines the terms.
//!
//! - `tracker` decides when an incident fires and when it is resolved. It performs no I/O.
//! - `format` renders a message for each type of receiver.
//! - `webhook` posts it.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod format;
mod tracker;
mod webhook;

pub use tracker::{Tracker, status_of};
pub use webhook::{DeliveryError, WebhookUrl, send};
