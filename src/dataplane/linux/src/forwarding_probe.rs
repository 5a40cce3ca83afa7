//! The form of the probes that check whether a node forwards packets. The network daemon sends
//! them, and the routing mesh's rules translate them like connections to a published port.

/// The TCP port that the probes use unless a firewall drops it. It belongs to the discard service,
/// so a container answers with a reset.
pub const PORT: u16 = 9;

/// The time to live of a probe. A packet that still has it has crossed no router, so it cannot come
/// from another node (RFC 5082).
pub const TTL: u32 = 255;
