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
        for line in include_str!("values.txt")
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let is_enabled = is_current_cli || !line.starts_with('+');
            let line = line.strip_prefix('+').unwrap_or(line);
            match (line.strip_prefix("== "), heading) {
                (Some(next), _) => heading = is_enabled.then_some(next),
                (None, Some(heading)) if is_enabled => {
                    sections.entry(heading).or_default().push(line)
                }
                _ => {}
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
        let (mut out, mut rest) = (String::new(), line);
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
        let (mut lines, mut seen) = (vec![String::new()], BTreeSet::new());
        // Old versions merge an empty list like a missing one.
        for _ in 0..self.below(6).max(usize::from(!self.is_current_cli)) {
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
            vec![heading[heading.len() - 2..].to_owned()]
        } else {
            lines
        }
    }

    /// Returns the files of one stack, in the order in which they are merged.
    pub fn stack(&mut self) -> Vec<String> {
        let mut used_keys = BTreeSet::new();
        let count = 1 + self.below(3);
        (0..count)
            .map(|index| self.file(index == 0, count, &mut used_keys))
            .collect()
    }

    /// Returns one of the `count` files of a stack.
    fn file(
        &mut self,
        is_first: bool,
        count: usize,
        used_keys: &mut BTreeSet<(&'static str, &'static str)>,
    ) -> String {
        let mut values: BTreeMap<Vec<&str>, Vec<String>> = BTreeMap::new();
        let headings: Vec<&'static str> = self.sections.keys().copied().collect();
        for service in ["one", "two", "three-3", "Four_4"] {
            if !is_first && self.below(4) == 0 {
                continue;
            }
            for heading in &headings {
                let Some(key) = heading.strip_prefix("service ") else {
                    continue;
                };
                let key = key.trim_end_matches(['[', ']', '{', '}']);
                let is_used =
                    |other: &&'static str| *other != key && used_keys.contains(&(service, *other));
                let conflicts = CONFLICTS
                    .iter()
                    .any(|pair| pair.contains(&key) && pair.iter().any(is_used));
                let is_comparable =
                    count == 1 || self.is_current_cli || !MERGED_DIFFERENTLY.contains(&key);
                if (is_first && key == "image")
                    || (self.below(3) == 0 && !conflicts && is_comparable)
                {
                    used_keys.insert((service, key));
                    values.insert(
                        ["services", service]
                            .into_iter()
                            .chain(key.split('.'))
                            .collect(),
                        self.lines(heading),
                    );
                }
            }
        }
        for heading in &headings {
            if let Some(key) = heading
                .strip_prefix("resource ")
                .filter(|_| is_first || self.below(4) == 0)
            {
                values.insert(key.split('.').collect(), self.lines(heading));
            }
        }
        let version = if self.is_current_cli { "3.13" } else { "3.9" };
        let mut text = format!("version: '{version}'\nx-text: &text from an anchor\n");
        let mut previous: &[&str] = &[];
        for (path, lines) in &values {
            let shared = path
                .iter()
                .zip(previous)
                .take_while(|(a, b)| a == b)
                .count();
            for (depth, key) in path.iter().enumerate().skip(shared) {
                write!(text, "\n{}{key}: ", "  ".repeat(depth)).unwrap();
            }
            text.push_str(&lines.join(&format!("\n{}", "  ".repeat(path.len()))));
            previous = path;
        }
        text + "\n"
    }
}
