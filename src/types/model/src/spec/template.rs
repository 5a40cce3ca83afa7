//! Per-task templates in a service spec, such as `{{.Service.Name}}`, `{{.Task.Slot}}` and
//! `{{index .Service.Labels "x"}}`.
//!
//! As in Docker, templates are expanded in environment variables, the hostname and mounts. They are
//! also expanded in secrets and configs that were created with `--template-driver golang`.
//!
//! Docker reports a template error when the task starts. Here the fields and their types are known
//! in advance, so errors are reported when the spec is parsed.

use super::json_cursor::quoted;
use crate::ids::{ID_TEXT_LEN, NodeId, PublicId, TaskId};
use crate::limits::{MAX_SPEC_BYTES, MAX_TEMPLATE_STEPS};
use crate::tasks::Slot;
pub use go_template::CustomError;
use go_template::{ParseError, RenderContext, RenderError, Template, escape_bytes};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The values that the templates of one task can use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TemplateContext {
    /// `.Service.ID`
    pub service_id: PublicId,
    /// `.Service.Name`
    pub service_name: String,
    /// `.Service.Labels`
    pub service_labels: BTreeMap<String, String>,
    /// `.Node.ID`
    pub node_id: NodeId,
    /// `.Node.Hostname`
    pub node_hostname: String,
    /// `.Node.Platform.OS`
    pub node_os: String,
    /// `.Node.Platform.Architecture`
    pub node_arch: String,
    /// `.Task.ID`
    pub task_id: TaskId,
    /// `.Task.Name`, in the form `service.slot.task`.
    pub task_name: String,
    /// `.Task.Slot`: the replica number, or the node id for a global service.
    pub slot: Slot,
}

const STRING_FIELDS: [&str; 9] = [
    ".Service.ID",
    ".Service.Name",
    ".Node.ID",
    ".Node.Hostname",
    ".Node.Platform.OS",
    ".Node.Platform.Architecture",
    ".Task.ID",
    ".Task.Name",
    ".Task.Slot",
];
/// Field paths whose value is a map and not a string.
const MAP_FIELDS: [&str; 5] = [
    ".Service",
    ".Service.Labels",
    ".Node",
    ".Node.Platform",
    ".Task",
];
const LABEL_PREFIX: &str = ".Service.Labels.";
/// Length of the sample names with which a template is checked: that of the longest DNS label.
const SAMPLE_NAME_LEN: usize = 63;
/// Length of the sample for a secret, a config or a variable. `slice` fails on a short value.
const SAMPLE_CONTENT_LEN: usize = 1024;

/// Functions available in spec fields: Swarm's `join SEPARATOR TEXT...`.
const SPEC_FUNCTIONS: &[&str] = &["join"];
/// Functions available in the content of secrets and configs. `secret` and `config` read another
/// file of the same task by its target. `env` reads an environment variable.
const CONTENT_FUNCTIONS: &[&str] = &["join", "secret", "config", "env"];

/// The reason why a template is invalid or could not be expanded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// The syntax is invalid.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// The template uses this field, which does not exist.
    #[error(
        "unknown template {}: expected {} or index .Service.Labels \"key\"",
        quoted(&["{{", .0, "}}"].concat()),
        STRING_FIELDS.join(", ")
    )]
    UnknownField(String),
    /// The evaluation failed.
    #[error(transparent)]
    Render(#[from] RenderError),
}

/// Implements `secret`, `config` and `env` for one task. It receives the function name and its
/// argument.
pub type Lookup<'l> = &'l dyn Fn(&str, &str) -> Result<Vec<u8>, CustomError>;

/// Expands the templates in a spec field.
pub fn expand(text: &str, context: &TemplateContext) -> Result<String, TemplateError> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }

    parse_and_check_fields(text, SPEC_FUNCTIONS)?
        .with_max_steps(MAX_TEMPLATE_STEPS)
        .render(&spec_context(&context.to_json()))
        .map_err(TemplateError::Render)
}

/// Checks that [`expand`] can expand `text`. The result is the same for every task.
pub fn check(text: &str) -> Result<(), TemplateError> {
    if !text.contains("{{") {
        return Ok(());
    }

    parse_and_check_fields(text, SPEC_FUNCTIONS)?
        .with_max_steps(MAX_TEMPLATE_STEPS)
        .check_all_branches(&spec_context(&sample_data()))
        .map_err(TemplateError::Render)
}

/// Returns the settings with which a spec field is rendered over the data `root`.
fn spec_context(root: &Value) -> RenderContext<'_> {
    RenderContext {
        root,
        missing_text: "",
        strict: false,
        call: &call_spec_function,
    }
}

/// Adds up the steps that `expand` takes for the fields of one task. A *step* is the unit in which
/// the evaluator counts its work, so that a spec's templates can be limited.
pub(super) struct StepCounter {
    /// Sample data with the service's real labels, over which a template can loop.
    root: Value,
    /// The cost of building the data, which [`expand`] does for each template.
    context_steps: usize,
    steps: usize,
}

impl StepCounter {
    /// Creates a counter for a service with these labels.
    pub fn new(labels: &BTreeMap<String, String>) -> Self {
        let mut root = sample_data();
        root["Service"]["Labels"] = json!(labels);

        let label_steps: usize = labels
            .iter()
            .map(|(key, value)| 1 + (key.len() + value.len()) / 64)
            .sum();

        Self {
            root,
            context_steps: STRING_FIELDS.len() + MAP_FIELDS.len() + label_steps,
            steps: 0,
        }
    }

    /// Adds the steps of one field. [`check`] reports invalid templates, so they add nothing.
    pub fn add(&mut self, text: &str) {
        if !text.contains("{{") {
            return;
        }
        let Ok(template) = Template::parse(text, SPEC_FUNCTIONS) else {
            return;
        };

        let render_steps = template
            .with_max_steps(MAX_TEMPLATE_STEPS)
            .count_steps(&spec_context(&self.root));
        self.steps += self.context_steps + render_steps;
    }

    /// Returns the sum so far.
    pub fn steps(&self) -> usize {
        self.steps
    }
}

/// Expands the templates in the content of a secret or config. As in Go, the content and the
/// values that it includes can have any bytes.
pub fn expand_content(
    content: &[u8],
    context: &TemplateContext,
    lookup: Lookup<'_>,
) -> Result<Vec<u8>, TemplateError> {
    let call = |name: &str, args: &[Value]| call_function(name, args, lookup);

    parse_and_check_fields(&escape_bytes(content), CONTENT_FUNCTIONS)?
        .render_bytes(&RenderContext {
            root: &context.to_json(),
            missing_text: "",
            strict: false,
            call: &call,
        })
        .map_err(TemplateError::Render)
}

/// Checks that [`expand_content`] can expand `content`, assuming that all lookups succeed.
pub fn check_content(content: &[u8]) -> Result<(), TemplateError> {
    let call = |name: &str, args: &[Value]| {
        call_function(name, args, &|_, _| Ok(vec![b'x'; SAMPLE_CONTENT_LEN]))
    };

    parse_and_check_fields(&escape_bytes(content), CONTENT_FUNCTIONS)?
        .check_all_branches(&RenderContext {
            root: &sample_data(),
            missing_text: "",
            strict: false,
            call: &call,
        })
        .map_err(TemplateError::Render)
}

fn parse_and_check_fields(text: &str, functions: &[&str]) -> Result<Template, TemplateError> {
    let template = Template::parse(text, functions)?;
    match template.unknown_field(&is_known_field) {
        Some(field) => Err(TemplateError::UnknownField(field)),
        None => Ok(template),
    }
}

fn is_known_field(names: &[String]) -> bool {
    let field = format!(".{}", names.join("."));
    let is_label = field
        .strip_prefix(LABEL_PREFIX)
        .is_some_and(|label| !label.contains('.'));

    is_label || STRING_FIELDS.contains(&field.as_str()) || MAP_FIELDS.contains(&field.as_str())
}

fn call_spec_function(name: &str, args: &[Value]) -> Option<Result<Value, CustomError>> {
    // The lookup is never called, because a spec field is parsed with only `join`.
    call_function(name, args, &|_, _| Ok(Vec::new()))
}

/// Calls one of the [`CONTENT_FUNCTIONS`]. Returns `None` for any other name.
fn call_function(
    name: &str,
    args: &[Value],
    lookup: Lookup<'_>,
) -> Option<Result<Value, CustomError>> {
    match (name, args) {
        ("join", _) => Some(join(args)),
        ("secret" | "config" | "env", [Value::String(argument)]) => {
            Some(lookup(name, argument).map(|bytes| Value::String(escape_bytes(&bytes))))
        }
        ("secret" | "config" | "env", _) => {
            Some(Err(format!("expected one name: {name} \"name\"").into()))
        }
        _ => None,
    }
}

/// Implements `join SEPARATOR TEXT...`.
fn join(args: &[Value]) -> Result<Value, CustomError> {
    const USAGE: &str = "expected strings, for example: join \",\" .A .B";

    let [Value::String(separator), parts @ ..] = args else {
        return Err(USAGE.into());
    };
    if separator.len().saturating_mul(parts.len()) > MAX_SPEC_BYTES {
        return Err(format!("the output exceeds the limit of {MAX_SPEC_BYTES} bytes").into());
    }

    let texts: Option<Vec<&str>> = parts.iter().map(Value::as_str).collect();
    match texts {
        Some(texts) => Ok(texts.join(separator).into()),
        None => Err(USAGE.into()),
    }
}

/// Returns sample data with the same types as a real context.
fn sample_data() -> Value {
    // `slice` fails on a value that is too short, so the samples are as long as real values can be.
    let id = "x".repeat(ID_TEXT_LEN);
    let name = "x".repeat(SAMPLE_NAME_LEN);

    json!({
        "Service": { "ID": id, "Name": name, "Labels": { "x": "x" } },
        "Node": { "ID": id, "Hostname": name, "Platform": { "OS": name, "Architecture": name } },
        "Task": { "ID": id, "Name": name, "Slot": id },
    })
}

impl TemplateContext {
    fn to_json(&self) -> Value {
        let slot = match self.slot {
            Slot::Replica(number) => number.to_string(),
            Slot::Node(node) => node.to_string(),
        };

        json!({
            "Service": {
                "ID": self.service_id.to_string(),
                "Name": self.service_name,
                "Labels": self.service_labels,
            },
            "Node": {
                "ID": self.node_id.to_string(),
                "Hostname": self.node_hostname,
                "Platform": { "OS": self.node_os, "Architecture": self.node_arch },
            },
            "Task": { "ID": self.task_id.to_string(), "Name": self.task_name, "Slot": slot },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context() -> TemplateContext {
        TemplateContext {
            service_id: PublicId::from_u128(1),
            service_name: "web".into(),
            service_labels: BTreeMap::from([
                ("tier".into(), "front".into()),
                ("a.b c".into(), "dotted".into()),
            ]),
            node_id: NodeId::from_u128(2),
            node_hostname: "n1".into(),
            node_os: "linux".into(),
            node_arch: "x86_64".into(),
            task_id: TaskId::from_u128(3),
            task_name: "web.7.x".into(),
            slot: Slot::Replica(7),
        }
    }

    #[test]
    fn expand_replaces_every_placeholder() {
        let id = |n: u128| TaskId::from_u128(n).to_string();
        let table: &[(&str, String)] = &[
            ("", String::new()),
            ("plain }} text { {", "plain }} text { {".into()),
            ("h-{{.Task.Slot}}", "h-7".into()),
            (
                "{{ .Service.Name }}/{{.Service.ID}}",
                format!("web/{}", id(1)),
            ),
            ("{{.Node.ID}}{{.Node.Hostname}}", format!("{}n1", id(2))),
            (
                "{{.Node.Platform.OS}}-{{.Node.Platform.Architecture}}",
                "linux-x86_64".into(),
            ),
            ("{{.Task.ID}}={{.Task.Name}}", format!("{}=web.7.x", id(3))),
            (r#"{{index .Service.Labels "tier"}}"#, "front".into()),
            (
                r#"{{ index  .Service.Labels   "a.b c" }}!"#,
                "dotted!".into(),
            ),
            (
                r#"{{.Service.Labels.tier}}{{index .Service.Labels "none"}}"#,
                "front".into(),
            ),
            (r#"{{"{{"}}x{{"}}"}}"#, "{{x}}".into()),
            (r#"{{"a\"b\\"}}{{`c\`}}"#, r#"a"b\c\"#.into()),
            (r#"{{join "-" .Service.Name .Task.Slot}}"#, "web-7".into()),
            (
                r#"{{if eq .Task.Slot "7"}}lucky{{else}}other{{end}}"#,
                "lucky".into(),
            ),
            (
                r#"{{with .Node}}{{.Hostname}}{{end}}{{range $k, $v := .Service.Labels}},{{$v}}{{end}}"#,
                "n1,dotted,front".into(),
            ),
        ];
        for (text, expected) in table {
            assert_eq!(check(text), Ok(()), "{text}");
            assert_eq!(expand(text, &context()).as_ref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn global_task_slot_expands_to_node_id() {
        let global = TemplateContext {
            slot: Slot::Node(NodeId::from_u128(2)),
            ..context()
        };
        assert_eq!(
            expand("{{.Task.Slot}}", &global),
            Ok(NodeId::from_u128(2).to_string())
        );
    }

    #[test]
    fn check_accepts_slice_within_an_id() {
        assert_eq!(check("{{slice .Task.ID 0 12}}"), Ok(()));
        assert!(check("{{slice .Task.ID 0 26}}").is_err());
    }

    #[test]
    fn check_rejects_invalid_templates() {
        for text in [
            "{{",
            "{{}}",
            "x{{.Task.Slot",
            "{{.Task.Slot}",
            "{{.Task.Foo}}",
            "{{task.slot}}",
            "{{index .Service.Labels}}",
            "{{index.Service.Labels \"x\"}}",
            "{{index .Service.Labels tier}}",
            "{{index .Node.Labels \"x\"}}",
            "{{\"unfinished}}",
            "{{.Service.Labels.a.b}}",
            "{{if true}}x",
            "{{if .Nothing}}x{{end}}",
            "{{if .Task.Slot}}x{{else}}{{eq .Task.Slot 1}}{{end}}",
            "{{join .Task.Slot}}{{join 1}}",
            "{{secret \"x\"}}",
            "{{`}}",
        ] {
            assert!(check(text).is_err(), "{text}");
        }
        let error = check("{{.Task.Foo}}").unwrap_err().to_string();
        assert!(
            error.starts_with(r#"unknown template "{{.Task.Foo}}": expected .Service.ID, "#),
            "{error}"
        );
    }

    #[test]
    fn content_template_reads_secrets_configs_and_env() {
        let lookup = |kind: &str, name: &str| match (kind, name) {
            ("secret", "token") => Ok(b"hush".to_vec()),
            ("env", name) => Ok(name.to_lowercase().into_bytes()),
            _ => Err(format!("the task has no {kind} {name}").into()),
        };
        let text = br#"{{.Service.Name}}: {{secret "token"}} {{env "LEVEL"}}"#;
        assert_eq!(check_content(text), Ok(()));
        assert_eq!(
            expand_content(text, &context(), &lookup).unwrap(),
            b"web: hush level"
        );
        let missing = br#"{{config "nginx.conf"}}"#;
        assert_eq!(check_content(missing), Ok(()));
        assert_eq!(
            expand_content(missing, &context(), &lookup)
                .unwrap_err()
                .to_string(),
            "config: the task has no config nginx.conf"
        );
        assert_eq!(check_content(br#"{{slice (secret "key") 0 32}}"#), Ok(()));
        assert!(check_content(b"{{secret}}").is_err());
        assert!(
            check_content(b"{{.Service.Nmae}}")
                .unwrap_err()
                .to_string()
                .contains("unknown template")
        );
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "[{}\"\\\\`.a-zA-Zé ]{0,60}") {
            let _ = expand(&text, &context());
        }
    }
}
