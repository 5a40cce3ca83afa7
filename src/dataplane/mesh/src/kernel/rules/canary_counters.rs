//! The counters with which the kernel measures a canary release, and the chains that update them.
//!
//! Each TCP [`Group`](crate::kernel::split::Group) has three counters: attempts, refusals and
//! unfinished connections. The port's own chain counts the attempts. [`crate::kernel::canary`]
//! reads the counters.

use super::syntax::{comma_separated, write_chain};
use super::{CountedGroup, Rules};
use peer_linux::conntrack::MARK;
use std::fmt::Write;
use std::net::SocketAddrV4;

impl Rules {
    /// Declares the counters of all groups.
    pub(super) fn write_counters(&self, out: &mut String) -> std::fmt::Result {
        for CountedGroup { names, .. } in self.counted_groups() {
            writeln!(out, "\tcounter {} {{}}", names.attempts)?;
            writeln!(out, "\tcounter {} {{}}", names.refused)?;
            writeln!(out, "\tcounter {} {{}}", names.unfinished)?;
        }
        Ok(())
    }

    /// Writes the chain that counts each group's refusals, and then drops them.
    pub(super) fn write_count_refused(&self, out: &mut String) -> std::fmt::Result {
        let mut rules = Vec::new();
        for counted in self.counted_groups() {
            let matches = match_group(&counted);
            rules.push(format!(
                "{matches} counter name \"{}\"",
                counted.names.refused
            ));
        }

        rules.push("drop".to_owned());
        write_chain(out, "count_refused", rules)
    }

    /// Writes the chains that count the connections that a replica resets, and those that either
    /// side closes before the replica has sent data. Each connection counts at most once.
    pub(super) fn write_count_unfinished(&self, out: &mut String) -> std::fmt::Result {
        /// The bit of the conntrack mark for a connection on which the replica has sent data.
        const RESPONDED: u32 = MARK >> 1;
        /// The bit for a connection that needs no further attention.
        const JUDGED: u32 = MARK >> 2;
        let set_judged = format!("ct mark set ct mark | {JUDGED:#x}");

        // Chain `watch_connections` passes each packet of a group's connections to
        // `judge_connection`, which passes the failures to `count_unfinished`.
        let mut counting = Vec::new();
        let mut watching = vec!["type filter hook prerouting priority mangle + 1".to_owned()];
        watching.push(format!(
            "ct mark & {:#x} != {MARK:#x} return",
            MARK | JUDGED
        ));
        if let Some(subnet) = self.subnets.ingress {
            // These are probes, or connections that the sending node counts.
            watching.push(format!("ct original ip daddr {subnet} return"));
        }
        for counted in self.counted_groups() {
            let matches = match_group(&counted);
            watching.push(format!("{matches} goto judge_connection"));
            counting.push(format!(
                "{matches} {set_judged} counter name \"{}\"",
                counted.names.unfinished
            ));
        }

        // The last segment of a response has the flag PSH. After a response, a client's own reset
        // or a regular close is no fault of the replica.
        let judging = [
            format!(
                "ct direction reply tcp flags & psh == psh ct mark set ct mark | {RESPONDED:#x}"
            ),
            "tcp flags & (fin | rst) == 0 return".to_owned(),
            format!("ct mark & {RESPONDED:#x} == 0 goto count_unfinished"),
            "ct direction reply tcp flags & rst == rst goto count_unfinished".to_owned(),
            set_judged,
        ];

        write_chain(out, "count_unfinished", counting)?;
        write_chain(out, "judge_connection", judging)?;
        write_chain(out, "watch_connections", watching)
    }
}

/// Returns the match for the connections of one group.
fn match_group(counted: &CountedGroup<'_>) -> String {
    let (_, first) = counted.port;
    let ports = match counted.last_port {
        Some(last) => format!("{first}-{last}"),
        None => first.to_string(),
    };
    let ips = comma_separated(counted.group.targets.iter().map(SocketAddrV4::ip));

    format!("meta l4proto tcp ct original proto-dst {ports} ct reply ip saddr {{ {ips} }}")
}
