//! The page of the invariants that the simulator and the lab check.

use super::page::{Page, code};
use super::source::{self, read_toml, toml_tables, toml_text};
use std::collections::BTreeSet;

const SOURCE: &str = "netsim/invariants.toml";
const EXEMPTIONS: &str = "netsim/src/sim/exemptions.rs";

/// Returns true for an id such as `P3`.
fn is_numbered_id(word: &str) -> bool {
    let number = word.strip_prefix(|c: char| c.is_ascii_uppercase());
    number.is_some_and(|number| number.parse::<u8>().is_ok())
}

#[test]
fn page_is_current() {
    let mut page = Page::default();

    for group in toml_tables(&read_toml(SOURCE), "group") {
        let title = toml_text(group, "title");
        let header = "| Id | Kind | Invariant |\n|---|---|---|";
        page.push("groups", &format!("## {title}\n\n{header}\n"));

        for invariant in toml_tables(group, "invariant") {
            let [id, kind, text] = ["id", "kind", "text"].map(|key| toml_text(invariant, key));
            let text = match toml_text(invariant, "ignored") {
                "" => text.to_owned(),
                cases => format!("{text} *Ignored:* {cases}"),
            };
            page.push_row("groups", &[id, kind, &text]);
        }

        match toml_text(group, "note") {
            "" => page.push("groups", "\n"),
            note => page.push("groups", &format!("\n{note}\n\n")),
        }
    }

    for item in source::block(EXEMPTIONS, "exemptions! {") {
        page.push_row(
            "exemptions",
            &[&code(item.literal().unwrap()), &item.comment],
        );
    }

    page.check(
        "docs/internals/invariants.md",
        &format!("{SOURCE}, {EXEMPTIONS}"),
    );
}

#[test]
fn list_has_exactly_the_ids_that_checks_report() {
    let list = read_toml(SOURCE);
    let groups = toml_tables(&list, "group").iter();
    let invariants = groups.flat_map(|group| toml_tables(group, "invariant"));
    let listed = BTreeSet::from_iter(invariants.map(|invariant| toml_text(invariant, "id")));

    let literals = ["netsim/src", "netsim/lab/src"]
        .map(source::literals_below)
        .concat();
    let in_code = BTreeSet::from_iter(literals.iter().map(String::as_str));

    let unchecked = Vec::from_iter(listed.difference(&in_code));
    assert!(unchecked.is_empty(), "no check reports {unchecked:?}");

    let unlisted = Vec::from_iter(
        in_code
            .difference(&listed)
            .filter(|word| is_numbered_id(word)),
    );
    assert!(unlisted.is_empty(), "{SOURCE} lacks {unlisted:?}");
}
