//! Parser for environment files in Docker Compose's syntax: `.env`, `env_file` and `label_file`.
//!
//! A statement is `[export] NAME=VALUE`, `NAME: VALUE`, or only `NAME`. A quoted value can span
//! lines. Variables are expanded, except in single quotes.

use crate::interpolate::{InterpolationError, MAX_EXPANDED_BYTES, interpolate_like_compose};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The variables of environment files, by name.
pub type Definitions = BTreeMap<String, Definition>;

/// The value of a variable.
#[derive(Debug, Clone)]
pub struct Definition {
    /// The value, in which an unset variable is empty.
    pub value: String,
    /// Set if the value uses an unset variable. It is reported only if the value itself is used.
    unset_error: Option<Box<EnvFileError>>,
}

impl Definition {
    /// Creates a definition that uses no unset variable.
    pub fn complete(value: &str) -> Self {
        Self {
            value: value.to_owned(),
            unset_error: None,
        }
    }

    /// Fails if the value uses an unset variable. Such a value is usually a password with a `$`,
    /// and only its owner can say whether the database has the whole text or the shortened one.
    pub fn check(&self) -> Result<(), Box<EnvFileError>> {
        self.unset_error.clone().map_or(Ok(()), Err)
    }
}

/// An invalid line in an environment file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: line {line}: {reason}", .file.display())]
pub struct EnvFileError {
    file: PathBuf,
    line: usize,
    reason: LineError,
}

impl EnvFileError {
    fn new(file: &Path, line: usize, reason: LineError) -> Box<Self> {
        Box::new(Self {
            file: file.to_owned(),
            line,
            reason,
        })
    }

    pub(crate) fn invalid_name(file: &Path, line: usize) -> Box<Self> {
        Self::new(file, line, LineError::InvalidName)
    }
}

/// The reason why a line is invalid. The messages omit its text, which may be a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum LineError {
    #[error("expected NAME=VALUE, with a name that has no spaces")]
    InvalidName,
    #[error("expected NAME=VALUE, but the name has the character {0:?}")]
    InvalidCharacter(char),
    #[error(
        "the variable {0} is not set in the environment or on an earlier line: set it, write \
         ${{{0}:-}} if it is optional, or put the value in single quotes"
    )]
    Unset(String),
    #[error(
        "the value of {0} has a $ before a variable that is not set: put the value in single \
         quotes to keep all of it, or write ${{NAME:-}} to omit that part, as Docker Compose does"
    )]
    UnsetWithoutBraces(String),
    #[error("a quote is not closed")]
    UnclosedQuote,
    #[error("text follows the closing quote: put all of the value inside the quotes")]
    TextAfterQuote,
    #[error(transparent)]
    Interpolation(#[from] InterpolationError),
}

/// Adds the variables of an environment file to `definitions`. `file` is used in error messages.
///
/// A value can use the variables of `outer`, and else those of `definitions`. A name without a
/// value takes it from `outer`, and is omitted if it is not set there.
pub fn parse(
    text: &str,
    file: &Path,
    outer: &dyn Fn(&str) -> Option<Definition>,
    definitions: &mut Definitions,
) -> Result<(), Box<EnvFileError>> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut reader = Reader {
        rest: &text,
        line: 1,
    };
    let mut expanded_bytes = 0;

    while reader.skip_to_statement() {
        let line = reader.line;
        let fail = |reason| EnvFileError::new(file, line, reason);

        let (name, value) = reader.statement().map_err(fail)?;
        let lookup = |name: &str| outer(name).or_else(|| definitions.get(name).cloned());
        let definition = match value {
            Value::Inherited => outer(name),
            Value::Literal(text) => Some(Definition::complete(&text)),
            Value::Template(text) => Some(expand(name, &text, &lookup, &fail)?),
        };
        let Some(definition) = definition else {
            continue;
        };

        expanded_bytes += definition.value.len();
        if expanded_bytes > MAX_EXPANDED_BYTES {
            return Err(fail(InterpolationError::TotalTooLarge.into()));
        }
        definitions.insert(name.to_owned(), definition);
    }

    Ok(())
}

/// Expands the variables in `text`, which is the value of `name`. `fail` adds the line to an error.
fn expand(
    name: &str,
    text: &str,
    lookup: &dyn Fn(&str) -> Option<Definition>,
    fail: &dyn Fn(LineError) -> Box<EnvFileError>,
) -> Result<Definition, Box<EnvFileError>> {
    // A value inherits the error of any variable that it uses.
    let mut unset_error = None;
    let mut value_of = |used: &str| {
        let definition = lookup(used)?;
        if definition.unset_error.is_some() {
            unset_error = definition.unset_error;
        }
        Some(definition.value)
    };

    let mut unset = Vec::new();
    let value = interpolate_like_compose(text, &mut value_of, &mut unset)
        .map_err(|error| fail(error.into()))?;

    // The error names the unset variable only if it was written as `${NAME}`. In `$NAME`, the
    // supposed name may be a part of a password.
    if let Some(missing) = unset.into_iter().next() {
        let reason = match text.contains(&format!("${{{missing}}}")) {
            true => LineError::Unset(missing),
            false => LineError::UnsetWithoutBraces(name.to_owned()),
        };
        unset_error = Some(fail(reason));
    }
    Ok(Definition { value, unset_error })
}

/// The right side of a statement.
enum Value {
    /// The statement has only a name.
    Inherited,
    /// Text from single quotes.
    Literal(String),
    /// Text whose variables are to be expanded.
    Template(String),
}

/// A position in an environment file.
struct Reader<'a> {
    rest: &'a str,
    line: usize,
}

impl<'a> Reader<'a> {
    /// Consumes and returns the text before the first character for which `is_end` is true.
    fn take_until(&mut self, is_end: impl FnMut(char) -> bool) -> &'a str {
        let end = self.rest.find(is_end).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);

        self.line += taken.matches('\n').count();
        self.rest = rest;
        taken
    }

    /// Consumes the next character if it is one of `expected`.
    fn take_one_of(&mut self, expected: &[char]) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = self.rest.strip_prefix(expected)?;
        Some(next)
    }

    fn skip_blanks(&mut self) {
        self.take_until(|c| !is_blank(c));
    }

    fn is_at_line_end(&self) -> bool {
        self.rest.is_empty() || self.rest.starts_with('\n')
    }

    /// Skips white space and comments. Returns false at the end of the file.
    fn skip_to_statement(&mut self) -> bool {
        loop {
            self.take_until(|c| !c.is_whitespace());
            if !self.rest.starts_with('#') {
                return !self.rest.is_empty();
            }
            self.take_until(|c| c == '\n');
        }
    }

    fn statement(&mut self) -> Result<(&'a str, Value), LineError> {
        let name = self.name()?;
        if self.take_one_of(&['=', ':']).is_none() {
            return Ok((name, Value::Inherited));
        }
        self.skip_blanks();

        let value = match self.take_one_of(&['\'', '"']) {
            Some('\'') => Value::Literal(self.quoted('\'')?.replace("\\'", "'")),
            Some(quote) => Value::Template(unescape(self.quoted(quote)?)),
            None => {
                // A `#` starts a comment only after a space.
                let line = self.take_until(|c| c == '\n');
                let text = line.split_once(" #").map_or(line, |(text, _)| text);
                Value::Template(text.trim_end().to_owned())
            }
        };
        Ok((name, value))
    }

    /// Reads a name, and stops before the `=` or `:`, or at the end of the line.
    fn name(&mut self) -> Result<&'a str, LineError> {
        if let Some(rest) = self.rest.strip_prefix("export")
            && rest.starts_with(is_blank)
        {
            self.rest = rest;
        }

        let name = self.take_until(|c| "=:\n".contains(c)).trim();
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(LineError::InvalidName);
        }

        let is_valid = |c: &char| c.is_alphanumeric() || "_.-[]".contains(*c);
        match name.chars().find(|c| !is_valid(c)) {
            Some(invalid) => Err(LineError::InvalidCharacter(invalid)),
            None => Ok(name),
        }
    }

    /// Reads up to the closing `quote`, and returns the text with its escapes unchanged.
    fn quoted(&mut self, quote: char) -> Result<&'a str, LineError> {
        let mut is_escaped = false;
        let text = self.take_until(|c| {
            let is_end = c == quote && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            is_end
        });
        self.take_one_of(&[quote]).ok_or(LineError::UnclosedQuote)?;

        let is_separated = self.rest.starts_with(is_blank);
        self.skip_blanks();
        if self.is_at_line_end() || self.rest.starts_with('#') {
            return Ok(text);
        }

        // Another `NAME=VALUE` may follow on the same line.
        let next = self.rest.trim_start_matches(|c| !"=\n".contains(c));
        if is_separated && next.starts_with('=') {
            return Ok(text);
        }

        // Docker Compose takes other text for a name without a value, and so drops it.
        Err(LineError::TextAfterQuote)
    }
}

fn is_blank(c: char) -> bool {
    c.is_whitespace() && c != '\n'
}

/// Resolves the backslash escapes of a value in double quotes. An unknown escape is kept.
fn unescape(quoted: &str) -> String {
    let mut text = String::new();
    let mut rest = quoted;

    while let Some((before, after)) = rest.split_once('\\') {
        text.push_str(before);

        let mut chars = after.chars();
        match chars.next() {
            Some('a') => text.push('\x07'),
            Some('b') => text.push('\x08'),
            Some('f') => text.push('\x0c'),
            Some('n') => text.push('\n'),
            Some('r') => text.push('\r'),
            Some('t') => text.push('\t'),
            Some('v') => text.push('\x0b'),
            // The later expansion of variables turns `$$` into a literal `$`.
            Some('$') => text.push_str("$$"),
            Some(escaped @ ('"' | '\\')) => text.push(escaped),
            // `\0101` is the character 0o101. With other digits, only the zero is dropped.
            Some('0') => match octal_character(chars.as_str()) {
                Some((character, tail)) => {
                    text.push(character);
                    chars = tail.chars();
                }
                None => text.push('\\'),
            },
            other => text.extend(['\\'].into_iter().chain(other)),
        }
        rest = chars.as_str();
    }

    text + rest
}

/// Splits `text` into the character that its first three octal digits encode, and the rest.
fn octal_character(text: &str) -> Option<(char, &str)> {
    let (digits, tail) = text.split_at_checked(3)?;
    if digits.starts_with('+') {
        return None;
    }
    Some((u8::from_str_radix(digits, 8).ok()?.into(), tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Vec<String>, String> {
        let mut definitions = Definitions::new();
        parse(text, Path::new(".env"), &|_| None, &mut definitions).map_err(|e| e.to_string())?;

        let mut lines = Vec::new();
        for (name, definition) in definitions {
            definition.check().map_err(|error| error.to_string())?;
            lines.push(format!("{name}={}", definition.value));
        }
        Ok(lines)
    }

    #[test]
    fn file_as_editors_save_it_equals_the_clean_one() {
        let clean = "# note\nexport A=1\nB=\"x\ny\"\nC='z'\n";
        assert_eq!(parsed(clean).unwrap(), ["A=1", "B=x\ny", "C=z"]);

        for saved in [
            clean.replace('\n', "\r\n"),
            clean.replace('\n', "\r"),
            clean.replace("export ", "export\t"),
            clean.replace("1\n", "1 \t\n").replace("'\n", "'  \n"),
            clean.trim_end().to_owned(),
        ] {
            assert_eq!(parsed(&saved), parsed(clean), "{saved:?}");
        }
    }

    #[test]
    fn invalid_line_is_named_without_its_text() {
        for (line, cause) in [
            ("=hunter2", "expected NAME=VALUE"),
            ("my hunter2", "no spaces"),
            ("hunter2!", "the character '!'"),
            ("\u{feff}B=hunter2", r"the character '\u{feff}'"),
            ("B=\"hunter2", "not closed"),
            ("B='a'hunter2", "follows the closing quote"),
            ("B='a' hunter2\nC=1", "follows the closing quote"),
            ("B=a$hunter2", "the value of B has a $"),
            ("B=hunter2${UNSET}", "the variable UNSET is not set"),
            ("B=hunter2${", "no closing }"),
        ] {
            let error = parsed(&format!("A='1\n2'\n\n{line}\n")).unwrap_err();

            assert!(error.starts_with(".env: line 4: "), "{line}: {error}");
            assert!(error.contains(cause), "{line}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn unset_variable_is_reported_through_the_values_that_use_it() {
        let error = parsed("Z=a$b\nA=${Z}").unwrap_err();

        assert!(error.starts_with(".env: line 1: the value of Z"), "{error}");
    }
}
