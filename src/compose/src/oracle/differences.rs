//! The table of the intended differences from Docker Compose, and its page in the book.

use super::folder::{Command, Folder, Outcome};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt::Write;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    difference: Vec<Difference>,
}

/// One row. `differences.toml` explains the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Difference {
    case: String,
    compose: String,
    peer: String,
    error: Option<String>,
    #[serde(default)]
    command: Command,
    example: BTreeMap<String, String>,
}

impl Table {
    fn read() -> Self {
        toml::from_str(include_str!("differences.toml")).unwrap()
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

#[test]
fn example_of_each_row_shows_its_difference() {
    for row in Table::read().difference {
        let outcome = Folder::write(&Vec::from_iter(&row.example)).compare(&row.command);

        let is_shown = match (&outcome, &row.error) {
            (Outcome::Refused(errors), Some(part)) => {
                errors.iter().all(|error| error.contains(part))
            }
            (Outcome::Compared(mismatches), None) => !mismatches.is_empty(),
            _ => false,
        };
        assert!(is_shown, "{}: {outcome:?}", row.case);
    }
}

#[test]
fn page_in_the_book_is_current() {
    super::assert_page_is_current("compose.md", &Table::read().page());
}
