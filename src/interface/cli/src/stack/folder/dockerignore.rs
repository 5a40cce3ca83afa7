//! The patterns of a `.dockerignore` file.
//!
//! They differ from those of Git: a pattern starts at the top of the context, and `!` can include a
//! file of an excluded directory. The reference is the behaviour of `moby/patternmatcher`.

use peer_compose::clean;
use std::path::Path;

/// A part of a [`Pattern`].
#[derive(Debug, PartialEq)]
enum Token {
    Literal(char),
    /// `?`
    AnyChar,
    /// `[a-z]` or `[^a-z]`
    Class {
        is_negated: bool,
        ranges: Vec<(char, char)>,
    },
    /// `*`
    AnyName,
    /// `**` or `**/`, which matches any number of whole directories.
    AnyDirectories,
    /// `**` at the end, or before a literal suffix.
    Anything,
}

/// A pattern for paths that are relative to a build context.
#[derive(Debug)]
pub struct Pattern(Vec<Token>);

impl Pattern {
    /// Parses a pattern. A leading `/` or `./` and a trailing `/` have no effect.
    pub fn parse(text: &str) -> Self {
        let cleaned = clean(&Path::new("/").join(text));
        let cleaned = cleaned.to_string_lossy();
        let text = cleaned.trim_start_matches('/');

        let mut tokens = Vec::new();
        let mut chars = text.chars().peekable();
        while let Some(c) = chars.next() {
            tokens.push(match c {
                '*' if chars.next_if_eq(&'*').is_some() => {
                    chars.next_if_eq(&'/');
                    match chars.peek() {
                        Some(_) => Token::AnyDirectories,
                        None => Token::Anything,
                    }
                }
                '*' => Token::AnyName,
                '?' => Token::AnyChar,
                '[' => {
                    let class: String = chars.by_ref().take_while(|c| *c != ']').collect();
                    parse_class(&class)
                }
                '\\' => Token::Literal(chars.next().unwrap_or('\\')),
                _ => Token::Literal(c),
            });
        }

        // Docker compares a pattern such as `**.env` as a plain suffix.
        if let Some(suffix) = text.strip_prefix("**")
            && !suffix.starts_with('/')
            && !suffix.contains(['*', '?', '[', ']', '\\'])
        {
            tokens[0] = Token::Anything;
        }
        Self(tokens)
    }

    /// Returns true if the pattern matches the relative `path` itself.
    pub fn matches(&self, path: &Path) -> bool {
        let chars = Vec::from_iter(path.to_string_lossy().chars());

        // For each length, whether the tokens so far match that many characters.
        let mut matched = vec![false; chars.len() + 1];
        matched[0] = true;
        for token in &self.0 {
            matched = token.advance(&matched, &chars);
        }
        matched[chars.len()]
    }

    /// Returns false if the pattern matches no path below the relative `dir`.
    fn may_match_below(&self, dir: &Path) -> bool {
        let chars = Vec::from_iter(dir.to_string_lossy().chars().chain(['/']));

        let mut matched = vec![false; chars.len() + 1];
        matched[0] = true;
        for token in &self.0 {
            matched = token.advance(&matched, &chars);
            if matched[chars.len()] {
                return true;
            }
        }
        false
    }

    /// Returns true if the pattern spells out the relative `path`, or continues below it.
    pub fn names(&self, path: &Path) -> bool {
        let spelled = Vec::from_iter(path.to_string_lossy().chars().map(Token::Literal));

        let rest = self.0.strip_prefix(spelled.as_slice());
        matches!(rest, Some([] | [Token::Literal('/'), ..]))
    }
}

impl Token {
    /// Matches one more token against the path `chars`. `before[n]` is true if the earlier tokens
    /// match the first `n` characters. The result has the same meaning, including this token.
    fn advance(&self, before: &[bool], chars: &[char]) -> Vec<bool> {
        let may_be_empty = matches!(self, Self::AnyName | Self::AnyDirectories | Self::Anything);
        let mut after = vec![may_be_empty && before[0]];

        // True once the earlier tokens have matched any prefix, after which a `**` can start.
        let mut has_started = false;

        for (index, &c) in chars.iter().enumerate() {
            has_started |= before[index];

            let takes_char = match self {
                Self::Literal(literal) => before[index] && c == *literal,
                Self::AnyChar => before[index] && c != '/',
                Self::Class { is_negated, ranges } => {
                    let is_listed = ranges.iter().any(|&(low, high)| (low..=high).contains(&c));
                    before[index] && is_listed != *is_negated
                }
                // `after[index]` means that this `*` has matched up to the previous character.
                Self::AnyName => after[index] && c != '/',
                Self::AnyDirectories => has_started && c == '/',
                Self::Anything => has_started,
            };
            after.push(takes_char || (may_be_empty && before[index + 1]));
        }
        after
    }
}

/// Parses the text between `[` and `]`.
fn parse_class(text: &str) -> Token {
    let listed = text.strip_prefix('^');
    let chars = Vec::from_iter(listed.unwrap_or(text).chars());

    let mut ranges = Vec::new();
    let mut rest = chars.as_slice();
    loop {
        rest = match rest {
            [low, '-', high, rest @ ..] => {
                ranges.push((*low, *high));
                rest
            }
            ['\\', c, rest @ ..] | [c, rest @ ..] => {
                ranges.push((*c, *c));
                rest
            }
            [] => break,
        };
    }

    Token::Class {
        is_negated: listed.is_some(),
        ranges,
    }
}

/// Returns a line that matches only the relative `path`, unless that has a line break or ends with a
/// space.
pub fn literal_pattern(path: &Path) -> String {
    let mut pattern = "/".to_owned();

    for c in path.to_string_lossy().chars() {
        if "*?[]\\".contains(c) {
            pattern.push('\\');
        }
        pattern.push(c);
    }
    pattern
}

/// One line of the file.
struct Rule {
    pattern: Pattern,
    /// True if the line starts with `!`.
    is_exception: bool,
}

/// A parsed `.dockerignore` file.
pub struct DockerIgnore(Vec<Rule>);

impl DockerIgnore {
    pub fn parse(text: &str) -> Self {
        let mut rules = Vec::new();

        // U+FEFF is the byte order mark that some editors write.
        for line in text.trim_start_matches('\u{feff}').lines() {
            if line.starts_with('#') {
                continue;
            }

            let line = line.trim();
            let exception = line.strip_prefix('!');
            let pattern = exception.unwrap_or(line).trim();

            // Such a pattern is outside the context.
            if pattern.is_empty() || pattern.starts_with("../") {
                continue;
            }
            rules.push(Rule {
                pattern: Pattern::parse(pattern),
                is_exception: exception.is_some(),
            });
        }

        Self(rules)
    }

    /// Returns true if a build does not get the file at the relative `path`. The last rule that
    /// matches the file or one of its directories decides.
    pub fn excludes(&self, path: &Path) -> bool {
        self.excluding_rule(path).is_some()
    }

    /// Returns true if a build gets nothing at or below the relative `path`.
    pub fn excludes_all(&self, path: &Path) -> bool {
        let Some(index) = self.excluding_rule(path) else {
            return false;
        };

        let mut later = self.0[index..].iter();
        !later.any(|rule| rule.is_exception && rule.pattern.may_match_below(path))
    }

    /// Returns true if a line with `!` spells out the relative `path`, or a part of it.
    pub fn includes_by_name(&self, path: &Path) -> bool {
        let mut rules = self.0.iter();
        rules.any(|rule| rule.is_exception && rule.pattern.names(path))
    }

    /// Returns the index of the rule that decides about `path`, unless that is an exception.
    fn excluding_rule(&self, path: &Path) -> Option<usize> {
        let mut parts = Vec::from_iter(path.ancestors());
        parts.retain(|part| *part != Path::new(""));

        let mut rules = self.0.iter();
        rules
            .rposition(|rule| parts.iter().any(|part| rule.pattern.matches(part)))
            .filter(|index| !self.0[*index].is_exception)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_exclude_the_same_files_as_in_docker() {
        for (text, path, is_excluded) in [
            (".env", ".env", true),
            (".env", "web/.env", false),
            (".env", ".env.prod", false),
            ("\u{feff} /.env \r\n", ".env", true),
            ("./secrets/", "secrets/db/key", true),
            ("#.env", "#.env", false),
            (".env # note", ".env", false),
            ("../.env", ".env", false),
            (".", ".env", false),
            ("*.env", ".env", true),
            ("*.env", "web/a.env", false),
            ("*/*.env", "web/a.env", true),
            ("**/.env", ".env", true),
            ("**/.env*", "a/b/.env.prod", true),
            ("**/.env", "a.env", false),
            ("**.env", "a/b.env", true),
            ("a/**/key", "a/key", true),
            ("a/**", "a/b/c", true),
            ("**", ".env", true),
            (".en?", ".env", true),
            (".[a-f]nv", ".env", true),
            (".[^a-f]nv", ".env", false),
            ("\\*", ".env", false),
            ("*\n!src", ".env", true),
            ("*\n! src", "src/.env", false),
            ("secrets\n!secrets/key", "secrets/key", false),
            ("!.env\n.env", ".env", true),
        ] {
            let actual = DockerIgnore::parse(text).excludes(Path::new(path));
            assert_eq!(actual, is_excluded, "{text:?} for {path}");
        }
    }
}
