//! Filters and output formats shared by the `ls` and `ps` commands: table, ids, JSON or template.

use super::console::Console;
use super::error::CliError;
use super::escape;
use super::table;
use super::template::FormatTemplate;
use clap::Args;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Options of all commands that print a list.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// Output format: table, json, a Go template (e.g. '{{.ID}}') or a table template (e.g. 'table
    /// {{.ID}}\t{{.Name}}')
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "table",
        hide_default_value = true
    )]
    pub format: String,
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
    /// Do not truncate output
    #[arg(long)]
    pub no_trunc: bool,
}

/// Options of the commands that can also filter their list.
#[derive(Debug, Args)]
pub struct FilteredListArgs {
    /// Filter output based on conditions (e.g. name=web or label=tier=front)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_filter)]
    pub filter: Vec<(String, String)>,
    #[command(flatten)]
    pub output: ListArgs,
}

/// A `--filter` value that contains no `=`.
#[derive(Debug, thiserror::Error)]
#[error("expected KEY=VALUE")]
pub struct InvalidFilter;

/// Parses a `KEY=VALUE` filter. The key is converted to lower case.
pub fn parse_filter(text: &str) -> Result<(String, String), InvalidFilter> {
    let (key, value) = text.split_once('=').ok_or(InvalidFilter)?;
    Ok((key.trim().to_ascii_lowercase(), value.trim().to_owned()))
}

/// Encodes filters as Docker's `filters` query parameter. Returns `None` if there are none.
pub fn encode_filters<S: AsRef<str>>(pairs: &[(S, S)]) -> Option<String> {
    if pairs.is_empty() {
        return None;
    }

    let mut map: BTreeMap<&str, BTreeMap<&str, bool>> = BTreeMap::new();
    for (key, value) in pairs {
        map.entry(key.as_ref())
            .or_default()
            .insert(value.as_ref(), true);
    }

    Some(json!(map).to_string())
}

/// One row of a list, in the form that each output format needs.
pub struct Row {
    /// The id that `--quiet` prints.
    pub id: String,
    /// The cells for the default table, in column order.
    pub cells: Vec<String>,
    /// The fields for JSON and template output.
    pub fields: Map<String, Value>,
}

impl Row {
    /// Creates a row. `names` contains the field name for each cell.
    pub fn new(id: String, names: &[&str], cells: Vec<String>) -> Self {
        let fields = names
            .iter()
            .zip(&cells)
            .map(|(name, cell)| ((*name).to_owned(), json!(cell)))
            .collect();
        Self { id, cells, fields }
    }
}

/// Prints `rows` in the format that `args` selects.
pub fn print_rows(
    args: &ListArgs,
    header: &[&str],
    rows: Vec<Row>,
    console: &mut Console,
) -> Result<(), CliError> {
    let text = match args.format.as_str() {
        "table" | "" if args.quiet => rows
            .iter()
            .map(|row| format!("{}\n", escape::one_line(&row.id)))
            .collect(),
        "table" | "" => {
            let cells: Vec<Vec<String>> = rows.into_iter().map(|row| row.cells).collect();
            table::format_table(header, &cells)
        }
        "json" => rows
            .into_iter()
            .map(|row| format!("{}\n", Value::Object(row.fields)))
            .collect(),
        format => render_template(format, rows)?,
    };

    console.print(&text)
}

/// Renders a Go template for each row. With the prefix `table `, the results are aligned at their
/// tabs, below a header.
fn render_template(format: &str, rows: Vec<Row>) -> Result<String, CliError> {
    let table_template = format.strip_prefix("table ");
    let template = FormatTemplate::parse(table_template.unwrap_or(format).trim_matches(' '))?;

    // Not every row has every field. Missing fields are rendered as empty strings.
    let names: BTreeSet<String> = rows
        .iter()
        .flat_map(|row| row.fields.keys().cloned())
        .collect();
    let mut lines = Vec::new();
    for mut row in rows {
        for name in &names {
            row.fields.entry(name.as_str()).or_insert_with(|| json!(""));
        }
        lines.push(template.render_entry(Value::Object(row.fields))?);
    }

    if table_template.is_none() {
        return Ok(lines.iter().map(|line| format!("{line}\n")).collect());
    }

    let cells: Vec<Vec<String>> = lines
        .iter()
        .map(|line| line.split('\t').map(str::to_owned).collect())
        .collect();
    let header = template.header();
    let titles: Vec<&str> = header.split('\t').collect();
    Ok(table::format_table(&titles, &cells))
}

/// Truncates an id to twelve characters like the docker CLI, unless `no_trunc` is set.
pub fn short_id(id: &str, no_trunc: bool) -> String {
    if no_trunc {
        id.to_owned()
    } else {
        id.chars().take(12).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_renders_lines_or_table() {
        let rows = || {
            let mut second = Row::new(
                "2".to_owned(),
                &["ID", "Name"],
                vec!["2".to_owned(), "db".to_owned()],
            );
            second.fields.insert("Pending".to_owned(), json!("yes"));
            vec![
                Row::new(
                    "1".to_owned(),
                    &["ID", "Name"],
                    vec!["1".to_owned(), "web".to_owned()],
                ),
                second,
            ]
        };
        assert_eq!(
            render_template("{{.Name}}:{{.Pending}}", rows()).unwrap(),
            "web:\ndb:yes\n"
        );
        assert_eq!(
            render_template("table {{.Name}}\\t{{.ID | printf \"%02s\"}}", rows()).unwrap(),
            "NAME      ID\nweb       01\ndb        02\n"
        );
        assert_eq!(
            render_template("table {{.Name}}\\t{{.ID}}", Vec::new()).unwrap(),
            "NAME      ID\n"
        );
        assert!(
            render_template("{{.Nmae}}", rows())
                .unwrap_err()
                .message()
                .contains("ID, Name, Pending")
        );
    }

    #[test]
    fn filter_encoding_matches_docker() {
        let pair = |text: &str| parse_filter(text).unwrap();
        assert_eq!(encode_filters::<&str>(&[]), None);
        assert_eq!(
            encode_filters(&[pair("name=web"), pair("label=a=b"), pair("name=db")]).unwrap(),
            r#"{"label":{"a=b":true},"name":{"db":true,"web":true}}"#
        );
        assert!(parse_filter("web").is_err());
    }
}
