//! The pages of the differences from Docker Swarm and from Docker Compose.

use super::page::{Page, code};
use super::source::{read_toml, toml_tables, toml_text};
use std::collections::BTreeSet;

const SWARM: &str = "tests/differences.toml";
const FLAGS: &str = "tests/docker-cli/flags.toml";
const COMPOSE: &str = "src/interface/compose/src/oracle/differences.toml";

#[test]
fn page_for_swarm_is_current() {
    let mut page = Page::default();

    let mut ids = BTreeSet::new();
    for entry in toml_tables(&read_toml(SWARM), "difference") {
        let id = toml_text(entry, "id");
        assert!(ids.insert(id.to_owned()), "{SWARM} has {id} twice");

        let cells = ["swarm", "peer", "reason"].map(|key| entry[key].as_str().unwrap());
        page.push_row(toml_text(entry, "area"), &cells);
    }

    for command in toml_tables(&read_toml(FLAGS), "command") {
        let name = code(toml_text(command, "name"));
        if command.get("note").is_some() {
            page.push_row("commands", &[&name, "", "", toml_text(command, "note")]);
        }

        for group in toml_tables(command, "flags") {
            let flags = Vec::from_iter(toml_text(group, "names").split(' ').map(code)).join(" ");
            let status = toml_text(group, "status");
            page.push_row(
                "commands",
                &[&name, &flags, status, toml_text(group, "note")],
            );
        }
    }

    page.check(
        "docs/reference/compatibility.md",
        &format!("{SWARM}, {FLAGS}"),
    );
}

#[test]
fn page_for_compose_is_current() {
    let mut page = Page::default();
    for entry in toml_tables(&read_toml(COMPOSE), "difference") {
        let cells = ["case", "compose", "peer"].map(|key| entry[key].as_str().unwrap());
        page.push_row("differences", &cells);
    }

    page.check("docs/reference/compose.md", COMPOSE);
}
