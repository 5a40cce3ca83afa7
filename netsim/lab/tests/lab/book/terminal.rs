//! Shells in which a test runs the marked blocks of a page.
//!
//! `tests/book/blocks.rs` describes how a page marks them.

use super::blocks;
use crate::machines::{Fixture, REPOSITORY};
use std::time::Instant;

/// A script that restores a shell's directory and exported variables.
const SESSION_FILE: &str = "/root/book-session";

/// One root shell on each machine. It starts in `/root/release`, and keeps its directory and its
/// exported variables between blocks. The methods panic if a command fails.
pub struct Terminals<'a> {
    machines: &'a Fixture,
    replacements: Vec<Replacement>,
}

/// A text of the book, such as a public URL, and what a reader in the lab types instead.
struct Replacement {
    documented: &'static str,
    typed: String,
}

impl<'a> Terminals<'a> {
    pub fn open(machines: &'a Fixture) -> Self {
        Self {
            machines,
            replacements: Vec::new(),
        }
    }

    /// Replaces a text in all later blocks.
    pub fn replace(&mut self, documented: &'static str, typed: String) {
        self.replacements.push(Replacement { documented, typed });
    }

    /// Runs commands in a machine's shell, and returns their output.
    #[track_caller]
    pub fn run(&self, node: usize, commands: &str) -> String {
        let script = format!(
            "cd release
             [ ! -e {SESSION_FILE} ] || . {SESSION_FILE}
             set -x\n{commands}
             set +x
             {{ export -p; printf 'cd %q' \"$PWD\"; }} > {SESSION_FILE}"
        );

        let script = script.replace('\'', r"'\''");
        let command = format!("timeout 240 bash -e -o pipefail -c '{script}'");
        self.machines.run(node, &command)
    }

    /// Runs the marked blocks of a page below `docs/`, and returns their output.
    pub fn run_page(&self, page: &str) -> String {
        self.run_blocks(page, &read_page(page))
    }

    /// Like [`Self::run_page`], for the section with this second-level heading.
    pub fn run_section(&self, page: &str, heading: &str) -> String {
        let text = read_page(page);
        let section = text
            .split("\n## ")
            .find(|section| section.lines().next() == Some(heading))
            .unwrap_or_else(|| panic!("{page} has no section \"{heading}\""));

        self.run_blocks(&format!("{page}, \"{heading}\""), section)
    }

    fn run_blocks(&self, title: &str, text: &str) -> String {
        let blocks = blocks::parse(text);
        assert!(
            blocks.iter().any(|block| !block.machines.is_empty()),
            "{title} marks no block to run"
        );

        let mut output = String::new();
        for block in blocks {
            let mut commands = block.commands.join("\n");
            for Replacement { documented, typed } in &self.replacements {
                commands = commands.replace(documented, typed);
            }

            for node in block.machines {
                let started_at = Instant::now();
                let printed = self.run(node, &commands);

                let elapsed = started_at.elapsed();
                eprintln!("{title}, line {} on node{node}: {elapsed:.1?}", block.line);
                eprint!("{printed}");
                output += &printed;
            }
        }
        output
    }
}

fn read_page(page: &str) -> String {
    std::fs::read_to_string(format!("{REPOSITORY}/docs/{page}")).unwrap()
}
