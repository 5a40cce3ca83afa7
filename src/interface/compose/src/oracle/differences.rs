//! The table of the intended differences from Docker Compose.

use super::folder::{Command, Folder, Outcome};
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    difference: Vec<Difference>,
}

/// The example of one row. `differences.toml` explains the fields.
#[derive(Deserialize)]
struct Difference {
    case: String,
    error: Option<String>,
    #[serde(default)]
    command: Command,
    example: BTreeMap<String, String>,
}

impl Table {
    fn read() -> Self {
        toml::from_str(include_str!("differences.toml")).unwrap()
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
