//! Variable interpolation (`${VAR}`) in Compose files, and the parser for `.env` files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Variable values by name.
pub type Variables = BTreeMap<String, String>;

/// The reason why a value can't be expanded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InterpolationError {
    /// This text nests too many variables.
    #[error("{0:?} has variables nested more than {MAX_DEPTH} deep")]
    TooDeep(String),
    /// This text has a `${` that is not closed.
    #[error("{0:?} has a ${{ without a closing }}")]
    UnclosedBrace(String),
    /// This text has a `$` that is not followed by a name.
    #[error("{0:?} has a $ that does not start a variable: write $$ for a literal dollar sign")]
    StrayDollar(String),
    /// This expression starts with the given invalid name.
    #[error("${{{0}}}: {1:?} is not a valid variable name")]
    InvalidName(String, String),
    /// This expression has an unknown operator.
    #[error(
        "invalid syntax in ${{{0}}}: expected ${{VAR}}, ${{VAR:-default}}, ${{VAR:?error}} or ${{VAR:+replacement}}"
    )]
    InvalidOperator(String),
    /// This required variable has no value. The second string is the explanation from the file.
    #[error("the variable {0} is missing: {1}")]
    Required(String, String),
}

/// An invalid line in an environment file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: line {line}: {reason}", .file.display())]
pub struct EnvFileError {
    file: PathBuf,
    line: usize,
    reason: LineError,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum LineError {
    #[error("{0:?} is not a valid variable name")]
    InvalidName(String),
    #[error("a quote is not closed")]
    UnclosedQuote,
    #[error(transparent)]
    Interpolation(#[from] InterpolationError),
}

/// Expands the variables in `text`, and appends the names of unset variables to `unset`.
///
/// Supports `$VAR`, `${VAR}`, `${VAR:-default}`, `${VAR-default}`, `${VAR:?error}`, `${VAR?error}`,
/// `${VAR:+replacement}` and `${VAR+replacement}`. Defaults and replacements may contain variables.
/// `$$` is a literal dollar sign.
pub fn interpolate(text: &str, variables: &Variables, unset: &mut Vec<String>) -> Result<String, InterpolationError> {
    expand(text, variables, unset, 0)
}

/// Maximum nesting of variables inside defaults and replacements.
const MAX_DEPTH: usize = 16;

fn expand(
    text: &str,
    variables: &Variables,
    unset: &mut Vec<String>,
    depth: usize,
) -> Result<String, InterpolationError> {
    if depth > MAX_DEPTH {
        return Err(InterpolationError::TooDeep(text.to_owned()));
    }
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        out.push_str(before);
        if let Some(tail) = after.strip_prefix('$') {
            out.push('$');
            rest = tail;
        } else if let Some(braced) = after.strip_prefix('{') {
            let end = find_closing_brace(braced).ok_or_else(|| InterpolationError::UnclosedBrace(text.to_owned()))?;
            out.push_str(&expand_braced(&braced[..end], variables, unset, depth)?);
            rest = &braced[end + 1..];
        } else {
            let end = after.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(after.len());
            let name = &after[..end];
            if !is_name(name) {
                return Err(InterpolationError::StrayDollar(text.to_owned()));
            }
            out.push_str(&lookup(name, variables, unset));
            rest = &after[end..];
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// Returns the offset of the `}` that matches a `{` just before `text`.
fn find_closing_brace(text: &str) -> Option<usize> {
    let mut open = 1;
    for (offset, c) in text.char_indices() {
        match c {
            '{' => open += 1,
            '}' => open -= 1,
            _ => {}
        }
        if open == 0 {
            return Some(offset);
        }
    }
    None
}

fn expand_braced(
    expression: &str,
    variables: &Variables,
    unset: &mut Vec<String>,
    depth: usize,
) -> Result<String, InterpolationError> {
    let end = expression.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_')).unwrap_or(expression.len());
    let (name, rest) = expression.split_at(end);
    if !is_name(name) {
        return Err(InterpolationError::InvalidName(expression.to_owned(), name.to_owned()));
    }
    let (colon, rest) = rest.strip_prefix(':').map_or((false, rest), |rest| (true, rest));
    let current = variables.get(name).filter(|value| !(colon && value.is_empty()));
    let (operator, operand) = match rest.chars().next() {
        None if !colon => return Ok(lookup(name, variables, unset)),
        Some(operator @ ('-' | '?' | '+')) => (operator, &rest[1..]),
        _ => return Err(InterpolationError::InvalidOperator(expression.to_owned())),
    };
    match (operator, current) {
        ('-', Some(value)) | ('?', Some(value)) => Ok(value.clone()),
        ('-', None) | ('+', Some(_)) => expand(operand, variables, unset, depth + 1),
        ('+', None) => Ok(String::new()),
        (_, _) => {
            let reason = if operand.is_empty() { "it is required" } else { operand };
            Err(InterpolationError::Required(name.to_owned(), reason.to_owned()))
        }
    }
}

fn lookup(name: &str, variables: &Variables, unset: &mut Vec<String>) -> String {
    variables.get(name).cloned().unwrap_or_else(|| {
        unset.push(name.to_owned());
        String::new()
    })
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && !name.starts_with(|c: char| c.is_ascii_digit())
}

/// Parses a `.env` file or an `env_file`. `file` is used in error messages.
///
/// Each line is `NAME=VALUE`, with an optional `export` and shell-style quotes. A line with only
/// `NAME` takes its value from `environment`.
///
/// Unquoted and double-quoted values are interpolated with `environment` and the earlier lines. A
/// value that refers to an unset variable is kept unchanged, because passwords can contain dollar
/// signs.
pub fn parse_env_file(
    text: &str,
    file: &Path,
    environment: &Variables,
) -> Result<Vec<(String, String)>, Box<EnvFileError>> {
    let mut entries: Vec<(String, String)> = Vec::new();
    let mut variables = environment.clone();
    for (number, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").unwrap_or(line).trim_start();
        let line_error = |reason| Box::new(EnvFileError { file: file.to_owned(), line: number + 1, reason });
        let Some((name, raw)) = line.split_once('=') else {
            if let Some(value) = environment.get(line) {
                entries.push((line.to_owned(), value.clone()));
            }
            continue;
        };
        let name = name.trim();
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(line_error(LineError::InvalidName(name.to_owned())));
        }
        let value = parse_env_value(raw.trim(), &variables).map_err(line_error)?;
        variables.insert(name.to_owned(), value.clone());
        entries.push((name.to_owned(), value));
    }
    Ok(entries)
}

fn parse_env_value(raw: &str, variables: &Variables) -> Result<String, LineError> {
    if let Some(rest) = raw.strip_prefix('\'') {
        let end = rest.find('\'').ok_or(LineError::UnclosedQuote)?;
        return Ok(rest[..end].to_owned());
    }
    if let Some(rest) = raw.strip_prefix('"') {
        let mut text = String::new();
        let mut chars = rest.chars();
        loop {
            match chars.next().ok_or(LineError::UnclosedQuote)? {
                '"' => break,
                '\\' => match chars.next().ok_or(LineError::UnclosedQuote)? {
                    'n' => text.push('\n'),
                    't' => text.push('\t'),
                    other => text.push(other),
                },
                other => text.push(other),
            }
        }
        return expand_if_all_set(&text, variables);
    }
    // A `#` starts a trailing comment only after a space.
    let end = raw.find(" #").unwrap_or(raw.len());
    expand_if_all_set(raw[..end].trim_end(), variables)
}

fn expand_if_all_set(text: &str, variables: &Variables) -> Result<String, LineError> {
    let mut unset = Vec::new();
    let expanded = interpolate(text, variables, &mut unset)?;
    Ok(if unset.is_empty() { expanded } else { text.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables() -> Variables {
        [("A", "1"), ("E", ""), ("NAME", "web")].map(|(k, v)| (k.to_owned(), v.to_owned())).into()
    }

    fn interpolated(text: &str) -> Result<String, InterpolationError> {
        interpolate(text, &variables(), &mut Vec::new())
    }

    #[test]
    fn all_compose_variable_forms_are_expanded() {
        for (text, expected) in [
            ("plain", "plain"),
            ("$A-${A}", "1-1"),
            ("$$A", "$A"),
            ("${E:-d}${E-d}", "d"),
            ("${U:-d}${U-d}", "dd"),
            ("${U:-${A}${V:-x}}", "1x"),
            ("${A:+y}${U:+n}${E+z}", "yz"),
            ("${A:?no}", "1"),
            ("img:${TAG:-1.2}@${NAME}", "img:1.2@web"),
            ("{{.Task.Slot}}", "{{.Task.Slot}}"),
        ] {
            assert_eq!(interpolated(text).unwrap(), expected, "{text}");
        }
        let mut unset = Vec::new();
        assert_eq!(interpolate("$U${V}", &variables(), &mut unset).unwrap(), "");
        assert_eq!(unset, ["U", "V"]);
    }

    #[test]
    fn missing_variable_and_invalid_syntax_are_errors() {
        assert_eq!(interpolated("${U:?set it}").unwrap_err().to_string(), "the variable U is missing: set it");
        assert!(interpolated("${E:?}").unwrap_err().to_string().contains("E is missing"));
        for broken in ["${A", "${A:x}", "$", "a$ b", "${1}", "${A!}"] {
            assert!(interpolated(broken).is_err(), "{broken}");
        }
        let deep = format!("{}x{}", "${U:-".repeat(20), "}".repeat(20));
        assert!(interpolated(&deep).unwrap_err().to_string().contains("nested"));
    }

    #[test]
    fn env_file_supports_quotes_comments_and_export() {
        let text = "# a comment\n\nexport B=2\nC = \"x ${B}\\n\" \nD='$B'\nE=a b # why\nA\nUNKNOWN\nF=\nG=abc$def\n";
        let entries = parse_env_file(text, Path::new(".env"), &variables()).unwrap();
        let entries: Vec<_> = entries.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(
            entries,
            [("B", "2"), ("C", "x 2\n"), ("D", "$B"), ("E", "a b"), ("A", "1"), ("F", ""), ("G", "abc$def")]
        );
        assert_eq!(
            parse_env_file("x\n=1", Path::new(".env"), &Variables::new()).unwrap_err().to_string(),
            ".env: line 2: \"\" is not a valid variable name"
        );
        assert!(
            parse_env_file("A=\"x", Path::new(".env"), &Variables::new())
                .unwrap_err()
                .to_string()
                .starts_with(".env: line 1")
        );
    }
}
