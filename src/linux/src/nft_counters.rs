//! Reader of named nftables counters. It uses netlink, which is much cheaper than running `nft`.

use crate::conntrack::AF_INET;
use crate::netlink::{Attributes, NFNL_SUBSYS_NFTABLES, Netlink, put_attribute};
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
        counters.extend(decode(attributes))
    })?;
    Ok(counters)
}

fn decode(object: &[u8]) -> Option<(String, u64)> {
    let find = |attributes, wanted| {
        Attributes(attributes)
            .find(|(kind, _)| *kind == wanted)
            .map(|(_, value)| value)
    };
    let name = std::str::from_utf8(find(object, NFTA_OBJ_NAME)?)
        .ok()?
        .trim_end_matches('\0');
    let packets = find(find(object, NFTA_OBJ_DATA)?, NFTA_COUNTER_PACKETS)?;
    Some((name.to_owned(), u64::from_be_bytes(*packets.first_chunk()?)))
}
