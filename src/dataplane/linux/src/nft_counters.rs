//! Reader of named nftables counters. It uses netlink, which is much cheaper than running `nft`.

use crate::conntrack::AF_INET;
use crate::netlink::{NFNL_SUBSYS_NFTABLES, Netlink, find_attribute, put_attribute};
use std::collections::BTreeMap;
use std::io;

const NFT_MSG_GETOBJ: u16 = 19;
const NFTA_OBJ_TABLE: u16 = 1;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_TYPE: u16 = 3;
const NFTA_OBJ_DATA: u16 = 4;
const NFT_OBJECT_COUNTER: u32 = 1;
const NFTA_COUNTER_PACKETS: u16 = 2;

/// Returns the number of packets of each named counter in the IPv4 table `table`. The result is
/// empty if the table does not exist.
pub fn read(netlink: &mut Netlink, table: &str) -> io::Result<BTreeMap<String, u64>> {
    let mut filter = Vec::new();
    put_attribute(&mut filter, NFTA_OBJ_TABLE, format!("{table}\0").as_bytes());
    put_attribute(
        &mut filter,
        NFTA_OBJ_TYPE,
        &NFT_OBJECT_COUNTER.to_be_bytes(),
    );

    let mut counters = BTreeMap::new();
    let kind = NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETOBJ;
    netlink.dump(kind, AF_INET, &filter, |attributes| {
        if let Some((name, packets)) = decode(attributes) {
            counters.insert(name, packets);
        }
    })?;

    Ok(counters)
}

/// Returns the name of a counter object and its number of packets.
fn decode(object: &[u8]) -> Option<(String, u64)> {
    let name = find_attribute(object, NFTA_OBJ_NAME)?;
    let name = std::str::from_utf8(name).ok()?.trim_end_matches('\0');

    let data = find_attribute(object, NFTA_OBJ_DATA)?;
    let packets = find_attribute(data, NFTA_COUNTER_PACKETS)?;
    let packets = u64::from_be_bytes(*packets.first_chunk()?);

    Some((name.to_owned(), packets))
}
