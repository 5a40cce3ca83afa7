//! Detection of a DNS name that has different meanings in the stacks on a container's networks.

use super::{client_at, find, find_in_own_stack, find_on, normalize};
use crate::table::{AmbiguousName, Name, NetworkTable, Scope};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// The maximum number of stacks in an [`AmbiguousName`].
const MAX_NAMED_STACKS: usize = 4;

/// Returns a report if `name` has different meanings in several stacks, or inside and outside of a
/// stack, and the stack of the container at `source` does not decide between them.
pub fn ambiguity(table: &NetworkTable, source: Ipv4Addr, name: &str) -> Option<AmbiguousName> {
    let client = client_at(table, source)?;
    let text = normalize(name);
    if find_in_own_stack(table, &client, &text).is_some() {
        return None;
    }

    // The name is ambiguous if two stacks have it on the client's networks, or if one stack's
    // addresses differ from the answer that the client gets.
    let answered = find(table, &client.networks, &text, &Scope::Everyone)?;
    let mut stacks = BTreeSet::new();
    let mut has_other_meaning = false;
    for network in &client.networks {
        let Some(shared) = find_on(table, *network, &text, &Scope::Everyone) else {
            continue;
        };

        for (stack, addresses) in stack_entries(table, shared.name).take(MAX_NAMED_STACKS) {
            stacks.insert(stack);
            if shared.name == answered.name && addresses != answered.addresses {
                has_other_meaning = true;
            }
        }
    }

    if stacks.len() < 2 && !has_other_meaning {
        return None;
    }
    let stacks = stacks.into_iter().take(MAX_NAMED_STACKS);
    Some(AmbiguousName {
        text,
        stacks: stacks.map(str::to_owned).collect(),
    })
}

/// Iterates over the stacks that have `name`, each with its addresses.
fn stack_entries<'a>(
    table: &'a NetworkTable,
    name: &'a Name,
) -> impl Iterator<Item = (&'a str, &'a [Ipv4Addr])> {
    let first = name.in_scope(Scope::Stack(String::new()));
    table.names.range(first..).map_while(move |(other, all)| {
        let is_same_name = other.network == name.network && other.text == name.text;
        match &other.scope {
            Scope::Stack(stack) if is_same_name => Some((stack.as_str(), all.as_slice())),
            _ => None,
        }
    })
}
