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
//! built-in functions.

mod error;
mod functions;
mod lexer;
mod parse;
mod render;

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

#[derive(Debug, Clone, PartialEq)]
enum Node {
    Text(String),
    Print(Pipeline),
    Declare {
        name: String,
        value: Pipeline,
    },
    Assign {
        name: String,
        value: Pipeline,
    },
    If {
        arms: Vec<(Pipeline, Vec<Node>)>,
        otherwise: Vec<Node>,
    },
    With {
        subject: Pipeline,
        body: Vec<Node>,
        otherwise: Vec<Node>,
    },
    Range {
        key: Option<String>,
        value: Option<String>,
        subject: Pipeline,
        body: Vec<Node>,
        otherwise: Vec<Node>,
    },
}

/// A pipeline. The result of each call becomes the last argument of the next call.
#[derive(Debug, Clone, PartialEq)]
struct Pipeline(Vec<Call>);

#[derive(Debug, Clone, PartialEq)]
struct Call {
    head: Term,
    args: Vec<Term>,
}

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
        let render_node = |node: &Node| match node {
            Node::Text(text) => text.clone(),
            Node::Print(pipeline) => pipeline.first_field().map(&title).unwrap_or_default(),
            _ => String::new(),
        };
        self.body.iter().map(render_node).collect()
    }

    /// Renders the template. Fails on a type error, an undefined variable or an exceeded limit.
    pub fn render(&self, data: &RenderContext<'_>) -> Result<String, RenderError> {
        render::render(self, data, render::Branches::Taken).0
    }

    /// Evaluates every branch with sample data, regardless of the conditions. An error means that
    /// some real data with the same types would also fail.
    pub fn check_all_branches(&self, data: &RenderContext<'_>) -> Result<(), RenderError> {
        render::render(self, data, render::Branches::All)
            .0
            .map(|_| ())
    }

    /// Returns the number of steps that [`Self::check_all_branches`] takes until it ends or fails.
    /// It exceeds the template's limit if the evaluation stopped there.
    pub fn count_steps(&self, data: &RenderContext<'_>) -> usize {
        render::render(self, data, render::Branches::All).1
    }

    /// Returns the first field path on the root value for which `is_known` returns false.
    pub fn unknown_field(&self, is_known: &dyn Fn(&[String]) -> bool) -> Option<String> {
        find_unknown_field_in(&self.body, true, is_known)
    }
}

impl Pipeline {
    fn first_field(&self) -> Option<&str> {
        let call = self.0.first()?;
        let terms = std::iter::once(&call.head).chain(&call.args);
        terms.into_iter().find_map(|term| match term {
            Term::Field(names) | Term::Variable(_, names) => names.last().map(String::as_str),
            Term::Parenthesized(pipeline, _) => pipeline.first_field(),
            Term::Literal(_) | Term::Function(_) => None,
        })
    }

    /// Returns the first unknown field path in the pipeline. `dot_is_root` is true if `.` refers to
    /// the root value.
    fn find_unknown_field(
        &self,
        dot_is_root: bool,
        is_known: &dyn Fn(&[String]) -> bool,
    ) -> Option<String> {
        let terms = self
            .0
            .iter()
            .flat_map(|call| std::iter::once(&call.head).chain(&call.args));
        terms.into_iter().find_map(|term| match term {
            Term::Field(names) if dot_is_root && !names.is_empty() && !is_known(names) => {
                Some(format!(".{}", names.join(".")))
            }
            Term::Variable(name, names)
                if name.is_empty() && !names.is_empty() && !is_known(names) =>
            {
                Some(format!("$.{}", names.join(".")))
            }
            Term::Parenthesized(pipeline, _) => pipeline.find_unknown_field(dot_is_root, is_known),
            _ => None,
        })
    }
}

fn find_unknown_field_in(
    nodes: &[Node],
    dot_is_root: bool,
    is_known: &dyn Fn(&[String]) -> bool,
) -> Option<String> {
    nodes.iter().find_map(|node| match node {
        Node::Text(_) => None,
        Node::Print(pipeline)
        | Node::Declare {
            value: pipeline, ..
        }
        | Node::Assign {
            value: pipeline, ..
        } => pipeline.find_unknown_field(dot_is_root, is_known),
        Node::If { arms, otherwise } => arms
            .iter()
            .find_map(|(pipeline, body)| {
                pipeline
                    .find_unknown_field(dot_is_root, is_known)
                    .or_else(|| find_unknown_field_in(body, dot_is_root, is_known))
            })
            .or_else(|| find_unknown_field_in(otherwise, dot_is_root, is_known)),
        Node::With {
            subject,
            body,
            otherwise,
        }
        | Node::Range {
            subject,
            body,
            otherwise,
            ..
        } => subject
            .find_unknown_field(dot_is_root, is_known)
            .or_else(|| find_unknown_field_in(body, false, is_known))
            .or_else(|| find_unknown_field_in(otherwise, dot_is_root, is_known)),
    })
}

#[cfg(test)]
mod tests;
