//! The result of routing, as the layers that forward a request see it.

use crate::routing::RoutingState;
use peer_routing::Frontend;
use std::net::IpAddr;
use std::time::Duration;

/// The replicas to which one request may go, and how it is sent to them.
pub trait Destination: Send + Sync {
    /// Returns the frontend that selects the replica.
    fn frontend(&self) -> Frontend;

    /// Returns the frontend to use if the last one has no replica left, because a newer route table
    /// may have replaced it.
    fn current_frontend(&self, routing: &RoutingState) -> Option<Frontend>;

    /// Returns true if the replicas use h2c.
    fn is_h2(&self) -> bool;

    /// Returns the address that selects the replica of a sticky frontend.
    fn client_ip(&self) -> IpAddr;

    /// Returns the time limit for receiving a body that is buffered for retries.
    fn body_timeout(&self) -> Duration;
}
