//! Strings with arbitrary bytes.
//!
//! A Go string can hold any bytes, but a Rust string cannot. Each byte that is not part of valid
//! UTF-8 is therefore represented by one of the private-use characters U+10FF80 to U+10FFFF. Data
//! that may contain those characters must pass through [`escape_bytes`] to keep them.

/// Adding this to a byte that is not ASCII gives the character that represents it.
const ESCAPE_BASE: u32 = 0x10_FF00;

/// Converts bytes to a string that a template can use as its text or as a value.
/// [`crate::Template::render_bytes`] prints the original bytes.
pub fn escape_bytes(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());

    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if escaped_byte(c).is_some() {
                push_escaped(&mut text, c.to_string().as_bytes());
            } else {
                text.push(c);
            }
        }
        push_escaped(&mut text, chunk.invalid());
    }

    text
}

/// Reverses [`escape_bytes`].
pub fn unescape_bytes(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());

    for c in text.chars() {
        match escaped_byte(c) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }

    bytes
}

/// Appends the characters that represent `bytes`, none of which is ASCII.
fn push_escaped(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        text.extend(char::from_u32(ESCAPE_BASE + u32::from(*byte)));
    }
}

/// Returns the byte that `c` represents, if any.
fn escaped_byte(c: char) -> Option<u8> {
    let offset = u32::from(c).checked_sub(ESCAPE_BASE)?;
    u8::try_from(offset).ok().filter(|byte| !byte.is_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RenderContext, Template};
    use serde_json::Value;

    fn render(text: &[u8], value: &[u8]) -> Vec<u8> {
        let template = Template::parse(&escape_bytes(text), &[]).unwrap();
        let context = RenderContext {
            root: &Value::String(escape_bytes(value)),
            missing_text: "",
            strict: false,
            call: &|_, _| None,
        };
        template.render_bytes(&context).unwrap()
    }

    #[test]
    fn printed_value_keeps_its_bytes() {
        let mut value: Vec<u8> = (0..=u8::MAX).collect();
        value.extend_from_slice("é\u{10FF7F}\u{10FF80}\u{10FFFF}".as_bytes());

        assert_eq!(render(b"{{.}}", &value), value);
    }

    #[test]
    fn functions_use_the_original_bytes() {
        let value = b"a\xff\xc3\xa9";

        assert_eq!(render(b"\xfe{{len .}}", value), b"\xfe4");
        assert_eq!(render(b"{{slice . 1 3}}", value), b"\xff\xc3");
        assert_eq!(render(br#"{{printf "%q" .}}"#, b"a\xff"), br#""a\xff""#);
    }
}
