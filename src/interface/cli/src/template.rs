//! Go templates for `--format`, such as `{{.Name}}`, `{{json .Spec}}` or `{{range
//! .Ports}}...{{end}}`.
//!
//! The escapes `\t` and `\n` are expanded. A feature that the `go-template` crate does not support
//! causes an error that names it. Users can then use `--format json` with a JSON tool.

use super::error::CliError;
use super::escape;
use go_template::{RenderContext, Template};
use serde_json::Value;

/// A parsed `--format` template.
pub struct FormatTemplate {
    source: String,
    template: Template,
}

impl FormatTemplate {
    /// Parses a template. Invalid syntax is a usage error.
    pub fn parse(source: &str) -> Result<Self, CliError> {
        let text = source.replace("\\t", "\t").replace("\\n", "\n");
        let template =
            Template::parse(&text, &[]).map_err(|reason| template_error(source, &reason))?;
        Ok(Self {
            source: source.to_owned(),
            template,
        })
    }

    /// Renders the template for `value`. An unknown top-level field is a usage error.
    pub fn render(&self, value: &Value) -> Result<String, CliError> {
        let data = RenderContext {
            root: value,
            missing_text: "<no value>",
            strict: true,
            call: &|_, _| None,
        };
        self.template
            .render(&data)
            .map_err(|reason| template_error(&self.source, &reason))
    }

    /// Like [`Self::render`], for one entry of a list. No value can add a line or a column.
    pub fn render_entry(&self, value: Value) -> Result<String, CliError> {
        // The function `json` needs the real values, and escapes them itself.
        let mut words = self
            .source
            .split(|c: char| !c.is_alphanumeric() && c != '.');
        if words.any(|word| word == "json") {
            return self.render(&value);
        }

        self.render(&escape::strings(value))
    }

    /// Returns the header line for a table whose rows use this template.
    pub fn header(&self) -> String {
        self.template.render_header(column_title)
    }
}

/// Parses `template` and renders it for `value`.
pub fn render(template: &str, value: &Value) -> Result<String, CliError> {
    FormatTemplate::parse(template)?.render(value)
}

/// Returns Docker's column title for a field: `DesiredState` becomes DESIRED STATE, and `CreatedAt`
/// becomes CREATED.
fn column_title(field: &str) -> String {
    let field = field.strip_suffix("At").unwrap_or(field);

    let mut out = String::new();
    let mut previous = None;
    let mut chars = field.chars().peekable();
    while let Some(c) = chars.next() {
        if previous.is_some_and(|previous| begins_word(previous, c, chars.peek().copied())) {
            out.push(' ');
        }
        out.extend(c.to_uppercase());
        previous = Some(c);
    }

    out
}

/// Returns true if `current` is the first letter of a word in a name such as `DesiredState` or
/// `TLSStatus`.
fn begins_word(previous: char, current: char, next: Option<char>) -> bool {
    if !current.is_uppercase() {
        return false;
    }

    let follows_acronym = previous.is_uppercase() && next.is_some_and(char::is_lowercase);
    previous.is_lowercase() || follows_acronym
}

fn template_error(template: &str, reason: &dyn std::error::Error) -> CliError {
    CliError::usage(format!("--format {template:?}: {reason}"))
        .hint("use --format json to see all fields")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn template_renders_fields_paths_and_json() {
        let value =
            json!({ "Name": "web", "Spec": { "Mode": { "Replicated": { "Replicas": 3 } } } });
        assert_eq!(
            render("{{.Name}}\\t{{ .Spec.Mode.Replicated.Replicas }}", &value).unwrap(),
            "web\t3"
        );
        assert_eq!(
            render("{{json .Spec.Mode}}", &value).unwrap(),
            r#"{"Replicated":{"Replicas":3}}"#
        );
        assert_eq!(render("{{.Spec.Nothing}}", &value).unwrap(), "<no value>");
        assert_eq!(
            render("{{json .}}", &json!({ "a": 1 })).unwrap(),
            r#"{"a":1}"#
        );
        assert_eq!(
            render(
                r#"{{if .UpdateStatus}}x{{else}}{{upper .Name}}{{end}}\n"#,
                &value
            )
            .unwrap(),
            "WEB\n"
        );
    }

    #[test]
    fn invalid_template_is_rejected() {
        let value = json!({ "Name": "web" });
        assert!(
            render("{{.Nmae}}", &value)
                .unwrap_err()
                .message()
                .contains("available fields: Name")
        );
        assert_eq!(render("{{range .}}", &value).unwrap_err().code(), 2);
        assert_eq!(render("{{.Name", &value).unwrap_err().code(), 2);
    }

    #[test]
    fn column_titles_match_docker() {
        let titles = [
            "ID",
            "Name",
            "DesiredState",
            "ManagerStatus",
            "TLSStatus",
            "CreatedAt",
            "TaskID",
        ]
        .map(column_title);
        assert_eq!(
            titles,
            [
                "ID",
                "NAME",
                "DESIRED STATE",
                "MANAGER STATUS",
                "TLS STATUS",
                "CREATED",
                "TASK ID"
            ]
        );
    }
}
