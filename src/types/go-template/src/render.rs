//! Template evaluator. It renders a syntax tree with the given data.

use super::functions::{self, format_go_value, is_true};
use super::{Block, Call, IfArm, Node, Pipeline, RenderError, Template, Term};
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

/// The result of evaluating a template.
pub struct Evaluation {
    pub output: Result<String, RenderError>,
    /// The number of steps until the evaluation ended or failed.
    pub steps: usize,
}

/// Renders `template` with `data`.
pub fn render(template: &Template, data: &RenderContext<'_>, branches: Branches) -> Evaluation {
    let mut renderer = Renderer {
        data,
        branches,
        steps: 0,
        max_steps: template.max_steps,
        condition_depth: 0,
        variables: Vec::new(),
        output: String::new(),
    };

    let result = renderer.nodes(&template.body, data.root);
    Evaluation {
        output: result.map(|()| renderer.output),
        steps: renderer.steps,
    }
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

/// The state of one evaluation. In its methods, `dot` is the value that `.` refers to.
struct Renderer<'d> {
    data: &'d RenderContext<'d>,
    branches: Branches,
    steps: usize,
    max_steps: usize,
    /// Number of conditions that are currently being evaluated.
    condition_depth: usize,
    /// The variables in scope, innermost last.
    variables: Vec<(String, Value)>,
    output: String,
}

impl Renderer<'_> {
    fn nodes(&mut self, nodes: &[Node], dot: &Value) -> Result<(), RenderError> {
        for node in nodes {
            self.charge_steps(1)?;
            self.node(node, dot)?;
            if self.output.len() > MAX_BYTES {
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
        match node {
            Node::Text(text) => {
                self.charge_steps(text.len() / STRING_BYTES_PER_STEP)?;
                self.output.push_str(text);
            }
            Node::Print(pipeline) => match self.pipeline(pipeline, dot)? {
                Value::Null => self.output.push_str(self.data.missing_text),
                value => self.output.push_str(&format_go_value(&value)),
            },
            Node::Declare { name, value } => {
                let value = self.pipeline(value, dot)?;
                self.variables.push((name.clone(), value));
            }
            Node::Assign { name, value } => {
                let value = self.pipeline(value, dot)?;
                *self.variable(name)? = value;
            }
            Node::If { arms, otherwise } => self.if_chain(arms, otherwise, dot)?,
            Node::With(block) => self.with(block, dot)?,
            Node::Range { key, value, block } => {
                self.range(key.as_deref(), value.as_deref(), block, dot)?
            }
        }
        Ok(())
    }

    fn if_chain(
        &mut self,
        arms: &[IfArm],
        otherwise: &[Node],
        dot: &Value,
    ) -> Result<(), RenderError> {
        for arm in arms {
            let condition = self.eval_condition(&arm.condition, dot)?;

            if self.branches == Branches::All {
                self.scope(&arm.body, dot)?;
            } else if is_true(&condition) {
                return self.scope(&arm.body, dot);
            }
        }

        self.scope(otherwise, dot)
    }

    fn with(&mut self, block: &Block, dot: &Value) -> Result<(), RenderError> {
        let subject = self.eval_condition(&block.subject, dot)?;

        if self.branches == Branches::All {
            self.scope(&block.body, &subject)?;
            self.scope(&block.otherwise, dot)
        } else if is_true(&subject) {
            self.scope(&block.body, &subject)
        } else {
            self.scope(&block.otherwise, dot)
        }
    }

    fn range(
        &mut self,
        key_variable: Option<&str>,
        value_variable: Option<&str>,
        block: &Block,
        dot: &Value,
    ) -> Result<(), RenderError> {
        let entries = entries(self.eval_condition(&block.subject, dot)?)?;
        if entries.is_empty() || self.branches == Branches::All {
            self.scope(&block.otherwise, dot)?;
        }

        for (key, item) in entries {
            let outer_len = self.variables.len();
            if let Some(name) = key_variable {
                self.variables.push((name.to_owned(), key));
            }
            if let Some(name) = value_variable {
                self.variables.push((name.to_owned(), item.clone()));
            }

            self.nodes(&block.body, &item)?;
            self.variables.truncate(outer_len);
        }

        Ok(())
    }

    /// Returns the innermost variable with this name.
    fn variable(&mut self, name: &str) -> Result<&mut Value, RenderError> {
        match self.variables.iter_mut().rfind(|(known, _)| known == name) {
            Some((_, value)) => Ok(value),
            None => Err(RenderError::UndefinedVariable(name.to_owned())),
        }
    }

    /// Evaluates `body`, and then drops the variables that it has declared.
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

    /// Evaluates one stage of a pipeline. `piped` is the result of the previous stage.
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
        if let Some(piped) = piped {
            args.push(piped);
        }

        match &call.head {
            Term::Function(name) => {
                // A pipeline of functions that each double their input would exhaust memory.
                let value = self.function(name, &args)?;
                self.charge_steps(copy_cost(&value))?;
                Ok(value)
            }
            // The parser accepts arguments after a field only for the method `.Label`.
            Term::Field(names) if !args.is_empty() => label(names, &args, dot),
            Term::Variable(name, names) if !args.is_empty() => {
                let owner = self.term(&Term::Variable(name.clone(), Vec::new()), dot)?;
                label(names, &args, &owner)
            }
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

    /// Returns a copy of the term's value, and charges the steps for that copy.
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
            // The variable without a name is `$`, the root.
            Term::Variable(name, names) if name.is_empty() => {
                self.reject_missing_field(names, self.data.root)?;
                follow_path(self.data.root, names)
            }
            Term::Variable(name, names) => follow_path(self.variable(name)?, names),
            Term::Function(name) => self.function(name, &[]),
            Term::Parenthesized(pipeline, names) => {
                follow_path(&self.pipeline(pipeline, dot)?, names)
            }
        }
    }

    /// Implements [`RenderContext::strict`] for the field path `names` on `dot`.
    fn reject_missing_field(&self, names: &[String], dot: &Value) -> Result<(), RenderError> {
        let is_in_condition = self.condition_depth > 0;
        let is_root = std::ptr::eq(dot, self.data.root);
        if !self.data.strict || is_in_condition || !is_root {
            return Ok(());
        }

        if let [name] = names
            && let Value::Object(map) = dot
            && !map.contains_key(name)
        {
            return Err(RenderError::UnknownField {
                name: name.clone(),
                known: map.keys().cloned().collect(),
            });
        }
        Ok(())
    }
}

/// Returns the value at a field path, or null if a field is missing.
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
    let [Value::String(key)] = args else {
        return Err(RenderError::InvalidLabelCall);
    };

    // The labels are in the field `Labels`, beside the method.
    let mut path = names.to_vec();
    path.pop();
    path.push("Labels".to_owned());

    let value = match follow_path(dot, &path)? {
        Value::Object(map) => map.get(key).cloned(),
        Value::String(text) => find_label(&text, key).map(Value::from),
        _ => None,
    };
    Ok(value.unwrap_or_else(|| Value::from("")))
}

/// Returns the value of `key` in a text such as `a=b,c=d`.
fn find_label<'t>(labels: &'t str, key: &str) -> Option<&'t str> {
    labels.split(',').find_map(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        (name == key).then_some(value)
    })
}

/// Returns the keys and items over which `range` iterates. The keys of a list are its indexes.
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
