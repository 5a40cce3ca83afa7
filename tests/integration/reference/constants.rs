//! The constants of the product, and their values in words.
//!
//! A template or a comment cites a constant in backticks, with as much of its module's path as makes
//! it unique, but with at least one part: `limits::MAX_REPLICAS`. The page shows the value.

use super::source::{self, Item};
use std::sync::LazyLock;

const TIME_UNITS: [(u64, &str); 3] = [(86_400, "day"), (3_600, "hour"), (60, "minute")];
const SIZE_UNITS: [(u64, &str); 3] = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];

/// All constants at the top level of a module of the product or the simulator.
pub static ALL: LazyLock<Vec<Constant>> = LazyLock::new(|| {
    let files = ["src", "netsim/src"].map(source::rust_files).concat();
    files.iter().flat_map(|file| in_file(file)).collect()
});

pub struct Constant {
    /// The module's path, which starts with the crate's folder: `model::spec::backups`.
    pub module: String,
    pub name: String,
    pub item: Item,
}

impl Constant {
    /// Returns the value with its unit.
    pub fn value(&self) -> String {
        let (_, expression) = self.item.code.split_once(" = ").unwrap();
        let expression = expression.trim_end_matches([';', ')']);

        if let Some(seconds) = expression.strip_prefix("Duration::from_secs(") {
            return time(product(seconds));
        }
        if let Some(hours) = expression.strip_prefix("Duration::from_hours(") {
            return time(product(hours) * 3_600);
        }
        if let Some(minutes) = expression.strip_prefix("Duration::from_mins(") {
            return time(product(minutes) * 60);
        }
        if let Some(millis) = expression.strip_prefix("Duration::from_millis(") {
            return format!("{} ms", count(product(millis)));
        }
        if let Some(seconds) = expression.strip_suffix(" * SECOND") {
            return time(product(seconds));
        }
        if self.name.ends_with("_BYTES") {
            return size(product(expression));
        }
        count(product(expression))
    }
}

/// Returns the constants of a file, in order.
pub fn in_file(path: &str) -> Vec<Constant> {
    // A module's name starts with its crate, which is in a group below `src`.
    let group_depth = if path.starts_with("src/") { 2 } else { 0 };
    let parts = path.trim_end_matches(".rs").split('/').skip(group_depth);
    let parts = parts.filter(|part| !["src", "lib", "mod"].contains(part));
    let module = Vec::from_iter(parts).join("::");

    let mut found = Vec::new();
    for item in source::top_level(path) {
        let mut words = item.code.split(' ');
        let first = words.find(|word| !word.starts_with("pub"));
        let name = words.next().and_then(|word| word.strip_suffix(':'));

        if let (Some("const"), Some(name)) = (first, name) {
            found.push(Constant {
                module: module.clone(),
                name: name.to_owned(),
                item,
            });
        }
    }
    found
}

/// Replaces each cited constant in `text` with its value.
pub fn expand(text: &str) -> String {
    let mut expanded = text.to_owned();
    for span in text.split('`') {
        if let Some((module, name)) = span.rsplit_once("::")
            && name.starts_with(|c: char| c.is_ascii_uppercase())
            && !span.contains(' ')
        {
            expanded = expanded.replace(&format!("`{span}`"), &find(module, name).value());
        }
    }
    expanded
}

fn find(module: &str, name: &str) -> &'static Constant {
    let suffix = format!("::{module}");
    let candidates = Vec::from_iter(ALL.iter().filter(|constant| {
        constant.name == name && format!("::{}", constant.module).ends_with(&suffix)
    }));

    match candidates[..] {
        [constant] => constant,
        [] => panic!("a page cites {module}::{name}, which does not exist"),
        _ => panic!("{module}::{name} is ambiguous: cite it with a longer path"),
    }
}

fn product(expression: &str) -> u64 {
    let factors = expression.split(" * ").map(|factor| {
        let number = factor.replace('_', "").parse::<u64>();
        number.unwrap_or_else(|_| panic!("{expression} is not a product of numbers"))
    });
    factors.product()
}

fn time(seconds: u64) -> String {
    for (length, unit) in TIME_UNITS {
        if seconds.is_multiple_of(length) {
            let plural = if seconds == length { "" } else { "s" };
            return format!("{} {unit}{plural}", seconds / length);
        }
    }
    format!("{seconds} s")
}

fn size(bytes: u64) -> String {
    for (length, unit) in SIZE_UNITS {
        if bytes.is_multiple_of(length) {
            return format!("{} {unit}", count(bytes / length));
        }
    }
    format!("{} bytes", count(bytes))
}

fn count(number: u64) -> String {
    match number / 1_000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", count(thousands), number % 1_000),
    }
}
