//! The scripts for the nftables table `balance`, which translates virtual IPs.
//!
//! During a canary release, a `Split` sends a share of the connections to the *canary* backends,
//! which run the new revision. The others are the *stable* backends.
//!
//! A virtual IP is *waiting* while its service has only starting tasks, and so no backend. A *peer
//! route* then leads one local container through that virtual IP to one of the starting tasks. It
//! has nothing to do with other nodes.

use peer_linux::nft_share::match_share;
use peer_network::NetworkTable;
use peer_network::table::Split;
use peer_tunnel::DEVICE as TUNNEL;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// How long a new backend may refuse connections without failing them, in seconds.
const STARTUP_GRACE_S: u32 = 30;

/// Generates the scripts for table `balance`.
///
/// Map `services` sends a virtual IP with N backends to chain `pickN`. That chain draws a number
/// below N, and looks up the backend in map `backends`.
///
/// A virtual IP with a [`Split`] has a chain of its own, which contains the canary backends. It
/// passes the other connections to `pickN`, where N counts only the stable backends.
#[derive(Default)]
pub struct Balancer {
    /// The N for which a chain exists.
    chains: BTreeSet<usize>,
    /// The installed splits.
    splits: BTreeMap<Ipv4Addr, Split>,
    /// The elements of set `waiting`.
    waiting: BTreeSet<Ipv4Addr>,
    /// The elements of map `peers`: the starting task for each source address and virtual IP.
    peer_routes: BTreeMap<(Ipv4Addr, Ipv4Addr), Ipv4Addr>,
}

impl Balancer {
    /// Returns the script that replaces the table, and the state after it has run.
    pub fn replace(table: &NetworkTable) -> (Self, String) {
        // Chain `refused` drops the reset with which a new backend (set `starting`) or the task
        // behind a waiting virtual IP responds to a SYN. The kernel has already deleted the
        // connection's entry, so the client's retransmission is balanced again.
        //
        // A backend on the client's own bridge would reply to the client directly, which bypasses
        // the translation. Chain `postrouting` makes it reply to the router.
        let refusal = "tcp flags & (syn | rst | ack) == (rst | ack) tcp sequence 0";
        let base = format!(
            r#"add table ip balance
delete table ip balance
table ip balance {{
    map services {{ type ipv4_addr : verdict; }}
    map backends {{ type ipv4_addr . mark : ipv4_addr; }}
    set starting {{ type ipv4_addr; timeout {STARTUP_GRACE_S}s; }}
    map peers {{ type ipv4_addr . ipv4_addr : ipv4_addr; }}
    set waiting {{ type ipv4_addr; }}
    chain prerouting {{
        type nat hook prerouting priority dstnat;
        dnat to ip saddr . ip daddr map @peers
        ip daddr vmap @services
    }}
    chain refused {{
        type filter hook prerouting priority mangle;
        {refusal} ct status dnat ip saddr @starting drop
        {refusal} ct status dnat ct original ip daddr @waiting drop
    }}
    chain postrouting {{
        type nat hook postrouting priority srcnat;
        ct status dnat oifname != "{TUNNEL}" masquerade
    }}
}}
"#
        );

        let mut balancer = Self::default();
        let all = table
            .virtual_ips()
            .map(|(address, backends)| VirtualIpChange {
                address,
                old: None,
                new: Some(backends),
                split: table.splits.get(&address),
                is_waiting: table.waiting.contains_key(&address),
            });
        let script = base + &balancer.update(&all.collect::<Vec<_>>());
        (balancer, script)
    }

    /// Returns the script that applies `changes`. It is empty if there is nothing to do.
    pub fn update(&mut self, changes: &[VirtualIpChange<'_>]) -> String {
        let mut script = Script::default();
        for change in changes {
            self.update_virtual_ip(change, &mut script);
        }
        script.render()
    }

    /// Returns the starting tasks that the installed peer routes lead to.
    pub fn peer_targets(&self) -> BTreeSet<Ipv4Addr> {
        self.peer_routes.values().copied().collect()
    }

    /// Returns the script that installs the result of [`NetworkTable::peer_routes`]. It is empty if
    /// there is nothing to do.
    pub fn set_peer_routes(&mut self, routes: BTreeMap<(Ipv4Addr, Ipv4Addr), Ipv4Addr>) -> String {
        if routes == self.peer_routes {
            return String::new();
        }

        let mut elements = ElementChanges::default();
        for ((source, virtual_ip), task) in &routes {
            elements
                .added
                .push(format!("{source} . {virtual_ip} : {task}"));
        }

        self.peer_routes = routes;
        format!("flush map ip balance peers\n{}", elements.render("peers"))
    }

    /// Adds the commands for one change to `script`, and records the state after they have run.
    fn update_virtual_ip(&mut self, change: &VirtualIpChange<'_>, script: &mut Script) {
        let address = change.address;
        let old_split = self.splits.remove(&address);
        let old = change
            .old
            .map(|all| VirtualIp::new(all, old_split.as_ref()));
        let new = change.new.map(|all| VirtualIp::new(all, change.split));

        script.update_verdict(address, old.as_ref(), new.as_ref());
        script.update_backends(address, old.as_ref(), new.as_ref());

        // The chain of a split depends on the split and on the number of stable backends.
        let old_count = old.as_ref().map(|old| old.stable.len());
        let chain = split_chain(address);
        if let Some(new) = &new
            && let Some(split) = new.split
        {
            let count = new.stable.len();
            if old_split.as_ref() != Some(split) || old_count != Some(count) {
                script.before_elements += &replace_split_chain(&chain, split, count);
            }
            self.splits.insert(address, split.clone());
        } else if old_split.is_some() {
            script.after_elements +=
                &format!("flush chain ip balance {chain}\ndelete chain ip balance {chain}\n");
        }

        let count = new.as_ref().map_or(0, |new| new.stable.len());
        if count > 0 && !self.chains.contains(&count) {
            self.chains.insert(count);
            script.pick_chains += &pick_chain(count);
        }

        self.update_waiting(address, change.is_waiting, script);

        // Hiding a new backend's refusals helps only if a retry can reach another backend.
        let has_several_backends = change.new.is_some_and(|all| all.len() > 1);
        // Only a backend that joins an installed virtual IP counts as new.
        if old.is_some() && has_several_backends {
            for backend in change.added() {
                script.starting.added.push(backend.to_string());
            }
        }
    }

    /// Adds the virtual IP `address` to set `waiting`, or deletes it from there, if necessary.
    fn update_waiting(&mut self, address: Ipv4Addr, is_waiting: bool, script: &mut Script) {
        if is_waiting == self.waiting.contains(&address) {
            return;
        }

        if is_waiting {
            self.waiting.insert(address);
            script.waiting.added.push(address.to_string());
        } else {
            self.waiting.remove(&address);
            script.waiting.deleted.push(address.to_string());
        }
    }
}

/// A change of one virtual IP. A list of `None` means that the virtual IP does not exist.
pub struct VirtualIpChange<'a> {
    /// The virtual IP.
    pub address: Ipv4Addr,
    /// The installed backends, sorted.
    pub old: Option<&'a [Ipv4Addr]>,
    /// The new backends, sorted.
    pub new: Option<&'a [Ipv4Addr]>,
    /// The new split.
    pub split: Option<&'a Split>,
    /// True if the service has only starting tasks.
    pub is_waiting: bool,
}

impl VirtualIpChange<'_> {
    /// Iterates over the backends that are new.
    pub fn added(&self) -> impl Iterator<Item = Ipv4Addr> {
        missing_from(self.old, self.new)
    }

    /// Iterates over the backends that are gone.
    pub fn removed(&self) -> impl Iterator<Item = Ipv4Addr> {
        missing_from(self.new, self.old)
    }
}

/// Iterates over the addresses in `all` that are not in `sorted`.
fn missing_from(
    sorted: Option<&[Ipv4Addr]>,
    all: Option<&[Ipv4Addr]>,
) -> impl Iterator<Item = Ipv4Addr> {
    all.into_iter()
        .flatten()
        .copied()
        .filter(move |ip| sorted.unwrap_or_default().binary_search(ip).is_err())
}

/// A virtual IP in the form in which the rules hold it.
struct VirtualIp<'a> {
    /// The backends that are not in the canary group. They are the entries in map `backends`.
    stable: Vec<Ipv4Addr>,
    split: Option<&'a Split>,
}

impl<'a> VirtualIp<'a> {
    fn new(backends: &[Ipv4Addr], split: Option<&'a Split>) -> Self {
        let canary = split.map(|split| split.canary.as_slice());
        Self {
            stable: missing_from(canary, Some(backends)).collect(),
            split,
        }
    }

    /// Returns the value of the virtual IP `address` in map `services`.
    fn verdict(&self, address: Ipv4Addr) -> String {
        if self.split.is_some() {
            format!("goto {}", split_chain(address))
        } else {
            pick(self.stable.len())
        }
    }
}

/// The parts of a script that updates table `balance`.
///
/// A chain must exist before an element refers to it, and until none does.
#[derive(Default)]
struct Script {
    /// The commands that create new `pickN` chains.
    pick_chains: String,
    /// The commands that create or replace the chains of splits.
    before_elements: String,
    backends: ElementChanges,
    services: ElementChanges,
    starting: ElementChanges,
    waiting: ElementChanges,
    /// The commands that delete the chains of splits.
    after_elements: String,
}

impl Script {
    /// Updates the entry of the virtual IP `address` in map `services`.
    fn update_verdict(
        &mut self,
        address: Ipv4Addr,
        old: Option<&VirtualIp<'_>>,
        new: Option<&VirtualIp<'_>>,
    ) {
        let old_verdict = old.map(|old| old.verdict(address));
        let new_verdict = new.map(|new| new.verdict(address));
        if old_verdict == new_verdict {
            return;
        }

        if old_verdict.is_some() {
            self.services.deleted.push(address.to_string());
        }
        if let Some(verdict) = new_verdict {
            self.services.added.push(format!("{address} : {verdict}"));
        }
    }

    /// Updates the entries of the virtual IP `address` in map `backends`.
    fn update_backends(
        &mut self,
        address: Ipv4Addr,
        old: Option<&VirtualIp<'_>>,
        new: Option<&VirtualIp<'_>>,
    ) {
        let old = old.map(|old| old.stable.as_slice()).unwrap_or_default();
        let new = new.map(|new| new.stable.as_slice()).unwrap_or_default();

        for index in 0..old.len().max(new.len()) {
            if old.get(index) == new.get(index) {
                continue;
            }

            let key = format!("{address} . {index}");
            if let Some(backend) = new.get(index) {
                self.backends.added.push(format!("{key} : {backend}"));
            }
            if index < old.len() {
                self.backends.deleted.push(key);
            }
        }
    }

    /// Returns the script, which is empty if there is nothing to do.
    fn render(self) -> String {
        let commands = [
            self.before_elements,
            self.backends.render("backends"),
            self.services.render("services"),
            self.starting.render("starting"),
            self.waiting.render("waiting"),
            self.after_elements,
        ]
        .concat();
        // A new `pickN` chain comes first, because the other commands may refer to it.
        if commands.is_empty() {
            return commands;
        }

        self.pick_chains + &commands
    }
}

/// Returns the name of the chain of a virtual IP with a split.
fn split_chain(address: Ipv4Addr) -> String {
    format!("split_{}", address.to_string().replace('.', "_"))
}

/// Returns the commands that create the chain that selects one of `count` backends.
fn pick_chain(count: usize) -> String {
    // nft 1.0.2, which Ubuntu 22.04 has, refuses `numgen` as a part of a key. The connection's mark
    // therefore holds the number, until chain `forward` of table `guard` replaces it.
    let draw = format!("ct mark set numgen random mod {count}");
    let select = format!("{draw} dnat to ip daddr . ct mark map @backends");

    // The lookup fails for a packet that arrives in the middle of an update, which is then dropped.
    let chain = format!("ip balance pick{count}");
    format!("add chain {chain}\nadd rule {chain} {select}\nadd rule {chain} drop\n")
}

/// Returns the verdict that selects one of a virtual IP's `count` entries in map `backends`.
fn pick(count: usize) -> String {
    // Without backends, the client retransmits its SYN until there is one.
    if count == 0 {
        "drop".to_owned()
    } else {
        format!("goto pick{count}")
    }
}

/// Returns the commands that create or replace the chain of a virtual IP with a split.
fn replace_split_chain(chain: &str, split: &Split, stable_count: usize) -> String {
    let canary: Vec<String> = split
        .canary
        .iter()
        .enumerate()
        .map(|(n, backend)| format!("{n} : {backend}"))
        .collect();
    let share = match_share(split.percent);
    let count = canary.len();
    let canary = canary.join(", ");

    format!(
        "add chain ip balance {chain}
flush chain ip balance {chain}
add rule ip balance {chain} {share} dnat to numgen random mod {count} map {{ {canary} }}
add rule ip balance {chain} {}
",
        pick(stable_count)
    )
}

/// Changes of one set or map.
#[derive(Default)]
struct ElementChanges {
    deleted: Vec<String>,
    added: Vec<String>,
}

impl ElementChanges {
    fn render(&self, set: &str) -> String {
        // Deletions come first, because a changed element is deleted and added again.
        let mut commands = String::new();
        for (verb, elements) in [("delete", &self.deleted), ("add", &self.added)] {
            if !elements.is_empty() {
                let elements = elements.join(", ");
                commands += &format!("{verb} element ip balance {set} {{ {elements} }}\n");
            }
        }
        commands
    }
}
