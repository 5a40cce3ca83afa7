//! Template evaluator. It renders a syntax tree with the given data.

use super::functions::{self, go_text, is_true};
use super::{Call, Node, Pipe, Template, Term};
use serde_json::Value;

/// Maximum number of evaluation steps, which stops deeply nested loops over long lists. Reading a
/// list or map costs one step for each entry.
const MAX_STEPS: usize = 1_000_000;
/// Maximum output size in bytes. It is larger than any secret or config.
const MAX_BYTES: usize = 4 * 1024 * 1024;

/// Calls a custom function by name. Returns `None` if there is no such function.
pub type Functions<'d> = &'d dyn Fn(&str, &[Value]) -> Option<Result<Value, String>>;

/// The data and options for rendering a template.
pub struct Data<'d> {
    /// The root value, which `$` and the initial `.` refer to.
    pub top: &'d Value,
    /// The text that is printed for a missing value.
    pub nothing: &'d str,
    /// If true, a single-name field that `root` lacks (such as the typo `.Nmae`) is an error,
    /// except in the condition of an `if`, `with` or `range`.
    pub strict: bool,
    /// Implements the extra functions whose names were passed to [`Template::parse`].
    pub call: Functions<'d>,
}

/// Selects which branches of `if`, `with` and `range` are evaluated.
#[derive(Clone, Copy, PartialEq)]
pub enum Branches {
    /// Only the branches that the conditions select.
    Taken,
    /// All branches, for validation.
    All,
}

/// Renders `template` with `data`.
pub fn render(template: &Template, data: &Data<'_>, branches: Branches) -> Result<String, String> {
    let mut run = Run { data, branches, steps: 0, asking: 0, variables: Vec::new(), out: String::new() };
    run.nodes(&template.body, data.top)?;
    Ok(run.out)
}

/// Reading this many bytes of a string costs one step.
const TEXT_PER_STEP: usize = 64;

struct Run<'d> {
    data: &'d Data<'d>,
    branches: Branches,
    steps: usize,
    /// Number of conditions that are currently being evaluated.
    asking: usize,
    variables: Vec<(String, Value)>,
    out: String,
}

impl Run<'_> {
    fn nodes(&mut self, nodes: &[Node], dot: &Value) -> Result<(), String> {
        for node in nodes {
            self.take(1)?;
            self.node(node, dot)?;
            if self.out.len() > MAX_BYTES {
                return Err(format!("the output exceeds the limit of {MAX_BYTES} bytes"));
            }
        }
        Ok(())
    }

    fn take(&mut self, steps: usize) -> Result<(), String> {
        self.steps = self.steps.saturating_add(steps);
        if self.steps > MAX_STEPS { Err(format!("rendering exceeds the limit of {MAX_STEPS} steps")) } else { Ok(()) }
    }

    fn node(&mut self, node: &Node, dot: &Value) -> Result<(), String> {
        let all = self.branches == Branches::All;
        match node {
            Node::Text(text) => self.out.push_str(text),
            Node::Print(pipe) => {
                let value = self.pipe(pipe, dot)?;
                let text = if value.is_null() { self.data.nothing.to_owned() } else { go_text(&value) };
                self.out.push_str(&text);
            }
            Node::Declare { name, value } => {
                let value = self.pipe(value, dot)?;
                self.variables.push((name.clone(), value));
            }
            Node::Assign { name, value } => {
                let value = self.pipe(value, dot)?;
                let found = self.variables.iter_mut().rev().find(|(known, _)| known == name);
                let (_, old) = found.ok_or_else(|| no_variable(name))?;
                *old = value;
            }
            Node::If { arms, otherwise } => {
                for (condition, body) in arms {
                    let holds = is_true(&self.asked(condition, dot)?);
                    if holds || all {
                        self.scope(body, dot)?;
                    }
                    if holds && !all {
                        return Ok(());
                    }
                }
                self.scope(otherwise, dot)?;
            }
            Node::With { of, body, otherwise } => {
                let value = self.asked(of, dot)?;
                if is_true(&value) || all {
                    self.scope(body, &value)?;
                }
                if !is_true(&value) || all {
                    self.scope(otherwise, dot)?;
                }
            }
            Node::Range { key, value, of, body, otherwise } => {
                let list = entries(self.asked(of, dot)?)?;
                if list.is_empty() || all {
                    self.scope(otherwise, dot)?;
                }
                for (at, item) in list {
                    let before = self.variables.len();
                    for (name, bound) in [(key, &at), (value, &item)] {
                        self.variables.extend(name.iter().map(|name| (name.clone(), bound.clone())));
                    }
                    self.nodes(body, &item)?;
                    self.variables.truncate(before);
                }
            }
        }
        Ok(())
    }

    fn scope(&mut self, body: &[Node], dot: &Value) -> Result<(), String> {
        let before = self.variables.len();
        self.nodes(body, dot)?;
        self.variables.truncate(before);
        Ok(())
    }

    /// Evaluates a condition. A missing field is false here and not an error.
    fn asked(&mut self, pipe: &Pipe, dot: &Value) -> Result<Value, String> {
        self.asking += 1;
        let value = self.pipe(pipe, dot);
        self.asking -= 1;
        value
    }

    fn pipe(&mut self, pipe: &Pipe, dot: &Value) -> Result<Value, String> {
        let mut last = None;
        for call in &pipe.0 {
            last = Some(self.call(call, last, dot)?);
        }
        Ok(last.unwrap_or_default())
    }

    fn call(&mut self, call: &Call, piped: Option<Value>, dot: &Value) -> Result<Value, String> {
        self.take(1)?;
        let mut args = Vec::new();
        for arg in &call.args {
            args.push(self.term(arg, dot)?);
        }
        args.extend(piped);
        match &call.head {
            Term::Function(name) => self.function(name, &args),
            Term::Field(names) if !args.is_empty() => label(names, &args, dot),
            head => self.term(head, dot),
        }
    }

    fn function(&self, name: &str, args: &[Value]) -> Result<Value, String> {
        // Custom functions take precedence over built-in functions.
        let result = (self.data.call)(name, args).unwrap_or_else(|| functions::call(name, args));
        result.map_err(|why| format!("{name}: {why}"))
    }

    fn term(&mut self, term: &Term, dot: &Value) -> Result<Value, String> {
        let value = self.value_of(term, dot)?;
        let entries = match &value {
            Value::Array(list) => list.len(),
            Value::Object(map) => map.len(),
            // Strings also cost steps. Otherwise repeated concatenation could exhaust memory.
            Value::String(text) => text.len() / TEXT_PER_STEP,
            _ => 0,
        };
        self.take(entries)?;
        Ok(value)
    }

    fn value_of(&mut self, term: &Term, dot: &Value) -> Result<Value, String> {
        match term {
            Term::Literal(value) => Ok(value.clone()),
            Term::Field(names) => {
                self.refuse_missing(names, dot)?;
                fields(dot, names)
            }
            Term::Variable(name, names) if name.is_empty() => {
                self.refuse_missing(names, self.data.top)?;
                fields(self.data.top, names)
            }
            Term::Variable(name, names) => {
                let found = self.variables.iter().rev().find(|(known, _)| known == name);
                let (_, value) = found.ok_or_else(|| no_variable(name))?;
                fields(value, names)
            }
            Term::Function(name) => self.function(name, &[]),
            Term::Inner(pipe, names) => fields(&self.pipe(pipe, dot)?, names),
        }
    }

    fn refuse_missing(&self, names: &[String], dot: &Value) -> Result<(), String> {
        let ([name], Value::Object(map)) = (names, dot) else { return Ok(()) };
        let is_top = std::ptr::eq(dot, self.data.top);
        if self.data.strict && self.asking == 0 && is_top && !map.contains_key(name) {
            let known: Vec<&str> = map.keys().map(String::as_str).collect();
            return Err(format!("there is no field {name} (there are {})", known.join(", ")));
        }
        Ok(())
    }
}

fn no_variable(name: &str) -> String {
    format!("there is no variable ${name}")
}

fn fields(from: &Value, names: &[String]) -> Result<Value, String> {
    let mut found = from;
    for name in names {
        found = match found {
            Value::Object(map) => map.get(name).unwrap_or(&Value::Null),
            Value::Null => &Value::Null,
            other => return Err(format!("can't read field .{name} of {}", functions::kind(other))),
        };
    }
    Ok(found.clone())
}

/// Implements `.Label "key"` for Docker's list commands, where the labels can be one string such as
/// `a=b,c=d`.
fn label(names: &[String], args: &[Value], dot: &Value) -> Result<Value, String> {
    let (above, [Value::String(key)]) = (&names[..names.len().saturating_sub(1)], args) else {
        return Err("Label: expected one label name, for example .Label \"tier\"".to_owned());
    };
    let mut path = above.to_vec();
    path.push("Labels".to_owned());
    Ok(match fields(dot, &path)? {
        Value::Object(map) => map.get(key).cloned().unwrap_or_else(|| Value::String(String::new())),
        Value::String(text) => {
            let pairs = text.split(',').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
            let found = pairs.into_iter().find(|(name, _)| name == key).map(|(_, value)| value.to_owned());
            Value::String(found.unwrap_or_default())
        }
        _ => Value::String(String::new()),
    })
}

fn entries(value: Value) -> Result<Vec<(Value, Value)>, String> {
    match value {
        Value::Null => Ok(Vec::new()),
        Value::Array(list) => Ok(list.into_iter().enumerate().map(|(at, item)| (Value::from(at), item)).collect()),
        Value::Object(map) => Ok(map.into_iter().map(|(key, item)| (Value::String(key), item)).collect()),
        other => Err(format!("can't range over {}", functions::kind(&other))),
    }
}
