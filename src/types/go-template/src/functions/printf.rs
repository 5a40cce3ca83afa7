//! The subset of Go's `printf` that templates use.

use super::{MAX_WIDTH, format_go_value, type_name};
use crate::FunctionError;
use crate::bytes::unescape_bytes;
use serde_json::{Number, Value};
use std::iter::Peekable;
use std::str::Chars;

/// Implements `printf` for `%s %v %d %q %t %%`, with an optional width and a `-` or `0` flag. A
/// precision limits the length of a string.
pub(super) fn printf(format: &str, args: &[Value]) -> Result<String, FunctionError> {
    let mut output = String::new();
    let mut args = args.iter();
    let mut chars = format.chars().peekable();

    while let Some(c) = chars.next() {
        if c != '%' {
            output.push(c);
            continue;
        }

        let directive = Directive::parse(&mut chars)?;
        if directive.verb == '%' {
            output.push('%');
            continue;
        }

        let Some(arg) = args.next() else {
            return Err(FunctionError::MissingArgument(directive.verb));
        };
        let text = directive.format(arg)?;
        output.push_str(&directive.pad(&text)?);
    }

    if args.next().is_some() {
        return Err(FunctionError::ExtraArguments);
    }
    Ok(output)
}

/// One placeholder of a `printf` format, such as `%-10.3s`.
struct Directive {
    /// The flag `-`.
    aligns_left: bool,
    /// The flag `0`. It has no effect together with `-`.
    pads_with_zeros: bool,
    /// The digits of the minimum width. They are empty if there is none.
    width: String,
    /// The maximum number of characters of a string.
    precision: Option<usize>,
    verb: char,
}

impl Directive {
    /// Reads the characters that follow a `%`.
    fn parse(chars: &mut Peekable<Chars<'_>>) -> Result<Self, FunctionError> {
        let mut aligns_left = false;
        let mut pads_with_zeros = false;
        while let Some(flag) = chars.next_if(|c| matches!(c, '-' | '0')) {
            if flag == '-' {
                aligns_left = true;
            } else {
                pads_with_zeros = true;
            }
        }

        let width = take_digits(chars);

        let mut precision = None;
        if chars.next_if_eq(&'.').is_some() {
            precision = Some(saturating_number(&take_digits(chars)));
        }

        let verb = chars.next().ok_or(FunctionError::MissingVerb)?;
        Ok(Self {
            aligns_left,
            pads_with_zeros,
            width,
            precision,
            verb,
        })
    }

    /// Formats `arg` without padding.
    fn format(&self, arg: &Value) -> Result<String, FunctionError> {
        match (self.verb, arg, self.precision) {
            ('s' | 'v', Value::String(text), Some(max_chars)) => {
                Ok(text.chars().take(max_chars).collect())
            }
            ('s' | 'v', _, None) => Ok(format_go_value(arg)),
            ('d', Value::Number(number), None) if is_whole(number) => Ok(number.to_string()),
            ('t', Value::Bool(flag), None) => Ok(flag.to_string()),
            ('q', Value::String(text), None) => Ok(quote(text)),
            _ => Err(FunctionError::InvalidVerb(self.verb, type_name(arg))),
        }
    }

    /// Extends `text` to the minimum width.
    fn pad(&self, text: &str) -> Result<String, FunctionError> {
        let min_width = saturating_number(&self.width);
        if min_width > MAX_WIDTH {
            return Err(FunctionError::WidthTooLarge(self.width.clone()));
        }

        let missing = min_width.saturating_sub(text.chars().count());
        if self.aligns_left {
            return Ok(format!("{text}{}", " ".repeat(missing)));
        }

        let fill = if self.pads_with_zeros { "0" } else { " " };
        Ok(format!("{}{text}", fill.repeat(missing)))
    }
}

/// Implements `%q`. As in Go, a byte that is not part of valid UTF-8 becomes `\xNN`.
fn quote(text: &str) -> String {
    let mut inner = String::new();

    // `unescape_bytes` restores the bytes that a string stands for, which need not be UTF-8.
    for chunk in unescape_bytes(text).utf8_chunks() {
        let quoted = format!("{:?}", chunk.valid());
        inner.push_str(&quoted[1..quoted.len() - 1]);
        inner.push_str(&chunk.invalid().escape_ascii().to_string());
    }

    format!("\"{inner}\"")
}

fn take_digits(chars: &mut Peekable<Chars<'_>>) -> String {
    let mut digits = String::new();
    while let Some(digit) = chars.next_if(char::is_ascii_digit) {
        digits.push(digit);
    }
    digits
}

/// Parses decimal digits. No digits are 0, and a number that is too large is `usize::MAX`.
fn saturating_number(digits: &str) -> usize {
    if digits.is_empty() {
        return 0;
    }
    digits.parse().unwrap_or(usize::MAX)
}

fn is_whole(number: &Number) -> bool {
    number.as_f64().is_some_and(|value| value.fract() == 0.0)
}
