//! Variable interpolation (`${VAR}`) in Compose files and environment files.

mod docker_stack;

use crate::variables::Environment;
use docker_stack::expand_like_docker_stack;
use peer_model::limits::MAX_SPEC_BYTES;

/// Maximum total size of the expanded values of an environment file, or of a stack's Compose files.
pub const MAX_EXPANDED_BYTES: usize = 64 * 1024 * 1024;

/// Returns the value of a variable, or `None` if it is not set.
pub type Lookup<'a> = dyn FnMut(&str) -> Option<String> + 'a;

/// The reason why a value can't be expanded. The messages omit the value, which may be a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InterpolationError {
    /// The value nests too many variables.
    #[error("variables are nested more than {MAX_DEPTH} deep")]
    TooDeep,
    /// The expanded value would not fit in a spec.
    #[error("the expanded value exceeds the limit of {MAX_SPEC_BYTES} bytes")]
    ValueTooLarge,
    /// All expanded values together are too large.
    #[error("the expanded values together exceed the limit of {MAX_EXPANDED_BYTES} bytes")]
    TotalTooLarge,
    /// A `${` is not closed.
    #[error("a ${{ has no closing }}: write $$ for a literal dollar sign")]
    UnclosedBrace,
    /// A `$` is not followed by a name.
    #[error("a $ does not start a variable: write $$ for a literal dollar sign")]
    StrayDollar,
    /// An expression starts with an invalid name.
    #[error("a ${{ is not followed by a valid variable name")]
    InvalidName,
    /// An expression has an unknown operator.
    #[error(
        "invalid syntax in ${{...}}: expected ${{VAR}}, ${{VAR:-default}}, ${{VAR:?error}} or \
         ${{VAR:+replacement}}"
    )]
    InvalidOperator,
    /// The two syntaxes give different results.
    #[error(
        "docker stack deploy and Docker Compose expand this value differently: write ${{NAME}} \
         with braces, and use no $ or brace in a default and no hyphen in an error message"
    )]
    Ambiguous,
    /// A file mode from a variable may be octal or decimal.
    #[error("a mode from a variable must be octal and start with 0, as in 0440")]
    AmbiguousMode,
    /// This required variable has no value. The second string is the explanation from the file.
    #[error("the variable {0} is missing: {1}")]
    Required(String, String),
}

/// Expands the variables in `text`, and appends the names of unset variables to `unset`.
///
/// The result is that of Docker Compose. Fails if `docker stack deploy` accepts the text with
/// another result, because running services may depend on that one.
pub fn interpolate(
    text: &str,
    variables: &Environment,
    unset: &mut Vec<String>,
) -> Result<String, InterpolationError> {
    let mut lookup = |name: &str| variables.get(name).map(str::to_owned);
    let expanded = expand(text, &mut lookup, unset, 0)?;

    match expand_like_docker_stack(text, variables) {
        Some(other) if other != expanded => Err(InterpolationError::Ambiguous),
        _ => Ok(expanded),
    }
}

/// Like [`interpolate`], but does not compare with `docker stack deploy`, and keeps a stray `$`.
pub fn interpolate_like_compose(
    text: &str,
    variables: &mut Lookup<'_>,
    unset: &mut Vec<String>,
) -> Result<String, InterpolationError> {
    expand(&escape_stray_dollars(text), variables, unset, 0)
}

/// Doubles each `$` that starts no variable, as in a regular expression. Docker Compose keeps those.
fn escape_stray_dollars(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;

    while let Some((before, after)) = rest.split_once('$') {
        let (name, _) = split_name(after);
        let starts_variable = after.starts_with('{') || is_name(name);

        out.push_str(before);
        out.push_str(if starts_variable { "$" } else { "$$" });
        rest = after.strip_prefix('$').unwrap_or(after);
    }

    out + rest
}

/// Maximum nesting of variables inside defaults and replacements.
const MAX_DEPTH: usize = 16;

/// Expands the variables in `text` as Docker Compose does.
fn expand(
    text: &str,
    variables: &mut Lookup<'_>,
    unset: &mut Vec<String>,
    depth: usize,
) -> Result<String, InterpolationError> {
    if depth > MAX_DEPTH {
        return Err(InterpolationError::TooDeep);
    }

    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        out.push_str(before);

        if let Some(tail) = after.strip_prefix('$') {
            out.push('$');
            rest = tail;
        } else if let Some(braced) = after.strip_prefix('{') {
            let end = find_closing_brace(braced).ok_or(InterpolationError::UnclosedBrace)?;
            out.push_str(&expand_braced(&braced[..end], variables, unset, depth)?);
            rest = &braced[end + 1..];
        } else {
            let (name, tail) = split_name(after);
            if !is_name(name) {
                return Err(InterpolationError::StrayDollar);
            }
            out.push_str(&lookup(name, variables, unset));
            rest = tail;
        }

        if out.len() > MAX_SPEC_BYTES {
            return Err(InterpolationError::ValueTooLarge);
        }
    }

    out.push_str(rest);
    Ok(out)
}

/// Returns the offset of the `}` that matches a `{` just before `text`. A default can have a `{`
/// without a match, and then ends at the last `}`.
fn find_closing_brace(text: &str) -> Option<usize> {
    let mut open = 1;
    for (offset, c) in text.char_indices() {
        match c {
            '{' => open += 1,
            '}' => open -= 1,
            _ => {}
        }
        if open == 0 {
            return Some(offset);
        }
    }
    text.rfind('}')
}

/// Expands the text between `${` and `}` as Docker Compose does.
fn expand_braced(
    expression: &str,
    variables: &mut Lookup<'_>,
    unset: &mut Vec<String>,
    depth: usize,
) -> Result<String, InterpolationError> {
    let (name, rest) = split_name(expression);
    if !is_name(name) {
        return Err(InterpolationError::InvalidName);
    }
    if rest.is_empty() {
        return Ok(lookup(name, variables, unset));
    }

    let empty_counts_as_unset = rest.starts_with(':');
    let value = variables(name).filter(|value| !(empty_counts_as_unset && value.is_empty()));

    let mut chars = rest.strip_prefix(':').unwrap_or(rest).chars();
    let operator = chars.next();
    let operand = chars.as_str();

    // `-` supplies a default, `?` requires a value, and `+` replaces a value that is set.
    match (operator, value) {
        (Some('-' | '?'), Some(value)) => Ok(value),
        (Some('-'), None) | (Some('+'), Some(_)) => expand(operand, variables, unset, depth + 1),
        (Some('+'), None) => Ok(String::new()),
        (Some('?'), None) => {
            let reason = if operand.is_empty() {
                "it is required"
            } else {
                operand
            };
            Err(InterpolationError::Required(
                name.to_owned(),
                reason.to_owned(),
            ))
        }
        _ => Err(InterpolationError::InvalidOperator),
    }
}

/// Returns the value of a variable. An unset variable is empty, and is appended to `unset`.
fn lookup(name: &str, variables: &mut Lookup<'_>, unset: &mut Vec<String>) -> String {
    match variables(name) {
        Some(value) => value,
        None => {
            unset.push(name.to_owned());
            String::new()
        }
    }
}

/// Splits `text` after its leading letters, digits and underscores.
fn split_name(text: &str) -> (&str, &str) {
    let end = text
        .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .unwrap_or(text.len());
    text.split_at(end)
}

/// Returns true if the first part of the result of [`split_name`] is a valid variable name.
fn is_name(name: &str) -> bool {
    !name.is_empty() && !name.starts_with(|c: char| c.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Variables;

    fn variables() -> Variables {
        [("A", "1"), ("E", ""), ("NAME", "web")]
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .into()
    }

    fn interpolated(text: &str) -> Result<String, InterpolationError> {
        expand(
            text,
            &mut |name| variables().remove(name),
            &mut Vec::new(),
            0,
        )
    }

    #[test]
    fn value_that_docker_stack_expands_differently_is_refused() {
        let environment = Environment::new(variables(), Default::default());
        let result = |text| interpolate(text, &environment, &mut Vec::new());

        assert_eq!(result("${A}-${U:-d}$$").unwrap(), "1-d$");
        assert_eq!(result("${A:+y}").unwrap(), "y");
        for text in [
            "$A-b",
            "${U:-${A}}",
            "${A:?must be non-empty}",
            "$2y$A",
            "${U:?x}$A",
        ] {
            assert!(result(text).is_err(), "{text}");
        }
    }

    #[test]
    fn all_compose_variable_forms_are_expanded() {
        for (text, expected) in [
            ("plain", "plain"),
            ("$A-${A}", "1-1"),
            ("$$A", "$A"),
            ("${E:-d}${E-d}", "d"),
            ("${U:-d}${U-d}", "dd"),
            ("${U:-${A}${V:-x}}", "1x"),
            ("${A:+y}${U:+n}${E+z}", "yz"),
            ("${A:?no}", "1"),
            ("img:${TAG:-1.2}@${NAME}", "img:1.2@web"),
            ("{{.Task.Slot}}", "{{.Task.Slot}}"),
        ] {
            assert_eq!(interpolated(text).unwrap(), expected, "{text}");
        }
        let mut unset = Vec::new();
        assert_eq!(
            interpolate(
                "$U${V}",
                &Environment::new(variables(), Default::default()),
                &mut unset
            )
            .unwrap(),
            ""
        );
        assert_eq!(unset, ["U", "V"]);
    }

    #[test]
    fn missing_variable_and_invalid_syntax_are_errors() {
        assert_eq!(
            interpolated("${U:?set it}").unwrap_err().to_string(),
            "the variable U is missing: set it"
        );
        assert!(
            interpolated("${E:?}")
                .unwrap_err()
                .to_string()
                .contains("E is missing")
        );
        for broken in ["${A", "${A:x}", "$", "a$ b", "${1}", "${A!}"] {
            assert!(interpolated(broken).is_err(), "{broken}");
        }
        let deep = format!("{}x{}", "${U:-".repeat(20), "}".repeat(20));
        assert!(
            interpolated(&deep)
                .unwrap_err()
                .to_string()
                .contains("nested")
        );
    }
}
