//! Output formats of the `inspect` commands.
//!
//! Every format except `--pretty` works on the agent's own JSON, so it also shows fields that this
//! version of the CLI has no type for.

use crate::client::parse_response;
use crate::console::Console;
use crate::error::CliError;
use crate::escape;
use crate::template;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Output format of the `inspect` commands, for objects of type `T`.
pub enum InspectFormat<'a, T> {
    /// One indented JSON array. This is the default.
    Json,
    /// One JSON object per line.
    JsonLines,
    /// A Go template, rendered for each object.
    Template(&'a str),
    /// Human-readable text, produced from an object and the current time.
    Pretty(fn(&T, Timestamp) -> String),
}

impl<'a, T> InspectFormat<'a, T> {
    /// Returns the format that a `--format` value selects.
    pub fn from_flag(format: Option<&'a str>) -> Self {
        match format {
            None | Some("") => InspectFormat::Json,
            Some("json") => InspectFormat::JsonLines,
            Some(template) => InspectFormat::Template(template),
        }
    }
}

/// Fields that a service's JSON may omit. They are set to null before rendering a template, so that
/// they are not rejected as unknown.
const OPTIONAL_FIELDS: [&str; 4] = ["PreviousSpec", "UpdateStatus", "JobStatus", "ServiceStatus"];

fn with_optional_fields(mut value: Value) -> Value {
    // Only a service has an endpoint.
    if let Some(service) = value.as_object_mut()
        && service.contains_key("Endpoint")
    {
        for name in OPTIONAL_FIELDS {
            service.entry(name).or_insert(Value::Null);
        }
    }

    value
}

/// Prints objects in the given format. `bodies` are the agent's unparsed responses.
pub fn print_objects<T: DeserializeOwned>(
    bodies: &[String],
    format: InspectFormat<'_, T>,
    console: &mut Console,
) -> Result<(), CliError> {
    match format {
        InspectFormat::Json => console.line(&indented(&format!("[{}]", bodies.join(","))))?,
        InspectFormat::JsonLines => {
            for body in bodies {
                console.line(body.trim())?;
            }
        }
        InspectFormat::Template(template) => {
            for body in bodies {
                let object = with_optional_fields(parse_response(body)?);
                console.line(&template::render(template, &object)?)?;
            }
        }
        InspectFormat::Pretty(pretty) => {
            for body in bodies {
                let object = parse_for_display(body)?;
                console.print(&pretty(&object, console.now()))?;
            }
        }
    }

    Ok(())
}

/// Parses a response that is only shown as text. Each of its strings stays on one line.
pub fn parse_for_display<T: DeserializeOwned>(body: &str) -> Result<T, CliError> {
    let escaped = escape::strings(parse_response(body)?);
    Ok(parse_response(&escaped.to_string())?)
}

/// Indents JSON text with four spaces, like the docker CLI. Key order and literals are preserved.
fn indented(text: &str) -> String {
    let mut out = String::with_capacity(text.len() * 2);
    let mut depth = 0usize;
    let mut chars = text
        .chars()
        .filter(|c| !matches!(c, '\n' | '\r' | '\t'))
        .peekable();
    let mut in_string = false;

    while let Some(c) = chars.next() {
        match c {
            // The escaped character may be a quote, which does not end the string.
            '\\' if in_string => {
                out.push(c);
                if let Some(escaped) = chars.next() {
                    out.push(escaped);
                }
            }
            '"' => {
                in_string = !in_string;
                out.push(c);
            }
            _ if in_string => out.push(c),
            ' ' => {}
            '{' | '[' => {
                out.push(c);

                // An empty object or array stays on one line.
                while chars.next_if_eq(&' ').is_some() {}
                match chars.next_if(|next| matches!(next, '}' | ']')) {
                    Some(close) => out.push(close),
                    None => {
                        depth += 1;
                        newline(&mut out, depth);
                    }
                }
            }
            '}' | ']' => {
                depth = depth.saturating_sub(1);
                newline(&mut out, depth);
                out.push(c);
            }
            ',' => {
                out.push(c);
                newline(&mut out, depth);
            }
            ':' => out.push_str(": "),
            _ => out.push(c),
        }
    }

    out
}

/// Starts a new line that is indented `depth` times.
fn newline(out: &mut String, depth: usize) {
    out.push('\n');
    out.push_str(&"    ".repeat(depth));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indenting_preserves_key_order_and_literals() {
        let text = "[{\"b\":1, \"a\":{ },\"s\":\"x, \\\"{y}: z\\\\\",\n\"l\":[1.50,true]}]\n";
        let expected = "[\n    {\n        \"b\": 1,\n        \"a\": {},\n        \"s\": \"x, \\\"{y}: z\\\\\",\n        \"l\": [\n            1.50,\n            true\n        ]\n    }\n]";
        assert_eq!(indented(text), expected);
        assert_eq!(indented("[]"), "[]");
    }
}
