//! The data of the standby volumes on one machine. All of it is durable.
//!
//! The *ledger* records where each volume's data is on this machine. A conversion switches it
//! before the binding changes, so it takes precedence until the volume is bound again.

use crate::sim::engine::Container;
use crate::sim::exemptions::Exemption;
use peer_core::view::StandbyWork;
use peer_model::record::Hlc;
use peer_model::time::{MonoTime, WallTime};
use peer_model::volumes::VolumeBinding;
use peer_model::volumes::standby::{CopyId, StandbyFault};
use std::collections::BTreeMap;

/// One write of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Write {
    /// A number that no other write has.
    pub serial: u64,
    /// The true time of the write.
    pub at: u64,
    /// The known limitation that kept the machine from enforcing run permits at that time.
    pub limitation: Option<Exemption>,
}

/// The content of a volume: its writes, oldest first.
pub type Data = Vec<Write>;

/// The contents of several volumes, by name.
pub type Volumes = BTreeMap<String, Data>;

/// The storage from which a machine's containers mount a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Location {
    /// The engine's own storage.
    Engine,
    /// This primary.
    Primary(CopyId),
}

impl Location {
    /// Returns the location that a binding names.
    pub fn of(binding: &VolumeBinding) -> Self {
        match binding.replication {
            Some(replication) => Self::Primary(replication.primary),
            None => Self::Engine,
        }
    }
}

/// A copy that receives snapshots.
#[derive(Debug)]
pub struct Standby {
    /// The primary whose snapshots it receives.
    pub source: CopyId,
    /// One volume of the set.
    pub volume: String,
    /// The latest version of that volume's binding that assigned the standby to this node.
    pub assigned_in: Hlc,
    /// The latest complete snapshot.
    pub snapshot: Option<Snapshot>,
    /// Why the latest transfer has failed, if it has.
    pub fault: Option<StandbyFault>,
}

/// The content of a primary at one instant.
#[derive(Debug)]
pub struct Snapshot {
    /// The volumes in it.
    pub volumes: Volumes,
    /// The true time of the standby's request.
    pub requested_at: u64,
    /// That time on the standby's monotonic clock.
    pub requested_mono: MonoTime,
    /// The number of reboots of the standby's machine until then.
    pub reboots: u32,
}

#[derive(Debug)]
struct LedgerEntry {
    location: Location,
    /// The [`VolumeBinding::since`] to which the entry belongs.
    since: WallTime,
    /// The version of the binding from which the entry was made.
    version: Hlc,
}

/// One machine's data.
#[derive(Debug, Default)]
pub struct Storage {
    /// The names of the volumes whose data is simulated here, and not in the engine.
    simulated: Vec<String>,
    /// The current and the former primaries, and the engine's own storage.
    locations: BTreeMap<Location, Volumes>,
    /// The standbys.
    pub standbys: BTreeMap<CopyId, Standby>,
    ledger: BTreeMap<String, LedgerEntry>,
}

impl Storage {
    /// Creates the empty storage of a machine, for the volumes with these names.
    pub fn new(simulated: Vec<String>) -> Self {
        Self {
            simulated,
            ..Self::default()
        }
    }

    /// Deletes all data, as on a new machine.
    pub fn wipe(&mut self) {
        *self = Self::new(std::mem::take(&mut self.simulated));
    }

    /// Returns true if this storage has the data of the volume, and the engine does not.
    pub fn is_simulated(&self, volume: &str) -> bool {
        self.simulated.iter().any(|name| name == volume)
    }

    /// Returns true if the plan has standby volumes.
    pub fn is_used(&self) -> bool {
        !self.simulated.is_empty()
    }

    /// Returns the simulated volumes to which a container writes.
    pub fn volumes_of(&self, container: &Container) -> Vec<String> {
        let mut volumes = container.plan.written_volumes();
        volumes.retain(|name| self.is_simulated(name));
        volumes
    }

    /// Returns the storage from which a container would mount `volume` now.
    pub fn location(&self, volume: &str) -> Location {
        let entry = self.ledger.get(volume);
        entry.map_or(Location::Engine, |entry| entry.location)
    }

    /// Returns the data that a container would find in `volume` now.
    pub fn data(&self, volume: &str) -> &[Write] {
        let volumes = self.locations.get(&self.location(volume));
        let data = volumes.and_then(|volumes| volumes.get(volume));
        data.map_or(&[], Vec::as_slice)
    }

    /// Adds a write to `volume`.
    pub fn append(&mut self, volume: &str, write: Write) {
        let volumes = self.locations.entry(self.location(volume)).or_default();
        volumes.entry(volume.to_owned()).or_default().push(write);
    }

    /// Returns the volumes in a primary, if this machine has it.
    pub fn primary(&self, copy: CopyId) -> Option<&Volumes> {
        self.locations.get(&Location::Primary(copy))
    }

    /// Returns the data of `volume` in a primary, or in the latest snapshot of a standby.
    pub fn data_in_copy(&self, copy: CopyId, volume: &str) -> Option<&Data> {
        match self.standbys.get(&copy) {
            Some(standby) => standby.snapshot.as_ref()?.volumes.get(volume),
            None => self.primary(copy)?.get(volume),
        }
    }

    /// Returns the standby of the primary `source`, if this machine has one.
    pub fn standby_of(&self, source: CopyId) -> Option<(CopyId, &Standby)> {
        let mut standbys = self.standbys.iter();
        let (copy, standby) = standbys.find(|(_, standby)| standby.source == source)?;
        Some((*copy, standby))
    }

    /// Stores the data that a move has sent for a volume without a standby.
    pub fn receive_plain(&mut self, volume: &str, data: Data) {
        let volumes = self.locations.entry(Location::Engine).or_default();
        volumes.insert(volume.to_owned(), data);
    }

    /// Returns true if the ledger has an entry for this period of the volume's binding.
    pub fn follows(&self, binding: &VolumeBinding) -> bool {
        let entry = self.ledger.get(&binding.name);
        entry.is_some_and(|entry| entry.since == binding.since)
    }

    /// Updates the ledger for a volume that is bound to this node, and promotes the standby that
    /// the binding names. Returns false if this machine does not have the named primary.
    pub fn follow(&mut self, work: &StandbyWork) -> bool {
        let binding = &work.binding;

        // The node's records may be older than its ledger, after a power cut or a restore.
        let entry = self.ledger.get(&binding.name);
        if self.follows(binding) || entry.is_some_and(|entry| entry.version > work.version) {
            return true;
        }

        let location = Location::of(binding);
        if let Location::Primary(copy) = location {
            if self.data_in_copy(copy, &binding.name).is_none() {
                return false;
            }

            let standby = self.standbys.remove(&copy);
            if let Some(snapshot) = standby.and_then(|standby| standby.snapshot) {
                self.locations.insert(location, snapshot.volumes);
            }
        }

        self.record(work, location);
        true
    }

    /// Moves the data of a volume to another location on this machine.
    pub fn switch(&mut self, work: &StandbyWork, location: Location) {
        let name = &work.binding.name;
        let old = self.locations.get_mut(&self.location(name));
        let data = old.and_then(|volumes| volumes.remove(name));

        let new = self.locations.entry(location).or_default();
        new.insert(name.clone(), data.unwrap_or_default());
        self.record(work, location);
    }

    fn record(&mut self, work: &StandbyWork, location: Location) {
        let entry = LedgerEntry {
            location,
            since: work.binding.since,
            version: work.version,
        };
        self.ledger.insert(work.binding.name.clone(), entry);
    }
}
