//! Template lexer. It splits a template into segments, and each `{{...}}` action into tokens.

use crate::{ParseError, SyntaxError};
use serde_json::{Number, Value};

/// A part of a template: literal text or an action.
#[derive(Debug, PartialEq)]
pub enum Segment<'t> {
    /// Literal text.
    Text(&'t str),
    /// The text between `{{` and `}}`, without surrounding whitespace and trim markers.
    Action(&'t str),
}

/// Splits a template into segments. Drops comments, and the whitespace before `{{-` and after
/// `-}}`.
pub fn split_segments(text: &str) -> Result<Vec<Segment<'_>>, ParseError> {
    let mut segments = Vec::new();
    let mut rest = text;

    while let Some(open) = rest.find("{{") {
        let inside = &rest[open + 2..];
        let Some(close) = end_of_action(inside) else {
            return Err(ParseError::UnclosedAction(excerpt(&rest[open..])));
        };

        let mut before = &rest[..open];
        let mut action = &inside[..close];
        let mut after = &inside[close + 2..];

        // A dash is a trim marker only if whitespace separates it from the action: `{{-3}}` is a
        // number.
        if let Some(unmarked) = action.strip_prefix('-')
            && unmarked.starts_with(char::is_whitespace)
        {
            action = unmarked;
            before = before.trim_end();
        }
        if let Some(unmarked) = action.strip_suffix('-')
            && unmarked.ends_with(char::is_whitespace)
        {
            action = unmarked;
            after = after.trim_start();
        }

        if !before.is_empty() {
            segments.push(Segment::Text(before));
        }
        let action = action.trim();
        if !is_comment(action) {
            segments.push(Segment::Action(action));
        }
        rest = after;
    }

    if !rest.is_empty() {
        segments.push(Segment::Text(rest));
    }
    Ok(segments)
}

fn is_comment(action: &str) -> bool {
    action
        .strip_prefix("/*")
        .is_some_and(|rest| rest.ends_with("*/"))
}

/// Returns the start of `text`, for an error message.
pub fn excerpt(text: &str) -> String {
    text.chars().take(80).collect()
}

/// Returns the offset of the first `}}` that is outside quotes and comments.
fn end_of_action(text: &str) -> Option<usize> {
    let start = text.trim_start_matches('-').trim_start();
    if start.starts_with("/*") {
        let end = text.find("*/")? + 2;
        return Some(end + text[end..].find("}}")?);
    }

    let mut open_quote = None;
    let mut is_escaped = false;
    for (offset, c) in text.char_indices() {
        match open_quote {
            None if text[offset..].starts_with("}}") => return Some(offset),
            None if matches!(c, '"' | '`' | '\'') => open_quote = Some(c),
            Some(quote) if c == quote && !is_escaped => open_quote = None,
            _ => {}
        }

        // A backslash has no special meaning between backticks.
        let allows_escapes = matches!(open_quote, Some('"' | '\''));
        is_escaped = allows_escapes && c == '\\' && !is_escaped;
    }

    None
}

/// A token inside an action.
#[derive(Debug, Clone, PartialEq)]
pub enum Token {
    /// A field path, such as `.A.B`.
    Field(Vec<String>),
    /// A variable name and a field path, such as `$x.A`.
    Variable(String, Vec<String>),
    /// A keyword or a function name.
    Name(String),
    /// A string, number, boolean or `nil`.
    Literal(Value),
    /// `|`
    Pipe,
    /// `(`
    OpenParen,
    /// `)` and the field path that follows it.
    CloseParen(Vec<String>),
    /// `:=`
    Declare,
    /// `=`
    Assign,
    /// `,`
    Comma,
}

impl Token {
    /// Returns true if the token is a value, or ends one.
    fn is_operand(&self) -> bool {
        !matches!(
            self,
            Self::Pipe | Self::OpenParen | Self::Comma | Self::Assign | Self::Declare
        )
    }
}

/// Splits an action into tokens.
pub fn tokenize(action: &str) -> Result<Vec<Token>, SyntaxError> {
    let is_separator = |c: char| c.is_whitespace() || "|(),=:".contains(c);
    let mut tokens = Vec::new();
    let mut rest = action.trim_start();

    while let Some(first) = rest.chars().next() {
        let (token, tail) = next_token(first, rest)?;

        // As in Go, operands must be separated from each other.
        let is_separated = tail.is_empty() || tail.starts_with(is_separator);
        if token.is_operand() && !is_separated {
            return Err(SyntaxError::UnexpectedText(excerpt(tail)));
        }

        tokens.push(token);
        rest = tail.trim_start();
    }

    Ok(tokens)
}

/// Reads one token from `input`, whose first character is `first`. Also returns the remaining text.
fn next_token(first: char, input: &str) -> Result<(Token, &str), SyntaxError> {
    let after_first = &input[first.len_utf8()..];

    match first {
        '|' => Ok((Token::Pipe, after_first)),
        '(' => Ok((Token::OpenParen, after_first)),
        ',' => Ok((Token::Comma, after_first)),
        '=' => Ok((Token::Assign, after_first)),
        ':' if input.starts_with(":=") => Ok((Token::Declare, &input[2..])),
        ')' => {
            let (names, tail) = field_path(after_first);
            Ok((Token::CloseParen(names), tail))
        }
        '.' if !after_first.starts_with(|c: char| c.is_ascii_digit()) => {
            let (names, tail) = field_path(input);
            // `field_path` does not consume a lone `.`.
            let tail = if names.is_empty() { after_first } else { tail };
            Ok((Token::Field(names), tail))
        }
        '$' => {
            let (name, tail) = identifier(after_first);
            let (names, tail) = field_path(tail);
            Ok((Token::Variable(name.to_owned(), names), tail))
        }
        '"' => quoted_string(input),
        '`' => match after_first.split_once('`') {
            Some((text, tail)) => Ok((Token::Literal(Value::from(text)), tail)),
            None => Err(SyntaxError::UnterminatedString(excerpt(input))),
        },
        '0'..='9' | '-' | '+' | '.' => number(input),
        _ if first.is_alphabetic() || first == '_' => {
            let (name, tail) = identifier(input);
            Ok((name_or_literal(name), tail))
        }
        _ => Err(SyntaxError::UnexpectedChar(first)),
    }
}

fn name_or_literal(name: &str) -> Token {
    match name {
        "true" => Token::Literal(Value::Bool(true)),
        "false" => Token::Literal(Value::Bool(false)),
        "nil" => Token::Literal(Value::Null),
        name => Token::Name(name.to_owned()),
    }
}

/// Splits `text` after its leading letters, digits and underscores.
fn identifier(text: &str) -> (&str, &str) {
    let end = text
        .find(|c: char| !(c.is_alphanumeric() || c == '_'))
        .unwrap_or(text.len());
    text.split_at(end)
}

/// Reads a field path such as `.A.B` from the start of `text`. Returns its names and the remaining
/// text.
fn field_path(text: &str) -> (Vec<String>, &str) {
    let mut names = Vec::new();
    let mut rest = text;

    while let Some(tail) = rest.strip_prefix('.') {
        let (name, tail) = identifier(tail);
        if name.is_empty() {
            break;
        }
        names.push(name.to_owned());
        rest = tail;
    }

    (names, rest)
}

/// Reads a double-quoted string with Go's escape sequences.
fn quoted_string(input: &str) -> Result<(Token, &str), SyntaxError> {
    let mut text = String::new();
    let mut chars = input.char_indices().skip(1);

    while let Some((offset, c)) = chars.next() {
        match c {
            '"' => return Ok((Token::Literal(Value::String(text)), &input[offset + 1..])),
            '\\' => match chars.next().map(|(_, c)| c) {
                Some('n') => text.push('\n'),
                Some('t') => text.push('\t'),
                Some('r') => text.push('\r'),
                Some(c @ ('"' | '\\')) => text.push(c),
                Some(c) => return Err(SyntaxError::UnknownEscape(c)),
                None => break,
            },
            c => text.push(c),
        }
    }

    Err(SyntaxError::UnterminatedString(excerpt(input)))
}

/// Reads a decimal number, whose first character may be a sign.
fn number(input: &str) -> Result<(Token, &str), SyntaxError> {
    let end = input[1..]
        .find(|c: char| !(c.is_ascii_digit() || c == '.'))
        .map_or(input.len(), |end| end + 1);
    let (digits, tail) = input.split_at(end);

    let number = match digits.parse::<i64>() {
        Ok(integer) => Some(Number::from(integer)),
        Err(_) => digits.parse().ok().and_then(Number::from_f64),
    };
    match number {
        Some(number) => Ok((Token::Literal(Value::Number(number)), tail)),
        None => Err(SyntaxError::InvalidNumber(digits.to_owned())),
    }
}
