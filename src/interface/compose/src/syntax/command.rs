//! Splitting of a command line into words, by the rules of Docker Compose.
//!
//! No shell runs the command. Unlike in `docker stack deploy`, `#` is an ordinary character, and an
//! operator such as `&&` ends the command.

use super::UnclosedQuote;

/// The words of a command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CommandLine {
    /// The words before the first operator.
    pub words: Vec<String>,
    /// The first character of the unquoted operator that has ended the command, if there is one.
    pub operator: Option<char>,
}

/// The part of a word that the next character belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Span {
    Plain,
    /// Text up to this quote, which is removed.
    Quoted(char),
    /// A command substitution up to this character. It is kept, and not run.
    Substitution(char),
}

impl std::str::FromStr for CommandLine {
    type Err = UnclosedQuote;

    fn from_str(text: &str) -> Result<Self, UnclosedQuote> {
        let mut line = Self::default();
        // This is `None` between words. Quotes can start a word that stays empty.
        let mut word: Option<String> = None;
        let mut span = Span::Plain;
        let mut chars = text.chars();

        while let Some(c) = chars.next() {
            match (span, c) {
                (_, '\\') if span != Span::Quoted('\'') => {
                    let escaped = match chars.next().ok_or(UnclosedQuote)? {
                        't' => '\t',
                        'n' => '\n',
                        other => other,
                    };
                    word.get_or_insert_default().push(escaped);
                }
                (Span::Plain, ' ' | '\t' | '\r' | '\n') => line.words.extend(word.take()),
                (Span::Plain, '\'' | '"') => {
                    word.get_or_insert_default();
                    span = Span::Quoted(c);
                }
                (Span::Quoted(quote), _) if c == quote => span = Span::Plain,
                (Span::Plain, ';' | '&' | '|' | '<' | '>') => {
                    // The number in `2>file` belongs to the operator.
                    let is_number = |word: &String| word.starts_with(|c: char| c.is_ascii_digit());
                    if c == '>' && word.as_ref().is_some_and(is_number) {
                        word = None;
                    }
                    line.operator = Some(c);
                    break;
                }
                _ => {
                    let word = word.get_or_insert_default();
                    span = match (span, c) {
                        (Span::Plain, '`') => Span::Substitution('`'),
                        (Span::Plain, '(') if word.ends_with('$') => Span::Substitution(')'),
                        (Span::Substitution(end), _) if c == end => Span::Plain,
                        _ => span,
                    };
                    word.push(c);
                }
            }
        }

        if span != Span::Plain {
            return Err(UnclosedQuote);
        }
        line.words.extend(word);
        Ok(line)
    }
}
