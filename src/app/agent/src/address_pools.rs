//! The address pools of a new cluster whose operator has named none.
//!
//! A subnet hides the machines in it that a node reaches through its default route, and no node can
//! detect those. The first node's own address is the only evidence of where they are.

use super::address::{Host, Interfaces};
use peer_model::networks::{Ipv4Net, NetworkSettings, PREFERRED_POOL, overlaps};
use std::net::{IpAddr, Ipv4Addr};

/// The range of Google Cloud's automatic networks, which have a subnet in every region. A machine
/// there has no route to the other regions but its default route.
const CLOUD_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 128, 0, 0), 9);

/// Returns the settings of a new cluster whose first agent listens on `listen`.
pub(super) fn default_settings(listen: IpAddr) -> NetworkSettings {
    settings_for(listen, &Host)
}

/// Returns true if a new cluster can use [`PREFERRED_POOL`] before any other range.
pub(super) fn suits_preferred_pool(listen: IpAddr) -> bool {
    !peer_netd::is_routed(PREFERRED_POOL) && !is_in_cloud_range(listen, &Host)
}

fn settings_for(listen: IpAddr, interfaces: &impl Interfaces) -> NetworkSettings {
    let mut settings = NetworkSettings::default();
    if is_in_cloud_range(listen, interfaces) {
        let pools = &mut settings.address_pools;
        pools.sort_by_key(|pool| overlaps(*pool, CLOUD_RANGE));
    }
    settings
}

/// Returns true if the machine's address is in [`CLOUD_RANGE`]. The advertised address does not
/// count, because it may belong to a NAT.
fn is_in_cloud_range(listen: IpAddr, interfaces: &impl Interfaces) -> bool {
    let address = if listen.is_unspecified() {
        interfaces.best()
    } else {
        Some(listen)
    };
    matches!(address, Some(IpAddr::V4(address)) if CLOUD_RANGE.contains(&address))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A machine with one address.
    impl Interfaces for IpAddr {
        fn has(&self, ip: IpAddr) -> bool {
            *self == ip
        }

        fn best(&self) -> Option<IpAddr> {
            Some(*self)
        }
    }

    #[test]
    fn machine_in_cloud_range_uses_that_range_last() {
        let pools = |listen: &str, machine: &str| {
            let machine: IpAddr = machine.parse().unwrap();
            let settings = settings_for(listen.parse().unwrap(), &machine);
            format!("{:?}", settings.address_pools)
        };
        let usual = "[10.192.0.0/10, 172.24.0.0/13]";
        let reversed = "[172.24.0.0/13, 10.192.0.0/10]";

        assert_eq!(pools("0.0.0.0", "10.132.0.7"), reversed);
        assert_eq!(pools("10.132.0.7", "192.168.1.7"), reversed);
        assert_eq!(pools("0.0.0.0", "10.127.0.7"), usual);
        assert_eq!(pools("127.0.0.1", "10.132.0.7"), usual);
    }
}
