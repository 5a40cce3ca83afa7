//! Turns alerts into the messages of webhooks. [`peer_model::alerts`] defines the terms of alerts,
//! and the glossary in `ARCHITECTURE.md` defines the common terms.
//!
//! - `tracker` decides when an incident fires and when it is resolved. It performs no I/O.
//! - `destination` decides what the service behind a receiver can be sent.
//! - `format` renders a message for each type of receiver.
//! - `webhook` posts it.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod destination;
mod format;
mod tracker;
mod webhook;

pub use destination::Destination;
pub use tracker::{Tracker, status_of};
pub use webhook::{DeliveryError, WebhookUrl, send};
