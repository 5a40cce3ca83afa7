//! The stored results of the benchmarks, and the reference page that is generated from them.
//!
//! A run replaces the stored tables that have the same titles as its own, and keeps the others.
//! Each table therefore has its own command, build and machine.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

const REFERENCE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference");
const RESULTS_FILE: &str = "benchmarks.json";
const PAGE_FILE: &str = "benchmarks.md";

/// Formatted figures. They display as a Markdown table, without the title.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Table {
    /// The heading on the page, which identifies the table.
    pub title: String,
    /// The headings of the columns.
    pub columns: Vec<String>,
    /// The rows, each with one cell per column.
    pub rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table without rows.
    pub fn new(title: &str, columns: &[&str]) -> Self {
        Self {
            title: title.to_owned(),
            columns: columns.iter().map(|&column| column.to_owned()).collect(),
            rows: Vec::new(),
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| {} |", self.columns.join(" | "))?;
        writeln!(f, "|{}", "---|".repeat(self.columns.len()))?;

        for row in &self.rows {
            writeln!(f, "| {} |", row.join(" | "))?;
        }
        Ok(())
    }
}

/// The conditions under which a table was measured.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Conditions {
    /// The command that repeats the measurement.
    pub command: String,
    /// The Cargo profile and the version of `peer`.
    pub build: String,
    /// The hardware and the system software.
    pub machine: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    #[serde(flatten)]
    conditions: Conditions,
    #[serde(flatten)]
    table: Table,
}

/// The latest result of every benchmark, in the order of the page. It displays as the page.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Results(Vec<Entry>);

impl Results {
    /// Reads the results from the source tree.
    pub fn load() -> Result<Self> {
        let path = reference_file(RESULTS_FILE);
        let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        serde_json::from_str(&text).with_context(|| path.display().to_string())
    }

    /// Replaces the table with the same title, or appends `table` if there is none.
    pub fn insert(&mut self, table: Table, conditions: Conditions) {
        let title = &table.title;
        match self.0.iter().position(|old| old.table.title == *title) {
            Some(index) => self.0[index] = Entry { conditions, table },
            None => self.0.push(Entry { conditions, table }),
        }
    }

    /// Writes the results and the page to the source tree.
    pub fn save(&self) -> Result<()> {
        let json = serde_json::to_string_pretty(self)? + "\n";

        for (name, text) in [(RESULTS_FILE, json), (PAGE_FILE, self.to_string())] {
            let path = reference_file(name);
            fs::write(&path, text).with_context(|| path.display().to_string())?;
        }
        Ok(())
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(include_str!("method.md"))?;

        let mut machines = Vec::new();
        for Entry { conditions, table } in &self.0 {
            let Conditions {
                command,
                build,
                machine,
            } = conditions;
            if !machines.contains(&machine) {
                machines.push(machine);
            }

            let earlier = machines.iter().take_while(|known| **known != machine);
            let number = earlier.count() + 1;
            writeln!(f, "\n## {}\n", table.title)?;
            write!(f, "`{command}`; {build}; machine {number}.\n\n{table}")?;
        }

        writeln!(f, "\n## Machines\n")?;
        for (number, machine) in (1..).zip(machines) {
            writeln!(f, "{number}. {machine}")?;
        }
        Ok(())
    }
}

fn reference_file(name: &str) -> PathBuf {
    Path::new(REFERENCE_DIR).join(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_generated_from_stored_results() {
        let results = Results::load().unwrap();
        if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
            results.save().unwrap();
        }

        let page = fs::read_to_string(reference_file(PAGE_FILE)).unwrap();
        assert!(
            page == results.to_string(),
            "docs/reference/{PAGE_FILE} is out of date; run this test with INSTA_UPDATE=always"
        );
    }

    #[test]
    fn new_result_replaces_only_its_table_and_conditions() {
        let mut results = Results::default();
        for (title, figure, machine) in [("A", "1", "old"), ("B", "2", "old"), ("A", "3", "new")] {
            let mut table = Table::new(title, &["Time"]);
            table.rows.push(vec![figure.to_owned()]);

            let conditions = Conditions {
                command: "run".to_owned(),
                build: "dist".to_owned(),
                machine: machine.to_owned(),
            };
            results.insert(table, conditions);
        }

        let page = results.to_string();
        let expected = "## A\n\n`run`; dist; machine 1.\n\n| Time |\n|---|\n| 3 |\n\n\
                        ## B\n\n`run`; dist; machine 2.\n\n| Time |\n|---|\n| 2 |\n\n\
                        ## Machines\n\n1. new\n2. old\n";
        assert!(page.ends_with(expected), "{page}");
    }
}
