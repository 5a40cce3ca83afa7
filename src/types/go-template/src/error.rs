//! Errors from parsing and rendering templates.
//!
//! Fields that describe a value's type hold a phrase such as "a string".

use crate::functions::MAX_WIDTH;
use crate::{MAX_DEPTH, render};

/// The reason why a template could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The action that starts with this text has no `}}`.
    #[error("unclosed template action: {0:?}")]
    UnclosedAction(String),
    /// The text between `{{` and `}}` is invalid.
    #[error("invalid template \"{{{{{action}}}}}\": {reason}")]
    InvalidAction {
        /// The start of the action's text.
        action: String,
        /// The problem in the action.
        reason: SyntaxError,
    },
    /// The block that this action opens is never closed.
    #[error("template \"{{{{{0}}}}}\" has no {{{{end}}}}")]
    MissingEnd(String),
    /// An `{{end}}` is outside any block.
    #[error("{{{{end}}}} without an open block")]
    UnmatchedEnd,
    /// An `{{else}}` is outside any block.
    #[error("{{{{else}}}} without an if")]
    UnmatchedElse,
    /// Blocks are nested too deeply.
    #[error("more than {MAX_DEPTH} blocks are nested")]
    TooDeep,
}

/// The reason why one `{{...}}` action is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// No token starts with this character.
    #[error("unexpected {0:?}")]
    UnexpectedChar(char),
    /// This text follows an operand without a separator.
    #[error("unexpected {0:?}")]
    UnexpectedText(String),
    /// The string that starts with this text has no closing quote.
    #[error("unterminated string: {0:?}")]
    UnterminatedString(String),
    /// A string has a backslash before this character.
    #[error("unknown escape \\{0} in a string")]
    UnknownEscape(char),
    /// This text is not a number.
    #[error("bad number {0:?}")]
    InvalidNumber(String),
    /// Go has this keyword, but this crate does not implement it.
    #[error("{0} is not supported")]
    UnsupportedKeyword(String),
    /// Something other than `if` follows `else`.
    #[error("expected {{{{else}}}} or {{{{else if ...}}}}")]
    InvalidElse,
    /// Parentheses are nested too deeply.
    #[error("more than {MAX_DEPTH} parentheses are nested")]
    TooDeep,
    /// A parenthesis is closed but was not opened.
    #[error("unmatched )")]
    UnmatchedCloseParen,
    /// A parenthesis is opened but not closed.
    #[error("unmatched (")]
    UnmatchedOpenParen,
    /// No built-in or custom function has this name.
    #[error("there is no function {0}")]
    UnknownFunction(String),
    /// A pipeline contains `:=`, `=` or `,`.
    #[error("unexpected := or ,")]
    MisplacedAssignment,
    /// A value is piped into something that is not a function.
    #[error("expected a function after |")]
    PipeIntoValue,
    /// The action, or a stage of its pipeline, is empty.
    #[error("empty action: expected a field, for example .Name")]
    Empty,
    /// Arguments follow something that is not a function.
    #[error("only a function takes arguments")]
    ArgumentsAfterValue,
}

/// The reason why a template could not be rendered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenderError {
    /// The output is too large.
    #[error("the output exceeds the limit of {} bytes", render::MAX_BYTES)]
    OutputTooLarge,
    /// The evaluation takes more than this number of steps.
    #[error("rendering exceeds the limit of {0} steps")]
    TooManySteps(usize),
    /// No variable with this name is in scope.
    #[error("there is no variable ${0}")]
    UndefinedVariable(String),
    /// In strict mode, the root value lacks a field.
    #[error("there is no field {name} (available fields: {})", known.join(", "))]
    UnknownField {
        /// The missing field.
        name: String,
        /// The fields of the root value.
        known: Vec<String>,
    },
    /// A field is read from a value that is not a map.
    #[error("cannot read field .{name} of {found}")]
    NotAMap {
        /// The field.
        name: String,
        /// The type of the value.
        found: &'static str,
    },
    /// `range` is applied to a value of this type.
    #[error("cannot range over {0}")]
    NotIterable(&'static str),
    /// `.Label` was not called with exactly one string.
    #[error("Label: expected one label name, for example .Label \"tier\"")]
    InvalidLabelCall,
    /// A built-in function failed.
    #[error("{name}: {reason}")]
    Builtin {
        /// The function.
        name: String,
        /// The problem with its arguments.
        reason: FunctionError,
    },
    /// A function from [`RenderContext::call`](crate::RenderContext::call) failed.
    #[error("{name}: {reason}")]
    Custom {
        /// The function.
        name: String,
        /// The text of the function's error.
        reason: String,
    },
}

/// The reason why a built-in function failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FunctionError {
    /// The function needs arguments, but has none.
    #[error("cannot be called with no arguments")]
    NoArguments,
    /// The function does not accept arguments of these types.
    #[error("cannot be called with {}", .0.join(", "))]
    WrongArguments(Vec<&'static str>),
    /// The result would exceed this number of bytes.
    #[error("the output exceeds the limit of {0} bytes")]
    OutputTooLarge(usize),
    /// A length is negative or not an integer.
    #[error("expected a number, 0 or more")]
    InvalidLength,
    /// A padding width is negative, too large or not an integer.
    #[error("expected a number up to {MAX_WIDTH}")]
    InvalidWidth,
    /// Two numbers have no order.
    #[error("not a number")]
    NotANumber,
    /// Values of these two types cannot be compared.
    #[error("cannot compare {0} with {1}")]
    Incomparable(&'static str, &'static str),
    /// `len` is applied to a value of this type.
    #[error("{0} has no length")]
    NoLength(&'static str),
    /// A list index is out of range.
    #[error("there is no entry {index} in a list of {len}")]
    IndexOutOfRange {
        /// The requested index.
        index: serde_json::Number,
        /// The length of the list.
        len: usize,
    },
    /// `index` is applied to the wrong types.
    #[error("cannot look up {key} in {collection}")]
    InvalidIndex {
        /// The type of the key.
        key: &'static str,
        /// The type of the indexed value.
        collection: &'static str,
    },
    /// A `printf` format ends before its last verb.
    #[error("the format ends with a lone %")]
    MissingVerb,
    /// No `printf` argument is left for this verb.
    #[error("no argument for %{0}")]
    MissingArgument(char),
    /// This `printf` verb is unknown, or does not apply to a value of this type.
    #[error("%{0} cannot format {1}")]
    InvalidVerb(char, &'static str),
    /// This width in a `printf` format is too large.
    #[error("a width of {0} is more than the {MAX_WIDTH} allowed")]
    WidthTooLarge(String),
    /// `printf` has more arguments than verbs.
    #[error("too many arguments for the format")]
    ExtraArguments,
}
