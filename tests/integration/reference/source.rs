//! Reader of the repository's files, and of the declarations in Rust code that rustfmt has formatted.

use std::fs;
use std::path::Path;

const INDENT: usize = 4;

/// The first line of a declaration, a list element or a match arm, with its comment.
#[derive(Clone)]
pub struct Item {
    /// The first sentence of the last plain comment that has no code directly below it.
    pub section: String,
    /// The first paragraph of the comment, as one line.
    pub comment: String,
    pub code: String,
}

impl Item {
    /// Returns the first string literal of the code.
    pub fn literal(&self) -> Option<&str> {
        literals(&self.code).next()
    }

    /// Removes the sentence that starts with `name` and a colon, and ends the comment. Returns the
    /// rest of that sentence.
    pub fn take_field(&mut self, name: &str) -> Option<String> {
        let (text, value) = self.comment.rsplit_once(&format!(" {name}: "))?;
        let value = value.trim_end_matches('.').to_owned();
        self.comment = text.to_owned();
        Some(value)
    }
}

/// Returns the directory of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Reads a file. This and all other paths are relative to the repository.
pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

pub fn read_toml(path: &str) -> toml::Value {
    toml::Value::Table(read(path).parse().unwrap())
}

/// Returns the tables of the array `key`, which may be absent.
pub fn toml_tables<'a>(table: &'a toml::Value, key: &str) -> &'a [toml::Value] {
    table.get(key).map_or(&[], |list| list.as_array().unwrap())
}

/// Returns the string `key`, or an empty one if it is absent.
pub fn toml_text<'a>(table: &'a toml::Value, key: &str) -> &'a str {
    table.get(key).map_or("", |text| text.as_str().unwrap())
}

/// Returns the files at or below `path` in order, without the output of builds.
pub fn files(path: &str) -> Vec<String> {
    let Ok(entries) = root().join(path).read_dir() else {
        return vec![path.to_owned()];
    };

    let mut found = Vec::new();
    for entry in entries {
        let name = entry.unwrap().file_name();
        if name != "target" {
            found.extend(files(&format!("{path}/{}", name.display())));
        }
    }
    found.sort();
    found
}

/// Returns the Rust files at or below `path` that are not tests.
pub fn rust_files(path: &str) -> Vec<String> {
    let mut found = files(path);
    found.retain(|file| file.ends_with(".rs") && !file.contains("tests"));
    found
}

/// Reads a Rust file without its module of tests.
pub fn read_rust(path: &str) -> String {
    let mut text = read(path);
    if let Some(start) = text.find("\n#[cfg(test)]\nmod tests {") {
        text.truncate(start);
    }
    text
}

/// Returns the string literals on one line of code.
pub fn literals(line: &str) -> impl Iterator<Item = &str> {
    line.split('"').skip(1).step_by(2)
}

/// Returns the string literals of all Rust files at or below `path`, outside of tests and comments.
pub fn literals_below(path: &str) -> Vec<String> {
    let mut found = Vec::new();
    for file in rust_files(path) {
        for line in read_rust(&file).lines() {
            if !line.trim_start().starts_with("//") {
                found.extend(literals(line).map(str::to_owned));
            }
        }
    }
    found
}

/// Returns the unindented items of a file.
pub fn top_level(path: &str) -> Vec<Item> {
    items(read_rust(path).lines(), 0)
}

/// Returns the items directly inside the block whose first line contains `opening`.
pub fn block(path: &str, opening: &str) -> Vec<Item> {
    let text = read_rust(path);
    let mut lines = text.lines().skip_while(|line| !line.contains(opening));
    let first = lines.next();
    let outer = indentation(first.unwrap_or_else(|| panic!("{path} has no {opening:?}")));

    let inside = lines.take_while(|line| line.is_empty() || indentation(line) > outer);
    let found = items(inside, outer + INDENT);
    assert!(!found.is_empty(), "{path}: {opening:?} has no items");
    found
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

fn items<'a>(lines: impl Iterator<Item = &'a str>, depth: usize) -> Vec<Item> {
    let mut found = Vec::new();
    let mut section = String::new();
    let mut plain = Vec::new();
    let mut doc = Vec::new();

    for line in lines.filter(|line| line.is_empty() || indentation(line) == depth) {
        let line = line.trim();

        let ends_heading = line.is_empty() || line.starts_with("///");
        if ends_heading && !plain.is_empty() {
            section = first_sentence(&plain.join(" ")).to_owned();
            plain.clear();
        }

        if line.is_empty() || line.starts_with("//!") || line.starts_with("#[") {
            continue;
        }

        if let Some(text) = line.strip_prefix("///") {
            doc.push(text.trim());
        } else if let Some(text) = line.strip_prefix("//") {
            plain.push(text.trim());
        } else {
            let comment = doc.drain(..).chain(plain.drain(..));
            let paragraph = Vec::from_iter(comment.take_while(|text| !text.is_empty()));
            found.push(Item {
                section: section.clone(),
                comment: paragraph.join(" "),
                code: line.to_owned(),
            });
        }
    }
    found
}

/// Returns the first sentence without its period.
pub fn first_sentence(text: &str) -> &str {
    let sentence = text.split_once(". ").map_or(text, |(first, _)| first);
    sentence.trim_end_matches('.')
}
