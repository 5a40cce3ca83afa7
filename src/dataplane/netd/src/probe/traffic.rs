//! Detects container traffic from the router's count of forwarded packets. Probes start and end in
//! a router, so they are not counted.

use peer_linux::namespace::Namespace;
use std::fs::File;
use std::io::{self, Seek};

/// A reader of the router's IP statistics.
pub(super) struct TrafficCounter {
    /// The file keeps showing the namespace in which it was opened.
    statistics: File,
    forwarded: Option<u64>,
}

impl TrafficCounter {
    pub(super) fn open(router: &Namespace) -> io::Result<Self> {
        Ok(Self {
            statistics: router.run(|| File::open("/proc/thread-self/net/snmp"))?,
            forwarded: None,
        })
    }

    /// Returns false only if the router has forwarded nothing since the last call.
    pub(super) fn check_for_traffic(&mut self) -> bool {
        let previous = self.forwarded;
        self.forwarded = self.read();
        self.forwarded.is_none() || self.forwarded != previous
    }

    fn read(&mut self) -> Option<u64> {
        self.statistics.rewind().ok()?;
        let text = io::read_to_string(&self.statistics).ok()?;

        let mut lines = text.lines();
        let column = lines
            .next()?
            .split(' ')
            .position(|name| name == "ForwDatagrams")?;
        lines.next()?.split(' ').nth(column)?.parse().ok()
    }
}
