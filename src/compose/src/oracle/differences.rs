//! The table of the intended differences from Docker Compose, and its page in the book.

use super::folder::{Command, Folder, Outcome};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt::Write;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Table {
    difference: Vec<Difference>,
}

/// One row. `differences.toml` explains the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Difference {
    case: String,
    compose: String,
    peer: String,
    #[serde(default)]
    errors: Vec<String>,
    #[serde(default)]
    path_endings: Vec<String>,
    #[serde(default)]
    command: Command,
    example: BTreeMap<String, String>,
}

impl Table {
    pub fn read() -> Self {
        toml::from_str(include_str!("differences.toml")).unwrap()
    }

    /// Returns the errors and the mismatches of `outcome` that no row tolerates.
    pub fn unexpected(&self, outcome: &Outcome) -> Vec<String> {
        unexpected(&self.difference, outcome)
    }

    fn page(&self) -> String {
        let mut page = include_str!("differences.md").to_owned();
        for row in &self.difference {
            let cells = [&row.case, &row.compose, &row.peer].map(|cell| cell.replace('|', "\\|"));
            writeln!(page, "| {} |", cells.join(" | ")).unwrap();
        }
        page
    }
}

fn unexpected(rows: &[Difference], outcome: &Outcome) -> Vec<String> {
    let mut found = Vec::new();

    match outcome {
        Outcome::Invalid(_) => {}
        Outcome::Refused(errors) => {
            for error in errors {
                let mut parts = rows.iter().flat_map(|row| &row.errors);
                if !parts.any(|part| error.contains(part)) {
                    found.push(error.clone());
                }
            }
        }
        Outcome::Compared(mismatches) => {
            for mismatch in mismatches {
                let mut endings = rows.iter().flat_map(|row| &row.path_endings);
                if !endings.any(|ending| mismatch.path.ends_with(ending)) {
                    found.push(format!("{mismatch:?}"));
                }
            }
        }
    }
    found
}

#[test]
fn example_of_each_row_shows_its_difference() {
    for row in Table::read().difference {
        let outcome = Folder::write(&Vec::from_iter(&row.example)).compare(&row.command);
        assert!(
            !unexpected(&[], &outcome).is_empty(),
            "{}: {outcome:?}",
            row.case
        );

        if !row.errors.is_empty() || !row.path_endings.is_empty() {
            let remaining = unexpected(std::slice::from_ref(&row), &outcome);
            assert_eq!(remaining, [""; 0], "{}", row.case);
        }
    }
}

#[test]
fn page_in_the_book_is_current() {
    super::assert_page_is_current("compose.md", &Table::read().page());
}
