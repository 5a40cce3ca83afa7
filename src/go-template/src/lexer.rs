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
    let mut out = Vec::new();
    let (mut rest, mut trim_start) = (text, false);
    while let Some(open) = rest.find("{{") {
        let (mut before, inside) = (&rest[..open], &rest[open + 2..]);
        let close = end_of_action(inside)
            .ok_or_else(|| ParseError::UnclosedAction(excerpt(&rest[open..])))?;
        let (mut action, after) = (&inside[..close], &inside[close + 2..]);
        if trim_start {
            before = before.trim_start();
        }
        if let Some(marked) = action
            .strip_prefix('-')
            .filter(|marked| marked.starts_with(char::is_whitespace))
        {
            (action, before) = (marked, before.trim_end());
        }
        trim_start = false;
        if let Some(marked) = action
            .strip_suffix('-')
            .filter(|marked| marked.ends_with(char::is_whitespace))
        {
            (action, trim_start) = (marked, true);
        }
        out.push(Segment::Text(before));
        let action = action.trim();
        let is_comment = action.starts_with("/*") && action.ends_with("*/") && action.len() >= 4;
        if !is_comment {
            out.push(Segment::Action(action));
        }
        rest = after;
    }
    out.push(Segment::Text(if trim_start {
        rest.trim_start()
    } else {
        rest
    }));
    out.retain(|segment| *segment != Segment::Text(""));
    Ok(out)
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
    let (mut quote, mut escaped) = (None, false);
    text.char_indices().find_map(|(offset, c)| {
        match quote {
            None if text[offset..].starts_with("}}") => return Some(offset),
            None if matches!(c, '"' | '`' | '\'') => quote = Some(c),
            Some(open) if c == open && !escaped => quote = None,
            _ => {}
        }
        escaped = matches!(quote, Some('"' | '\'')) && c == '\\' && !escaped;
        None
    })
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

/// Splits an action into tokens.
pub fn tokenize(action: &str) -> Result<Vec<Token>, SyntaxError> {
    let mut out = Vec::new();
    let mut rest = action.trim_start();
    while let Some(first) = rest.chars().next() {
        let (token, tail) = match first {
            '|' => (Token::Pipe, &rest[1..]),
            '(' => (Token::OpenParen, &rest[1..]),
            ',' => (Token::Comma, &rest[1..]),
            '=' => (Token::Assign, &rest[1..]),
            ':' if rest.starts_with(":=") => (Token::Declare, &rest[2..]),
            ')' => {
                let (names, tail) = field_path(&rest[1..]);
                (Token::CloseParen(names), tail)
            }
            '.' if !rest[1..].starts_with(|c: char| c.is_ascii_digit()) => {
                let (names, tail) = field_path(rest);
                let tail = if names.is_empty() { &rest[1..] } else { tail };
                (Token::Field(names), tail)
            }
            '$' => {
                let (name, tail) = identifier(&rest[1..]);
                let (names, tail) = field_path(tail);
                (Token::Variable(name.to_owned(), names), tail)
            }
            '"' => quoted_string(rest)?,
            '`' => {
                let end = rest[1..]
                    .find('`')
                    .ok_or_else(|| SyntaxError::UnterminatedString(excerpt(rest)))?;
                (
                    Token::Literal(Value::String(rest[1..=end].to_owned())),
                    &rest[end + 2..],
                )
            }
            c if c.is_ascii_digit() || matches!(c, '-' | '+' | '.') => number(rest)?,
            c if c.is_alphabetic() || c == '_' => {
                let (name, tail) = identifier(rest);
                (name_or_literal(name), tail)
            }
            c => return Err(SyntaxError::UnexpectedChar(c)),
        };
        // As in Go, operands must be separated from each other.
        let is_operand = !matches!(
            token,
            Token::Pipe | Token::OpenParen | Token::Comma | Token::Assign | Token::Declare
        );
        if is_operand
            && !tail.is_empty()
            && !tail.starts_with(|c: char| c.is_whitespace() || "|(),=:".contains(c))
        {
            return Err(SyntaxError::UnexpectedText(excerpt(tail)));
        }
        out.push(token);
        rest = tail.trim_start();
    }
    Ok(out)
}

fn name_or_literal(name: &str) -> Token {
    match name {
        "true" => Token::Literal(Value::Bool(true)),
        "false" => Token::Literal(Value::Bool(false)),
        "nil" => Token::Literal(Value::Null),
        name => Token::Name(name.to_owned()),
    }
}

fn identifier(text: &str) -> (&str, &str) {
    let end = text
        .find(|c: char| !(c.is_alphanumeric() || c == '_'))
        .unwrap_or(text.len());
    text.split_at(end)
}

/// Reads a field path such as `.A.B` from the start of `text`. Returns its names and the remaining
/// text.
fn field_path(text: &str) -> (Vec<String>, &str) {
    let (mut names, mut rest) = (Vec::new(), text);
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
    let mut out = String::new();
    let mut chars = input.char_indices().skip(1);
    while let Some((offset, c)) = chars.next() {
        match c {
            '"' => return Ok((Token::Literal(Value::String(out)), &input[offset + 1..])),
            '\\' => match chars.next().map(|(_, c)| c) {
                Some('n') => out.push('\n'),
                Some('t') => out.push('\t'),
                Some('r') => out.push('\r'),
                Some(c @ ('"' | '\\')) => out.push(c),
                Some(c) => return Err(SyntaxError::UnknownEscape(c)),
                None => break,
            },
            c => out.push(c),
        }
    }
    Err(SyntaxError::UnterminatedString(excerpt(input)))
}

fn number(input: &str) -> Result<(Token, &str), SyntaxError> {
    let end = input[1..]
        .find(|c: char| !(c.is_ascii_digit() || c == '.'))
        .map_or(input.len(), |end| end + 1);
    let (digits, tail) = input.split_at(end);
    let integer = digits.parse::<i64>().ok().map(Number::from);
    let number = integer.or_else(|| digits.parse::<f64>().ok().and_then(Number::from_f64));
    let number = number.ok_or_else(|| SyntaxError::InvalidNumber(digits.to_owned()))?;
    Ok((Token::Literal(Value::Number(number)), tail))
}
