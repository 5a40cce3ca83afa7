//! Template evaluator. It renders a syntax tree with the given data.

use super::functions::{self, format_go_value, is_true};
use super::{Call, Node, Pipeline, RenderError, Template, Term};
use serde_json::Value;

/// Default limit on evaluation steps, which stops deeply nested loops over long lists. Reading or
/// computing a value costs steps in proportion to its size.
pub const MAX_STEPS: usize = 1_000_000;
/// Maximum output size in bytes. It is larger than any secret or config.
pub const MAX_BYTES: usize = 4 * 1024 * 1024;

/// The error of a custom function.
pub type CustomError = Box<dyn std::error::Error + Send + Sync>;

/// Calls a custom function by name. Returns `None` if there is no such function.
pub type CustomFunctions<'d> = &'d dyn Fn(&str, &[Value]) -> Option<Result<Value, CustomError>>;

/// The data and options for rendering a template.
pub struct RenderContext<'d> {
    /// The root value, which `$` and the initial `.` refer to.
    pub root: &'d Value,
    /// The text that is printed for a missing value.
    pub missing_text: &'d str,
    /// If true, a single-name field that `root` lacks (such as the typo `.Nmae`) is an error,
    /// except in the condition of an `if`, `with` or `range`.
    pub strict: bool,
    /// Implements the extra functions whose names were passed to [`Template::parse`].
    pub call: CustomFunctions<'d>,
}

/// Selects which branches of `if`, `with` and `range` are evaluated.
#[derive(Clone, Copy, PartialEq)]
pub enum Branches {
    /// Only the branches that the conditions select.
    Taken,
    /// All branches, for validation.
    All,
}

/// Renders `template` with `data`. Also returns the number of steps.
pub fn render(
    template: &Template,
    data: &RenderContext<'_>,
    branches: Branches,
) -> (Result<String, RenderError>, usize) {
    let (max_steps, variables, out) = (template.max_steps, Vec::new(), String::new());
    let mut renderer = Renderer {
        data,
        branches,
        steps: 0,
        max_steps,
        condition_depth: 0,
        variables,
        out,
    };
    let result = renderer.nodes(&template.body, data.root);
    (result.map(|()| renderer.out), renderer.steps)
}

/// Reading this many bytes of a string costs one step.
const STRING_BYTES_PER_STEP: usize = 64;

/// Returns the number of steps that a copy of `value` costs.
fn copy_cost(value: &Value) -> usize {
    1 + match value {
        Value::Array(list) => list.iter().map(copy_cost).sum(),
        Value::Object(map) => map
            .iter()
            .map(|(key, item)| key.len() / STRING_BYTES_PER_STEP + copy_cost(item))
            .sum(),
        Value::String(text) => text.len() / STRING_BYTES_PER_STEP,
        _ => 0,
    }
}

struct Renderer<'d> {
    data: &'d RenderContext<'d>,
    branches: Branches,
    steps: usize,
    max_steps: usize,
    /// Number of conditions that are currently being evaluated.
    condition_depth: usize,
    variables: Vec<(String, Value)>,
    out: String,
}

impl Renderer<'_> {
    fn nodes(&mut self, nodes: &[Node], dot: &Value) -> Result<(), RenderError> {
        for node in nodes {
            self.charge_steps(1)?;
            self.node(node, dot)?;
            if self.out.len() > MAX_BYTES {
                return Err(RenderError::OutputTooLarge);
            }
        }
        Ok(())
    }

    fn charge_steps(&mut self, steps: usize) -> Result<(), RenderError> {
        self.steps = self.steps.saturating_add(steps);
        if self.steps > self.max_steps {
            Err(RenderError::TooManySteps(self.max_steps))
        } else {
            Ok(())
        }
    }

    fn node(&mut self, node: &Node, dot: &Value) -> Result<(), RenderError> {
        let all = self.branches == Branches::All;
        match node {
            Node::Text(text) => {
                self.charge_steps(text.len() / STRING_BYTES_PER_STEP)?;
                self.out.push_str(text);
            }
            Node::Print(pipeline) => {
                let value = self.pipeline(pipeline, dot)?;
                let text = if value.is_null() {
                    self.data.missing_text.to_owned()
                } else {
                    format_go_value(&value)
                };
                self.out.push_str(&text);
            }
            Node::Declare { name, value } => {
                let value = self.pipeline(value, dot)?;
                self.variables.push((name.clone(), value));
            }
            Node::Assign { name, value } => {
                let value = self.pipeline(value, dot)?;
                let found = self
                    .variables
                    .iter_mut()
                    .rev()
                    .find(|(known, _)| known == name);
                let (_, old) = found.ok_or_else(|| RenderError::UndefinedVariable(name.clone()))?;
                *old = value;
            }
            Node::If { arms, otherwise } => {
                for (condition, body) in arms {
                    let is_met = is_true(&self.eval_condition(condition, dot)?);
                    if is_met || all {
                        self.scope(body, dot)?;
                    }
                    if is_met && !all {
                        return Ok(());
                    }
                }
                self.scope(otherwise, dot)?;
            }
            Node::With {
                subject,
                body,
                otherwise,
            } => {
                let value = self.eval_condition(subject, dot)?;
                if is_true(&value) || all {
                    self.scope(body, &value)?;
                }
                if !is_true(&value) || all {
                    self.scope(otherwise, dot)?;
                }
            }
            Node::Range {
                key,
                value,
                subject,
                body,
                otherwise,
            } => {
                let list = entries(self.eval_condition(subject, dot)?)?;
                if list.is_empty() || all {
                    self.scope(otherwise, dot)?;
                }
                for (index, item) in list {
                    let outer_len = self.variables.len();
                    for (name, bound) in [(key, &index), (value, &item)] {
                        self.variables
                            .extend(name.iter().map(|name| (name.clone(), bound.clone())));
                    }
                    self.nodes(body, &item)?;
                    self.variables.truncate(outer_len);
                }
            }
        }
        Ok(())
    }

    fn scope(&mut self, body: &[Node], dot: &Value) -> Result<(), RenderError> {
        let outer_len = self.variables.len();
        self.nodes(body, dot)?;
        self.variables.truncate(outer_len);
        Ok(())
    }

    /// Evaluates a condition. A missing field is false here and not an error.
    fn eval_condition(&mut self, pipeline: &Pipeline, dot: &Value) -> Result<Value, RenderError> {
        self.condition_depth += 1;
        let value = self.pipeline(pipeline, dot);
        self.condition_depth -= 1;
        value
    }

    fn pipeline(&mut self, pipeline: &Pipeline, dot: &Value) -> Result<Value, RenderError> {
        let mut last = None;
        for call in &pipeline.0 {
            last = Some(self.call(call, last, dot)?);
        }
        Ok(last.unwrap_or_default())
    }

    fn call(
        &mut self,
        call: &Call,
        piped: Option<Value>,
        dot: &Value,
    ) -> Result<Value, RenderError> {
        self.charge_steps(1)?;
        let mut args = Vec::new();
        for arg in &call.args {
            args.push(self.term(arg, dot)?);
        }
        args.extend(piped);
        match &call.head {
            Term::Function(name) => {
                // A pipeline of functions that each double their input would exhaust memory.
                let value = self.function(name, &args)?;
                self.charge_steps(copy_cost(&value))?;
                Ok(value)
            }
            Term::Field(names) if !args.is_empty() => label(names, &args, dot),
            head => self.term(head, dot),
        }
    }

    fn function(&self, name: &str, args: &[Value]) -> Result<Value, RenderError> {
        // Custom functions take precedence over built-in functions.
        match (self.data.call)(name, args) {
            Some(result) => result.map_err(|error| RenderError::Custom {
                name: name.to_owned(),
                reason: error.to_string(),
            }),
            None => functions::call(name, args).map_err(|reason| RenderError::Builtin {
                name: name.to_owned(),
                reason,
            }),
        }
    }

    fn term(&mut self, term: &Term, dot: &Value) -> Result<Value, RenderError> {
        let value = self.value_of(term, dot)?;
        self.charge_steps(copy_cost(&value))?;
        Ok(value)
    }

    fn value_of(&mut self, term: &Term, dot: &Value) -> Result<Value, RenderError> {
        match term {
            Term::Literal(value) => Ok(value.clone()),
            Term::Field(names) => {
                self.reject_missing_field(names, dot)?;
                follow_path(dot, names)
            }
            Term::Variable(name, names) if name.is_empty() => {
                self.reject_missing_field(names, self.data.root)?;
                follow_path(self.data.root, names)
            }
            Term::Variable(name, names) => {
                let found = self.variables.iter().rev().find(|(known, _)| known == name);
                let (_, value) =
                    found.ok_or_else(|| RenderError::UndefinedVariable(name.clone()))?;
                follow_path(value, names)
            }
            Term::Function(name) => self.function(name, &[]),
            Term::Parenthesized(pipeline, names) => {
                follow_path(&self.pipeline(pipeline, dot)?, names)
            }
        }
    }

    fn reject_missing_field(&self, names: &[String], dot: &Value) -> Result<(), RenderError> {
        let ([name], Value::Object(map)) = (names, dot) else {
            return Ok(());
        };
        let is_root = std::ptr::eq(dot, self.data.root);
        if self.data.strict && self.condition_depth == 0 && is_root && !map.contains_key(name) {
            return Err(RenderError::UnknownField {
                name: name.clone(),
                known: map.keys().cloned().collect(),
            });
        }
        Ok(())
    }
}

fn follow_path(from: &Value, names: &[String]) -> Result<Value, RenderError> {
    let mut found = from;
    for name in names {
        found = match found {
            Value::Object(map) => map.get(name).unwrap_or(&Value::Null),
            Value::Null => &Value::Null,
            other => {
                return Err(RenderError::NotAMap {
                    name: name.clone(),
                    found: functions::type_name(other),
                });
            }
        };
    }
    Ok(found.clone())
}

/// Implements `.Label "key"` for Docker's list commands, where the labels can be one string such as
/// `a=b,c=d`.
fn label(names: &[String], args: &[Value], dot: &Value) -> Result<Value, RenderError> {
    let (parent_path, [Value::String(key)]) = (&names[..names.len().saturating_sub(1)], args)
    else {
        return Err(RenderError::InvalidLabelCall);
    };
    let mut path = parent_path.to_vec();
    path.push("Labels".to_owned());
    Ok(match follow_path(dot, &path)? {
        Value::Object(map) => map
            .get(key)
            .cloned()
            .unwrap_or_else(|| Value::String(String::new())),
        Value::String(text) => {
            let pairs = text
                .split(',')
                .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
            let found = pairs
                .into_iter()
                .find(|(name, _)| name == key)
                .map(|(_, value)| value.to_owned());
            Value::String(found.unwrap_or_default())
        }
        _ => Value::String(String::new()),
    })
}

fn entries(value: Value) -> Result<Vec<(Value, Value)>, RenderError> {
    match value {
        Value::Null => Ok(Vec::new()),
        Value::Array(list) => Ok(list
            .into_iter()
            .enumerate()
            .map(|(index, item)| (Value::from(index), item))
            .collect()),
        Value::Object(map) => Ok(map
            .into_iter()
            .map(|(key, item)| (Value::String(key), item))
            .collect()),
        other => Err(RenderError::NotIterable(functions::type_name(&other))),
    }
}
