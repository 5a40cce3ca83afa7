//! Tests of the transport between nodes, on real QUIC over loopback.

mod conformance;
mod join;
mod links;
mod saturation;
mod versions;
