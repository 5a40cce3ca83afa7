//! The subset of Go's `text/template` that Docker users need.
//!
//! Docker uses templates in `--format`, environment variables, hostnames, mounts, secrets and
//! configs. This implementation supports fields, variables, pipelines, `if`, `with`, `range`, and
//! the built-in functions of Go and Docker. Unsupported syntax is an error that names the
//! construct. Errors are reported at parse time where possible.
//!
//! The nesting depth, the number of evaluation steps and the output size are all limited.
//!
//! `lexer` and `parse` build a [`Template`], `render` evaluates it, and `functions` implements the
//! built-in functions. `bytes` represents the strings that are not UTF-8.

mod bytes;
mod error;
mod functions;
mod lexer;
mod parse;
mod render;
mod unknown_field;

pub use bytes::escape_bytes;
pub use error::{FunctionError, ParseError, RenderError, SyntaxError};
pub use functions::format_go_value;
pub use render::{CustomError, RenderContext};

use serde_json::Value;

/// Maximum nesting depth of blocks and parentheses.
const MAX_DEPTH: usize = 32;

/// A parsed template.
#[derive(Debug, Clone, PartialEq)]
pub struct Template {
    body: Vec<Node>,
    max_steps: usize,
}

/// A node of the syntax tree.
#[derive(Debug, Clone, PartialEq)]
enum Node {
    /// Literal text.
    Text(String),
    /// `{{PIPELINE}}`
    Print(Pipeline),
    /// `{{$name := PIPELINE}}`
    Declare { name: String, value: Pipeline },
    /// `{{$name = PIPELINE}}`
    Assign { name: String, value: Pipeline },
    /// `{{if ...}}`, followed by one more arm for each `{{else if ...}}`.
    If {
        arms: Vec<IfArm>,
        otherwise: Vec<Node>,
    },
    /// `{{with PIPELINE}}`
    With(Block),
    /// `{{range $key, $value := PIPELINE}}`, where the variables are optional.
    Range {
        key: Option<String>,
        value: Option<String>,
        block: Block,
    },
}

#[derive(Debug, Clone, PartialEq)]
struct IfArm {
    condition: Pipeline,
    body: Vec<Node>,
}

/// The parts that `with` and `range` have in common.
#[derive(Debug, Clone, PartialEq)]
struct Block {
    subject: Pipeline,
    /// Within these nodes, `.` is the subject or one of its items.
    body: Vec<Node>,
    /// The nodes after `{{else}}`, for a subject that is empty.
    otherwise: Vec<Node>,
}

/// A pipeline. The result of each call becomes the last argument of the next call.
#[derive(Debug, Clone, PartialEq)]
struct Pipeline(Vec<Call>);

/// One stage of a pipeline: a function with its arguments, or a single value.
#[derive(Debug, Clone, PartialEq)]
struct Call {
    head: Term,
    args: Vec<Term>,
}

/// An operand of a call.
#[derive(Debug, Clone, PartialEq)]
enum Term {
    /// A field path such as `.A.B`. The path of a lone `.` is empty.
    Field(Vec<String>),
    /// A variable and a field path, such as `$x.A.B`. A lone `$` has an empty name and refers to
    /// the root value.
    Variable(String, Vec<String>),
    Literal(Value),
    Function(String),
    /// A pipeline in parentheses and a field path, such as `(...).A`.
    Parenthesized(Pipeline, Vec<String>),
}

impl Template {
    /// Parses a template. `extra_functions` lists the functions that [`RenderContext::call`]
    /// provides in addition to the built-in ones. Fails on invalid or unsupported syntax.
    pub fn parse(text: &str, extra_functions: &[&str]) -> Result<Self, ParseError> {
        parse::parse_template(text, extra_functions)
    }

    /// Replaces the default limit on the number of evaluation steps.
    pub fn with_max_steps(self, max_steps: usize) -> Self {
        Self { max_steps, ..self }
    }

    /// Returns the last name of each printed field path. These are the column titles if the
    /// template renders a table row.
    pub fn printed_fields(&self) -> Vec<&str> {
        let printed = self.body.iter().filter_map(|node| match node {
            Node::Print(pipeline) => pipeline.first_field(),
            _ => None,
        });
        printed.collect()
    }

    /// Renders a table header by replacing each printed field with `title(name)`.
    pub fn render_header(&self, title: impl Fn(&str) -> String) -> String {
        let mut header = String::new();

        for node in &self.body {
            match node {
                Node::Text(text) => header.push_str(text),
                Node::Print(pipeline) => {
                    if let Some(name) = pipeline.first_field() {
                        header.push_str(&title(name));
                    }
                }
                _ => {}
            }
        }

        header
    }

    /// Renders the template. Fails on a type error, an undefined variable or an exceeded limit.
    pub fn render_bytes(&self, data: &RenderContext<'_>) -> Result<Vec<u8>, RenderError> {
        let output = render::render(self, data, render::Branches::Taken).output?;
        Ok(bytes::unescape_bytes(&output))
    }

    /// Like [`Self::render_bytes`], but replaces invalid UTF-8 with U+FFFD.
    pub fn render(&self, data: &RenderContext<'_>) -> Result<String, RenderError> {
        let output = self.render_bytes(data)?;
        Ok(String::from_utf8_lossy(&output).into_owned())
    }

    /// Evaluates every branch with sample data, regardless of the conditions. An error means that
    /// some real data with the same types would also fail.
    pub fn check_all_branches(&self, data: &RenderContext<'_>) -> Result<(), RenderError> {
        render::render(self, data, render::Branches::All).output?;
        Ok(())
    }

    /// Returns the number of steps that [`Self::check_all_branches`] takes until it ends or fails.
    /// It exceeds the template's limit if the evaluation stopped there.
    pub fn count_steps(&self, data: &RenderContext<'_>) -> usize {
        render::render(self, data, render::Branches::All).steps
    }

    /// Returns the first field path on the root value for which `is_known` returns false.
    pub fn unknown_field(&self, is_known: &dyn Fn(&[String]) -> bool) -> Option<String> {
        unknown_field::find(&self.body, is_known)
    }
}

impl Call {
    /// Iterates over the head and the arguments.
    fn terms(&self) -> impl Iterator<Item = &Term> {
        std::iter::once(&self.head).chain(&self.args)
    }
}

impl Pipeline {
    /// Returns the last name of the first field path in the first call.
    fn first_field(&self) -> Option<&str> {
        self.0.first()?.terms().find_map(|term| match term {
            Term::Field(names) | Term::Variable(_, names) => names.last().map(String::as_str),
            Term::Parenthesized(pipeline, _) => pipeline.first_field(),
            Term::Literal(_) | Term::Function(_) => None,
        })
    }
}

#[cfg(test)]
mod tests;
