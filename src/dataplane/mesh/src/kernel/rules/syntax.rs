//! Pieces of `nft` syntax that several chains use.
//!
//! The *mark* is the bit of the conntrack mark that identifies a connection as forwarded by the
//! mesh.

use peer_linux::conntrack::MARK;
use peer_model::networks::BRIDGE_PREFIX;
use peer_routing::Port;
use std::fmt::{Display, Write};
use std::net::SocketAddrV4;

/// The engine's default bridge, to which a task without networks is attached.
const DEFAULT_BRIDGE: &str = "docker0";

pub(super) fn write_chain(
    out: &mut String,
    name: &str,
    statements: impl IntoIterator<Item: Display>,
) -> std::fmt::Result {
    writeln!(out, "\tchain {name} {{")?;
    for line in statements {
        writeln!(out, "\t\t{line};")?;
    }
    writeln!(out, "\t}}")
}

/// Writes a set or a map. `name` starts with that keyword.
pub(super) fn write_collection(
    out: &mut String,
    name: &str,
    kind: &str,
    elements: impl IntoIterator<Item: Display>,
) -> std::fmt::Result {
    writeln!(out, "\t{name} {{\n\t\ttype {kind}")?;

    let elements = comma_separated(elements);
    if !elements.is_empty() {
        writeln!(out, "\t\telements = {{ {elements} }}")?;
    }

    writeln!(out, "\t}}")
}

pub(super) fn comma_separated(items: impl IntoIterator<Item: Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}

/// Returns one match for each kind of bridge that tasks are attached to.
pub(super) fn from_container_bridges() -> [String; 2] {
    [
        format!("iifname \"{DEFAULT_BRIDGE}\""),
        format!("iifname \"{BRIDGE_PREFIX}*\""),
    ]
}

pub(super) fn match_range((protocol, first): &Port, last: u16) -> String {
    format!("{} dport {first}-{last}", protocol.as_str())
}

pub(super) fn format_port((protocol, number): &Port) -> String {
    format!("{} . {number}", protocol.as_str())
}

pub(super) fn format_target(addr: &SocketAddrV4) -> String {
    format!("{} . {}", addr.ip(), addr.port())
}

pub(super) fn set_mark() -> String {
    format!("ct mark set ct mark | {MARK:#x}")
}

pub(super) fn has_mark() -> String {
    format!("ct mark & {MARK:#x} == {MARK:#x}")
}
