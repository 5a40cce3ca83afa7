//! Tests of the table against the book and against the schema of Docker Compose.

use super::table::SECTIONS;
use super::{Case, Fate, Row, Section, TOP_LEVEL, place_of};
use std::fmt::Write;

const INTRODUCTION: &str = "\
# Compose keys

`peer deploy` and `peer stack deploy` apply every key of the Compose specification, except as these
tables say. The first row that matches decides, and it also covers the keys below its own. A key
that is *left out* causes a warning. One with *no effect* or an empty value prints nothing.
";

fn code_list<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    Vec::from_iter(words.into_iter().map(|word| format!("`{word}`"))).join(", ")
}

/// Returns the line of a row. The page omits the keys that are simply applied.
fn render_row(row: &Row, prefix: &str) -> Option<String> {
    let fate = match row.fate {
        Fate::Applied => return None,
        Fate::Adapted(how) => format!("Adapted: {how}"),
        Fate::NoEffect(reason) => format!("No effect: {reason}"),
        Fate::LeftOut(consequence) => format!("Left out, so {consequence}"),
        Fate::Unenforced(reason) => format!("Refused unless the stack already has it: {reason}"),
        Fate::Refused(reason) => format!("Refused: {reason}"),
    };
    let case = match row.case {
        Case::Always => String::new(),
        Case::InStack => "In `peer stack deploy`".to_owned(),
        Case::Value(words) => code_list(words.split(' ')),
        Case::ValueWithoutBuild(words) => code_list(words.split(' ')) + ", without `build`",
        Case::WithAlias => "With an alias".to_owned(),
        Case::WithAliasInStack => "With an alias, in `peer stack deploy`".to_owned(),
    };

    let keys = Vec::from_iter(row.keys.split(' ').map(|key| place_of(prefix, key)));
    let keys = code_list(keys.iter().map(String::as_str));
    Some(format!("| {keys} | {case} | {fate} |"))
}

fn render() -> String {
    let mut of_services = String::new();
    let mut others = String::new();
    for section in SECTIONS {
        let place = section.places[0];
        let (lines, prefix) = match place.strip_prefix("services.*") {
            Some(rest) => (&mut of_services, rest.trim_start_matches('.')),
            None => (&mut others, place),
        };

        for line in section
            .rows
            .iter()
            .filter_map(|row| render_row(row, prefix))
        {
            writeln!(lines, "{line}").unwrap();
        }
    }

    let header = "| Key | Case | Fate |\n|---|---|---|";
    format!(
        "{INTRODUCTION}\n## Keys of a service\n\n{header}\n{of_services}\n\
         ## Other keys\n\n{header}\n{others}"
    )
}

#[test]
fn page_matches_table() {
    peer_golden::check_page(
        "docs/reference/compose-keys.md",
        "src/interface/compose/src/keys/table.rs",
        &render(),
    );
}

#[test]
fn each_key_ends_with_its_only_row_for_all_cases() {
    for section in SECTIONS {
        for key in section.keys() {
            let rows = Vec::from_iter(section.rows_of(key));
            let general = rows.iter().position(|row| matches!(row.case, Case::Always));
            assert_eq!(general, Some(rows.len() - 1), "{key}");
        }
    }
}

mod oracle {
    use super::*;
    use serde_json::Value;
    use std::collections::BTreeSet;

    /// Only the schema of `docker stack deploy` has this key.
    const ONLY_IN_DOCKER_STACK: [&str; 1] = ["services.*.cgroupns_mode"];

    /// Returns the schema that the program `docker-compose` embeds as plain text.
    fn schema() -> Value {
        let program = std::env::split_paths(&std::env::var_os("PATH").unwrap())
            .map(|dir| dir.join("docker-compose"))
            .find(|path| path.is_file())
            .expect("this test needs docker-compose in PATH");
        let bytes = std::fs::read(program).unwrap();

        let text = String::from_utf8_lossy(&bytes);
        let id = text.find(r#""$id": "compose_spec.json""#).unwrap();
        let start = text[..id].rfind('{').unwrap();

        let mut values = serde_json::Deserializer::from_str(&text[start..]).into_iter();
        values.next().unwrap().unwrap()
    }

    fn is_applied(place: &str, key: &str) -> bool {
        let mut rows = Section::at(place).into_iter().flat_map(|s| s.rows_of(key));
        rows.any(|row| matches!(row.fate, Fate::Applied | Fate::Adapted(_)))
    }

    /// Adds the keys that `node` allows at `place`, and those below each applied one.
    fn collect_keys(root: &Value, node: &Value, place: &str, keys: &mut BTreeSet<String>) {
        if let Some(reference) = node["$ref"].as_str() {
            collect_keys(root, root.pointer(&reference[1..]).unwrap(), place, keys);
        }

        let choices = ["oneOf", "anyOf", "allOf"].map(|name| node[name].as_array());
        let choices = choices.into_iter().flatten().flatten();
        for other in choices.chain(node.get("items")) {
            collect_keys(root, other, place, keys);
        }

        for (key, child) in node["properties"].as_object().into_iter().flatten() {
            keys.insert(place_of(place, key));
            if is_applied(place, key) {
                collect_keys(root, child, &place_of(place, key), keys);
            }
        }

        let patterns = node["patternProperties"].as_object().into_iter().flatten();
        let named = patterns.map(|(_, child)| child);
        for child in named.chain(node.get("additionalProperties")) {
            collect_keys(root, child, &place_of(place, "*"), keys);
        }
    }

    #[test]
    fn table_has_exactly_the_keys_of_the_schema() {
        let schema = schema();
        let mut of_schema = BTreeSet::from(ONLY_IN_DOCKER_STACK.map(str::to_owned));
        collect_keys(&schema, &schema, TOP_LEVEL, &mut of_schema);

        let mut of_table = BTreeSet::new();
        for section in SECTIONS {
            for place in section.places {
                of_table.extend(section.keys().map(|key| place_of(place, key)));
            }
        }

        let missing = &of_schema - &of_table;
        let surplus = &of_table - &of_schema;
        assert!(missing.is_empty(), "keys without a fate: {missing:#?}");
        assert!(surplus.is_empty(), "keys not in the schema: {surplus:#?}");
    }
}
