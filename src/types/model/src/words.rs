//! Parsers for compound values: comma-separated fields and shell-style words.

use std::str::Chars;

/// A quote is not closed. The message omits the input, which may contain a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the value has an unclosed quote")]
pub struct UnclosedQuote;

/// Splits comma-separated fields with CSV quoting, so `a=1,"b=2,3"` is two fields. Fails if a quote
/// is not closed.
pub fn split_fields(text: &str) -> Result<Vec<String>, UnclosedQuote> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut chars = text.chars().peekable();
    let mut quoted = false;

    while let Some(c) = chars.next() {
        match c {
            // Inside quotes, two quotes stand for one.
            '"' if quoted && chars.peek() == Some(&'"') => {
                chars.next();
                field.push('"');
            }
            '"' if quoted || field.is_empty() => quoted = !quoted,
            ',' if !quoted => fields.push(std::mem::take(&mut field)),
            _ => field.push(c),
        }
    }

    if quoted {
        return Err(UnclosedQuote);
    }

    fields.push(field);
    Ok(fields)
}

/// A command line split into words as by the docker CLI: `--args "sh -c 'echo hi'"`.
///
/// A `#` at the start of a word begins a comment. Unlike in a shell, a backslash inside double
/// quotes escapes any character, and variables are not expanded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShellWords(pub Vec<String>);

impl std::str::FromStr for ShellWords {
    type Err = UnclosedQuote;

    fn from_str(text: &str) -> Result<Self, UnclosedQuote> {
        let mut words = Vec::new();
        // This is `None` between words. Quotes can start a word that stays empty.
        let mut word: Option<String> = None;
        let mut chars = text.chars();

        while let Some(c) = chars.next() {
            match c {
                ' ' | '\t' | '\r' | '\n' => {
                    if let Some(finished) = word.take() {
                        words.push(finished);
                    }
                }
                '#' if word.is_none() => skip_line(&mut chars),
                '\'' | '"' => {
                    let quoted = read_quoted(&mut chars, c).ok_or(UnclosedQuote)?;
                    word.get_or_insert_default().push_str(&quoted);
                }
                '\\' => {
                    let word = word.get_or_insert_default();
                    if let Some(escaped) = chars.next() {
                        word.push(escaped);
                    }
                }
                c => word.get_or_insert_default().push(c),
            }
        }

        if let Some(last) = word {
            words.push(last);
        }
        Ok(Self(words))
    }
}

fn skip_line(chars: &mut Chars<'_>) {
    for c in chars {
        if c == '\n' {
            break;
        }
    }
}

/// Consumes and returns the text up to the closing `quote`. Returns `None` if there is none.
fn read_quoted(chars: &mut Chars<'_>, quote: char) -> Option<String> {
    let mut text = String::new();
    loop {
        match chars.next()? {
            c if c == quote => return Some(text),
            '\\' if quote == '"' => text.push(chars.next()?),
            c => text.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_fields_keep_their_commas() {
        assert_eq!(
            split_fields("type=tmpfs,target=/run").unwrap(),
            ["type=tmpfs", "target=/run"]
        );
        assert_eq!(
            split_fields(r#"a,"b=1,2","say ""hi""""#).unwrap(),
            ["a", "b=1,2", "say \"hi\""]
        );
        assert!(split_fields("\"a").is_err());
    }

    #[test]
    fn words_are_split_by_shell_rules() {
        let words = |text: &str| text.parse::<ShellWords>().map(|words| words.0);
        assert_eq!(
            words(r#"sh -c 'echo "a b"' x\ y "p \"q\" \n" "" "#).unwrap(),
            ["sh", "-c", "echo \"a b\"", "x y", "p \"q\" n", ""]
        );
        assert_eq!(words("a#b #c d\ne '#f'").unwrap(), ["a#b", "e", "#f"]);
        assert_eq!(words("").unwrap(), [""; 0]);
        assert!(words("'open").is_err());
    }
}
