//! Repairs the syntax errors that go-yaml tolerates, by editing the text before it is parsed again.

use super::YamlError;
use granit_parser::{ErrorKind, Event, Parser, StructureStyle};

/// Corrects a syntax error that go-yaml tolerates. Returns `None` for any other error.
pub(super) fn repair(text: &str, error: &YamlError) -> Option<String> {
    let (offset, _) = text.char_indices().nth(error.position.index())?;
    let (before, rest) = text.split_at(offset);

    let mut repaired = text.to_owned();
    match error.syntax.as_deref()? {
        // "a"#comment
        ErrorKind::CommentNotSeparated if rest.starts_with('#') => repaired.insert(offset, ' '),
        // [cat, -]
        ErrorKind::PlainScalarStartsWithDashFlowIndicator if rest.starts_with('-') => {
            repaired.replace_range(offset..offset + 1, "'-'");
        }
        // "it\'s"
        ErrorKind::UnknownQuotedScalarEscape => {
            repaired.remove(offset + find_escaped_apostrophe(rest)?);
        }
        // *alias: value
        ErrorKind::UnknownAnchor | ErrorKind::SimpleKeyExpected if rest.starts_with('*') => {
            let alias = rest.split_whitespace().next()?.strip_suffix(':')?;
            repaired.insert(offset + alias.len(), ' ');
        }
        // A line of a flow collection that starts with a tab.
        ErrorKind::TabInBlockIndentation if is_in_flow_collection(text) => {
            let tab = before.rfind('\t')?;
            repaired.replace_range(tab..tab + 1, " ");
        }
        _ => return None,
    }

    Some(repaired)
}

/// Returns the offset of the first `\'` in the double-quoted string at the start of `text`.
fn find_escaped_apostrophe(text: &str) -> Option<usize> {
    let mut chars = text.char_indices().skip(1);
    loop {
        match chars.next()? {
            (_, '"') => return None,
            (backslash, '\\') => {
                let (_, escaped) = chars.next()?;
                if escaped == '\'' {
                    return Some(backslash);
                }
            }
            _ => {}
        }
    }
}

/// Returns true if the first syntax error in `text` is inside `[...]` or `{...}`.
fn is_in_flow_collection(text: &str) -> bool {
    let mut open = Vec::new();
    for (event, _) in Parser::new_from_str(text).map_while(Result::ok) {
        match event {
            Event::SequenceStart { style, .. } | Event::MappingStart { style, .. } => {
                open.push(style)
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                open.pop();
            }
            _ => {}
        }
    }

    open.last() == Some(&StructureStyle::Flow)
}
