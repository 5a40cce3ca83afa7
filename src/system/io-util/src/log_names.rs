//! Names for the ids in log lines.
//!
//! Code logs plain ids, because most components have no access to names. The agent registers the
//! names here, and the logger adds them to each formatted line. Like the logger, the table belongs
//! to the whole process.

use parking_lot::RwLock;
use peer_model::ids::ID_TEXT_LEN;
use std::collections::BTreeMap;
use std::fmt::Display;

/// Longer names are truncated.
const MAX_NAME_CHARS: usize = 80;

/// The names by id. An entry survives one refresh, because objects are logged after their removal.
struct NameTable {
    current: BTreeMap<String, String>,
    previous: BTreeMap<String, String>,
}

static NAMES: RwLock<NameTable> = RwLock::new(NameTable {
    current: BTreeMap::new(),
    previous: BTreeMap::new(),
});

/// Registers the name of an id.
pub fn insert(id: impl Display, name: &str) {
    NAMES.write().current.insert(id.to_string(), sanitize(name));
}

/// Registers all current names, and drops those that were not registered since the previous
/// refresh. Periodic calls bound the table's size.
pub fn refresh(names: Vec<(String, String)>) {
    let names = names
        .into_iter()
        .map(|(id, name)| (id, sanitize(&name)))
        .collect();

    let mut table = NAMES.write();
    table.previous = std::mem::replace(&mut table.current, names);
}

/// Returns true if the id has a name.
pub fn contains(id: impl Display) -> bool {
    lookup(&id.to_string()).is_some()
}

/// Appends the name, in parentheses, to each id in a line of text.
pub fn annotate_text(line: &str) -> String {
    words(line)
        .map(|(word, separator)| match lookup(word) {
            Some(name) => format!("{word} ({name}){separator}"),
            None => format!("{word}{separator}"),
        })
        .collect()
}

/// Adds the member `names`, which maps ids to names, to a line that holds one JSON object.
pub fn annotate_json(line: &str) -> String {
    let names: BTreeMap<&str, String> = words(line)
        .filter_map(|(word, _)| Some((word, lookup(word)?)))
        .collect();
    let members: Vec<String> = names
        .iter()
        .map(|(id, name)| format!(r#""{id}":"{name}""#))
        .collect();

    match line.rsplit_once('}') {
        Some((object, end)) if !members.is_empty() => {
            format!(r#"{object},"names":{{{}}}}}{end}"#, members.join(","))
        }
        _ => line.to_owned(),
    }
}

fn lookup(word: &str) -> Option<String> {
    if word.len() != ID_TEXT_LEN {
        return None;
    }

    let table = NAMES.read();
    table
        .current
        .get(word)
        .or_else(|| table.previous.get(word))
        .cloned()
}

/// Splits a line into words, each with the separator that follows it. A terminal's colour code is a
/// separator. A path, a container name and a change id are one word each, so they stay intact.
fn words(mut line: &str) -> impl Iterator<Item = (&str, &str)> {
    std::iter::from_fn(move || {
        if line.is_empty() {
            return None;
        }

        let word_len = line.find(is_separator).unwrap_or(line.len());
        let (word, after_word) = line.split_at(word_len);
        let (separator, rest) = after_word.split_at(separator_len(after_word));
        line = rest;
        Some((word, separator))
    })
}

fn is_separator(c: char) -> bool {
    !c.is_ascii_alphanumeric() && !"-_./".contains(c)
}

/// Returns the length in bytes of the separator at the start of `text`: a whole colour code, which
/// runs from ESC to `m`, or else one character.
fn separator_len(text: &str) -> usize {
    if text.starts_with('\x1b')
        && let Some(code_end) = text.find('m')
    {
        return code_end + 1;
    }

    text.chars().next().map_or(0, char::len_utf8)
}

/// Names come from other nodes. The result needs no escaping in text or in JSON.
fn sanitize(name: &str) -> String {
    let is_safe = |c: char| c.is_alphanumeric() || "-_.:[]".contains(c);
    name.chars()
        .take(MAX_NAME_CHARS)
        .map(|c| if is_safe(c) { c } else { '?' })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::NodeId;

    #[test]
    fn ids_are_named_until_two_refreshes_omit_them() {
        let id = NodeId::from_u128(1);
        let unknown = NodeId::from_u128(2);
        insert(id, "web\"\n1");
        assert_eq!(
            annotate_text(&format!("é node={id}, {unknown}\n")),
            format!("é node={id} (web??1), {unknown}\n")
        );
        assert_eq!(
            annotate_text(&format!("=\x1b[0m{id}")),
            format!("=\x1b[0m{id} (web??1)")
        );
        let compound = format!("change=1f-{id} container=web.1.{id} path=/nodes/{id}");
        assert_eq!(annotate_text(&compound), compound);
        assert_eq!(
            annotate_json(&format!("{{\"node\":\"{id}\"}}\n")),
            format!("{{\"node\":\"{id}\",\"names\":{{\"{id}\":\"web??1\"}}}}\n")
        );
        assert_eq!(annotate_json("{\"a\":1}\n"), "{\"a\":1}\n");
        refresh(Vec::new());
        assert!(contains(id));
        refresh(Vec::new());
        assert!(!contains(id));
    }
}
