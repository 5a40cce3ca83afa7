//! The addresses of one subnet, and which of them are in use.
//!
//! Blocks are allocated downwards in the upper half of the range.
//!
//! The search for a single address continues where the previous one ended, at the *cursor*. A freed
//! address is thus reused as late as possible: another node may still have a stale route or
//! connection to it.

use ipnet::Ipv4Net;
use peer_model::networks::Subnet;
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
    /// The addresses that may be allocated, as numbers.
    range: Range<u32>,
    /// The part of `range` from which single addresses are taken first.
    preferred: Range<u32>,
    /// The single addresses in use.
    used: BTreeSet<u32>,
    /// The addresses that a service gets only on request, each with true if a service has it.
    reserved: BTreeMap<Ipv4Addr, bool>,
    /// The end of each block, by its start. The end is exclusive.
    blocks: BTreeMap<u32, u32>,
    /// The addresses of finished tasks, which are reused only if no other address is free.
    retired: BTreeSet<u32>,
    /// The number of addresses in blocks.
    block_addresses: u32,
    /// True from a failed allocation until the next release. It avoids repeating the search.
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

        // On an attachable network (one that standalone containers may join), the upper half is
        // left for blocks as long as possible.
        let range = bits(range);
        let preferred = if subnet.attachable {
            range.start..range.start.midpoint(range.end)
        } else {
            range.clone()
        };

        Self {
            prefix,
            range,
            preferred,
            used,
            reserved: subnet
                .reserved
                .iter()
                .map(|address| (*address, false))
                .collect(),
            blocks: BTreeMap::new(),
            retired: BTreeSet::new(),
            block_addresses: 0,
            is_full: false,
        }
    }

    /// Returns true if [`Self::allocate`] would succeed.
    pub fn has_free_address(&self) -> bool {
        !self.is_full && self.free_addresses(&self.range, 0).next().is_some()
    }

    fn is_free(&self, addresses: Range<u32>) -> bool {
        // Blocks do not overlap, so only the last one that starts before the end can matter.
        let last_block = self.blocks.range(..addresses.end).next_back();
        if last_block.is_some_and(|(_, end)| *end > addresses.start) {
            return false;
        }

        self.used.range(addresses).next().is_none()
    }

    /// Iterates over the free addresses in `range`, starting at the offset `cursor` and wrapping
    /// around.
    fn free_addresses(&self, range: &Range<u32>, cursor: u32) -> impl Iterator<Item = u32> {
        let start = range.start + cursor.checked_rem(range.end - range.start).unwrap_or(0);
        (start..range.end)
            .chain(range.start..start)
            .filter(|address| self.is_free(*address..address + 1))
    }

    /// Marks an address as used. Returns false if it is outside the subnet or already used.
    pub fn claim(&mut self, address: Ipv4Addr) -> bool {
        if !self.prefix.contains(&address) || !self.is_free(bits(address.into())) {
            return false;
        }

        self.used.insert(address.to_bits())
    }

    /// Returns the first of `addresses` that the subnet reserves.
    pub fn find_reserved(&self, addresses: &[Ipv4Addr]) -> Option<Ipv4Addr> {
        let mut addresses = addresses.iter().copied();
        addresses.find(|address| self.reserved.contains_key(address))
    }

    /// Gives a reserved address to a virtual IP. Returns false if another one has it.
    pub fn claim_reserved(&mut self, address: Ipv4Addr) -> bool {
        self.reserved.insert(address, true) == Some(false)
    }

    /// Marks a block as used. Returns false if it is outside the subnet, too large or partly used.
    pub fn claim_block(&mut self, block: Ipv4Net) -> bool {
        let addresses = bits(block);
        let is_valid = self.prefix.contains(&block) && addresses.len() <= MAX_BLOCK_SIZE as usize;
        if !is_valid || !self.is_free(addresses.clone()) {
            return false;
        }

        self.blocks.insert(addresses.start, addresses.end);
        self.block_addresses += addresses.len() as u32;
        true
    }

    /// Notes that a finished task had this address.
    pub fn retire(&mut self, address: Ipv4Addr) {
        self.retired.insert(address.to_bits());
    }

    /// Makes a claimed or allocated address available again.
    pub fn release(&mut self, address: Ipv4Addr) {
        // A reserved address stays in `used`, so that `allocate` never returns it.
        if let Some(is_taken) = self.reserved.get_mut(&address) {
            *is_taken = false;
            return;
        }

        self.used.remove(&address.to_bits());
        self.is_full = false;
    }

    /// Allocates the first free address at or after the offset `cursor`, and advances the cursor.
    pub fn allocate(&mut self, cursor: &mut u32) -> Option<Ipv4Addr> {
        if self.is_full {
            return None;
        }

        let Some(address) = self.next_address(*cursor) else {
            self.is_full = true;
            return None;
        };

        *cursor = address - self.range.start + 1;
        self.used.insert(address);
        Some(Ipv4Addr::from_bits(address))
    }

    /// Returns the best free address: a preferred one that is not retired, or else any preferred
    /// one, or else any.
    fn next_address(&self, cursor: u32) -> Option<u32> {
        self.free_addresses(&self.preferred, cursor)
            .find(|address| !self.retired.contains(address))
            .or_else(|| self.free_addresses(&self.preferred, cursor).next())
            .or_else(|| self.free_addresses(&self.range, cursor).next())
    }

    /// Allocates a block for a node's standalone containers, as large as the remaining room allows.
    pub fn allocate_container_block(&mut self) -> Option<Ipv4Net> {
        let room = (self.range.len() as u32 / 2).saturating_sub(self.block_addresses);
        let largest_size = (room / BLOCK_SHARE).clamp(MIN_BLOCK_SIZE, MAX_BLOCK_SIZE);

        for size_bits in (1..=largest_size.ilog2()).rev() {
            if let Some(block) = self.allocate_block(size_bits) {
                return Some(block);
            }
        }
        None
    }

    /// Allocates the highest free block of 2<sup>`size_bits`</sup> addresses.
    pub fn allocate_block(&mut self, size_bits: u32) -> Option<Ipv4Net> {
        let size = 1 << size_bits;
        let Range { start, end } = self.range;
        let blocks_in_upper_half = (end - start) / 2 / size;

        for position in 1..=blocks_in_upper_half {
            let first = Ipv4Addr::from_bits(end - position * size);
            let block = Ipv4Net::new_assert(first, 32 - size_bits as u8);
            if self.claim_block(block) {
                return Some(block);
            }
        }
        None
    }
}

/// Returns the addresses of `prefix` as numbers. A valid subnet does not reach the highest address.
fn bits(prefix: Ipv4Net) -> Range<u32> {
    prefix.network().to_bits()..prefix.broadcast().to_bits().saturating_add(1)
}
