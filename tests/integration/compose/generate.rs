//! Generator of Compose files from the values in `values.txt`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

/// Keys that Docker rejects in one service, even if they are in different files.
const CONFLICTS: [[&str; 2]; 2] = [
    ["deploy.mode", "deploy.replicas"],
    ["healthcheck.test", "healthcheck.disable"],
];

/// Keys that version 20.10 of the docker CLI merges differently from version 28.
const MERGED_DIFFERENTLY: [&str; 9] = [
    "command",
    "entrypoint",
    "volumes",
    "deploy.replicas",
    "deploy.update_config",
    "deploy.rollback_config",
    "deploy.restart_policy",
    "healthcheck.retries",
    "environment",
];

/// Generates files. The same seed always gives the same files.
pub struct Generator {
    /// The lines of each section of `values.txt`, by heading.
    sections: BTreeMap<&'static str, Vec<&'static str>>,
    is_current_cli: bool,
    state: u64,
    /// The heading and text of each line that no file has used yet.
    pub unused: BTreeSet<(&'static str, &'static str)>,
}

impl Generator {
    /// Without `is_current_cli`, the files use only what old versions of the CLI read the same way.
    pub fn new(seed: u64, is_current_cli: bool) -> Self {
        let mut sections: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let mut heading = None;
        for line in include_str!("values.txt").lines() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            // A `+` marks a value or a section that needs the current CLI.
            let is_enabled = is_current_cli || !line.starts_with('+');
            let line = line.strip_prefix('+').unwrap_or(line);
            if let Some(next) = line.strip_prefix("== ") {
                heading = is_enabled.then_some(next);
            } else if is_enabled && let Some(heading) = heading {
                sections.entry(heading).or_default().push(line);
            }
        }

        let unused = sections
            .iter()
            .flat_map(|(heading, lines)| lines.iter().map(|line| (*heading, *line)))
            .collect();
        Self {
            sections,
            is_current_cli,
            state: seed,
            unused,
        }
    }

    /// Returns a number below `bound`, from a linear congruential generator.
    fn below(&mut self, bound: usize) -> usize {
        self.state = self
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.state >> 33).unwrap() % bound
    }

    /// Returns a line of a section, with its placeholders replaced.
    fn value(&mut self, heading: &'static str) -> String {
        let index = self.below(self.sections[heading].len());
        let line = self.sections[heading][index];
        self.unused.remove(&(heading, line));

        let mut out = String::new();
        let mut rest = line;
        while let Some((start, end)) = rest.find('<').zip(rest.find('>')) {
            out.push_str(&rest[..start]);
            out.push_str(&self.value(&rest[start..=end]));
            rest = &rest[end + 1..];
        }
        out + rest
    }

    /// Returns the lines of YAML that follow a key. The first line continues the key's line.
    fn lines(&mut self, heading: &'static str) -> Vec<String> {
        let is_list = heading.ends_with("[]");
        if !is_list && !heading.ends_with("{}") {
            return vec![self.value(heading)];
        }

        // Old versions merge an empty list like a missing one.
        let min_items = usize::from(!self.is_current_cli);
        let item_count = self.below(6).max(min_items);

        let mut lines = vec![String::new()];
        let mut seen = BTreeSet::new();
        for _ in 0..item_count {
            let value = self.value(heading);

            // Docker rejects duplicate items, and variables can make two items equal.
            let identity = if is_list {
                value.split(['=', ',']).next()
            } else {
                value.split(':').next()
            };
            if seen.insert(identity.unwrap().to_owned()) {
                lines.push(if is_list { format!("- {value}") } else { value });
            }
        }

        if seen.is_empty() {
            // The heading ends with the YAML for an empty list or map.
            return vec![heading[heading.len() - 2..].to_owned()];
        }

        lines
    }

    /// Returns the files of one stack, in the order in which they are merged.
    pub fn stack(&mut self) -> Vec<String> {
        let mut stack = StackState {
            file_count: 1 + self.below(3),
            used_keys: BTreeSet::new(),
        };

        let mut files = Vec::new();
        for index in 0..stack.file_count {
            files.push(self.file(index == 0, &mut stack));
        }
        files
    }

    /// Returns one file of a stack. Only the first file has every service and every resource.
    fn file(&mut self, is_first: bool, stack: &mut StackState) -> String {
        let mut values = Values::new();
        for service in ["one", "two", "three-3", "Four_4"] {
            let is_left_out = !is_first && self.below(4) == 0;
            if !is_left_out {
                self.add_service(service, is_first, stack, &mut values);
            }
        }

        for heading in self.headings() {
            let Some(key) = heading.strip_prefix("resource ") else {
                continue;
            };
            if is_first || self.below(4) == 0 {
                values.insert(key.split('.').collect(), self.lines(heading));
            }
        }

        let version = if self.is_current_cli { "3.13" } else { "3.9" };
        render(version, &values)
    }

    /// Adds about a third of the possible keys of a service to `values`.
    fn add_service(
        &mut self,
        service: &'static str,
        is_first: bool,
        stack: &mut StackState,
        values: &mut Values,
    ) {
        for heading in self.headings() {
            let Some(key) = heading.strip_prefix("service ") else {
                continue;
            };
            let key = key.trim_end_matches(['[', ']', '{', '}']);

            let is_required = is_first && key == "image";
            if !is_required {
                let is_drawn = self.below(3) == 0;
                let is_comparable = stack.file_count == 1
                    || self.is_current_cli
                    || !MERGED_DIFFERENTLY.contains(&key);
                if !is_drawn || !is_comparable || stack.has_conflict(service, key) {
                    continue;
                }
            }

            stack.used_keys.insert((service, key));
            let mut path = vec!["services", service];
            path.extend(key.split('.'));
            values.insert(path, self.lines(heading));
        }
    }

    fn headings(&self) -> Vec<&'static str> {
        self.sections.keys().copied().collect()
    }
}

/// The result of [`Generator::lines`] for each path of keys in one file.
type Values = BTreeMap<Vec<&'static str>, Vec<String>>;

/// The choices that apply to all files of a stack.
struct StackState {
    file_count: usize,
    /// Each service with each key that a file has set for it.
    used_keys: BTreeSet<(&'static str, &'static str)>,
}

impl StackState {
    /// Returns whether the service already has a key that Docker rejects together with `key`.
    fn has_conflict(&self, service: &'static str, key: &'static str) -> bool {
        CONFLICTS
            .iter()
            .filter(|pair| pair.contains(&key))
            .flatten()
            .any(|other| *other != key && self.used_keys.contains(&(service, *other)))
    }
}

/// Formats a Compose file.
fn render(version: &str, values: &Values) -> String {
    let mut text = format!("version: '{version}'\nx-text: &text from an anchor\n");
    let mut previous: &[&str] = &[];
    for (path, lines) in values {
        // The paths are sorted, so the keys that this path shares with the previous one are open.
        let shared = path
            .iter()
            .zip(previous)
            .take_while(|(a, b)| a == b)
            .count();
        for (depth, key) in path.iter().enumerate().skip(shared) {
            write!(text, "\n{}{key}: ", "  ".repeat(depth)).unwrap();
        }

        let line_break = format!("\n{}", "  ".repeat(path.len()));
        text.push_str(&lines.join(&line_break));
        previous = path;
    }
    text + "\n"
}
