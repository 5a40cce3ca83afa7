//! The addresses of one subnet, and which of them are in use.
//!
//! Blocks are allocated downwards in the upper half of the range. Single addresses are allocated by
//! next fit, so a freed address is reused as late as possible: another node may still have a stale
//! route or connection to it.

use ipnet::Ipv4Net;
use peer_model::network::Subnet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::Range;

/// A block for standalone containers takes this fraction of the remaining room for blocks. Small
/// clusters thus get large blocks, and larger clusters still get one for each node.
const BLOCK_SHARE: u32 = 8;
const MIN_BLOCK_SIZE: u32 = 8;
const MAX_BLOCK_SIZE: u32 = 128;

/// The allocation state of one subnet.
#[derive(Debug, Clone)]
pub struct AddressPool {
    prefix: Ipv4Net,
    range: Range<u32>,
    /// The part of `range` from which single addresses are taken first.
    preferred: Range<u32>,
    /// The single addresses in use.
    used: BTreeSet<u32>,
    /// The end of each block, by its start. The end is exclusive.
    blocks: BTreeMap<u32, u32>,
    /// The addresses of finished tasks, which are reused only if no other address is free.
    retired: BTreeSet<u32>,
    /// The number of addresses in blocks.
    block_addresses: u32,
    is_full: bool,
}

impl AddressPool {
    /// Creates a pool in which only the subnet's fixed addresses are in use.
    pub fn new(subnet: &Subnet) -> Self {
        let Subnet {
            prefix,
            range,
            gateway,
            router,
            ..
        } = *subnet;
        let fixed = [prefix.network(), prefix.broadcast(), gateway, router];
        let used = fixed
            .iter()
            .chain(&subnet.reserved)
            .map(|ip| ip.to_bits())
            .collect();
        let range = bits(range);
        let preferred = if subnet.attachable {
            range.start..range.start.midpoint(range.end)
        } else {
            range.clone()
        };
        let (blocks, retired) = (BTreeMap::new(), BTreeSet::new());
        Self {
            prefix,
            range,
            preferred,
            used,
            blocks,
            retired,
            block_addresses: 0,
            is_full: false,
        }
    }

    /// Returns true if [`Self::allocate`] would succeed.
    pub fn has_free_address(&self) -> bool {
        !self.is_full
            && self
                .range
                .clone()
                .any(|address| self.is_free(address..address + 1))
    }

    fn is_free(&self, addresses: Range<u32>) -> bool {
        let last_block = self.blocks.range(..addresses.end).next_back();
        last_block.is_none_or(|(_, end)| *end <= addresses.start)
            && self.used.range(addresses).next().is_none()
    }

    /// Marks an address as used. Returns false if it is outside the subnet or already used.
    pub fn claim(&mut self, address: Ipv4Addr) -> bool {
        self.prefix.contains(&address)
            && self.is_free(bits(address.into()))
            && self.used.insert(address.to_bits())
    }

    /// Marks a block as used. Returns false if it is outside the subnet or partly used.
    pub fn claim_block(&mut self, block: Ipv4Net) -> bool {
        let is_free = self.prefix.contains(&block)
            && bits(block).len() <= MAX_BLOCK_SIZE as usize
            && self.is_free(bits(block));
        if is_free {
            self.blocks.insert(bits(block).start, bits(block).end);
            self.block_addresses += bits(block).len() as u32;
        }
        is_free
    }

    /// Notes that a finished task had this address.
    pub fn retire(&mut self, address: Ipv4Addr) {
        self.retired.insert(address.to_bits());
    }

    /// Makes a claimed or allocated address available again.
    pub fn release(&mut self, address: Ipv4Addr) {
        self.used.remove(&address.to_bits());
        self.is_full = false;
    }

    /// Allocates the first free address at or after the offset `cursor`, and advances the cursor.
    pub fn allocate(&mut self, cursor: &mut u32) -> Option<Ipv4Addr> {
        if self.is_full {
            return None;
        }
        let from_cursor = |range: &Range<u32>| {
            let start = range.start + cursor.checked_rem(range.end - range.start).unwrap_or(0);
            (start..range.end)
                .chain(range.start..start)
                .filter(|address| self.is_free(*address..address + 1))
        };
        let fresh = from_cursor(&self.preferred).find(|address| !self.retired.contains(address));
        let found = fresh.or_else(|| {
            from_cursor(&self.preferred)
                .chain(from_cursor(&self.range))
                .next()
        });
        self.is_full = found.is_none();
        *cursor = found? - self.range.start + 1;
        self.used.insert(found?);
        found.map(Ipv4Addr::from_bits)
    }

    /// Allocates a block for a node's standalone containers, as large as the remaining room allows.
    pub fn allocate_container_block(&mut self) -> Option<Ipv4Net> {
        let room = (self.range.len() as u32 / 2).saturating_sub(self.block_addresses);
        let largest = (room / BLOCK_SHARE)
            .clamp(MIN_BLOCK_SIZE, MAX_BLOCK_SIZE)
            .ilog2();
        (1..=largest)
            .rev()
            .find_map(|size_bits| self.allocate_block(size_bits))
    }

    /// Allocates the highest free block of 2<sup>`size_bits`</sup> addresses.
    pub fn allocate_block(&mut self, size_bits: u32) -> Option<Ipv4Net> {
        let (size, Range { start, end }) = (1 << size_bits, self.range.clone());
        let mut starts = (1..=(end - start) / 2 / size).map(|n| end - n * size);
        starts.find_map(|start| {
            let block = Ipv4Net::new_assert(Ipv4Addr::from_bits(start), 32 - size_bits as u8);
            self.claim_block(block).then_some(block)
        })
    }
}

/// Returns the addresses of `prefix` as numbers. A valid subnet does not reach the highest address.
fn bits(prefix: Ipv4Net) -> Range<u32> {
    prefix.network().to_bits()..prefix.broadcast().to_bits().saturating_add(1)
}
