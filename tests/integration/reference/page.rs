//! Pages that consist of a template and generated parts.

use super::{constants, source};
use std::collections::BTreeMap;

/// The generated parts of one page. A line `{{NAME}}` of its template stands for the part `NAME`.
#[derive(Default)]
pub struct Page {
    parts: BTreeMap<String, String>,
}

impl Page {
    /// Appends text to a part.
    pub fn push(&mut self, part: &str, text: &str) {
        *self.parts.entry(part.to_owned()).or_default() += text;
    }

    /// Appends a row of a table to a part.
    pub fn push_row(&mut self, part: &str, cells: &[&str]) {
        let cells = Vec::from_iter(cells.iter().map(|cell| cell.replace('|', "\\|")));
        self.push(part, &format!("| {} |\n", cells.join(" | ")));
    }

    /// Fills in the template of the page at `path`, and compares the result with that page.
    pub fn check(mut self, path: &str, sources: &str) {
        let (_, name) = path.rsplit_once('/').unwrap();
        let template = format!("tests/integration/reference/templates/{name}.in");

        let mut text = String::new();
        for line in source::read(&template).lines() {
            match line.strip_prefix("{{") {
                Some(rest) => {
                    let part = self.parts.remove(rest.trim_end_matches('}'));
                    text += &part.unwrap_or_else(|| panic!("{template}: {line} has no content"));
                }
                None => text.extend([line, "\n"]),
            }
        }

        let unused = Vec::from_iter(self.parts.keys());
        assert!(unused.is_empty(), "{template} has no place for {unused:?}");

        let sources = format!("{sources} and {template}");
        peer_golden::check_page(path, &sources, &constants::expand(&text));
    }
}

/// Formats a word as code.
pub fn code(word: &str) -> String {
    format!("`{word}`")
}

/// Returns the words that `text` formats as code.
pub fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}
