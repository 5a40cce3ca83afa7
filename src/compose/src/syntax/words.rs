//! Parsers for compound values: comma-separated fields and shell-style words.

/// A quote is not closed. The string is the whole input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unclosed quote in {0:?}")]
pub struct UnclosedQuote(String);

/// Splits comma-separated fields with CSV quoting, so `a=1,"b=2,3"` is two fields. Fails if a quote
/// is not closed.
pub fn split_fields(text: &str) -> Result<Vec<String>, UnclosedQuote> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut chars = text.chars().peekable();
    let mut quoted = false;
    while let Some(c) = chars.next() {
        match c {
            '"' if quoted && chars.next_if_eq(&'"').is_some() => field.push('"'),
            '"' if quoted || field.is_empty() => quoted = !quoted,
            ',' if !quoted => fields.push(std::mem::take(&mut field)),
            _ => field.push(c),
        }
    }
    if quoted {
        return Err(UnclosedQuote(text.to_owned()));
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
        let mut word: Option<String> = None;
        let mut chars = text.chars();
        let unclosed_quote = || UnclosedQuote(text.to_owned());
        while let Some(c) = chars.next() {
            match c {
                ' ' | '\t' | '\r' | '\n' => words.extend(word.take()),
                '#' if word.is_none() => drop(chars.find(|c| *c == '\n')),
                '\'' => loop {
                    let word = word.get_or_insert_default();
                    match chars.next().ok_or_else(unclosed_quote)? {
                        '\'' => break,
                        c => word.push(c),
                    }
                },
                '"' => loop {
                    let word = word.get_or_insert_default();
                    match chars.next().ok_or_else(unclosed_quote)? {
                        '"' => break,
                        '\\' => word.push(chars.next().ok_or_else(unclosed_quote)?),
                        c => word.push(c),
                    }
                },
                '\\' => word.get_or_insert_default().extend(chars.next()),
                c => word.get_or_insert_default().push(c),
            }
        }
        words.extend(word);
        Ok(Self(words))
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
