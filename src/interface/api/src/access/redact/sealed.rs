//! Redacts the fields that a service or a container lists as sealed.

use super::PLACEHOLDER;
use peer_model::spec::{SEALED_LABEL, SealedField, SealedFields};
use serde_json::{Value, json};

/// The places of a process's command line. An engine joins the entrypoint and its arguments.
const COMMAND_LINE: &[&str] = &["/Command", "/Args", "/Cmd", "/Entrypoint", "/Path"];

fn listed_in(labels: &Value) -> SealedFields {
    SealedField::parse_list(labels[SEALED_LABEL].as_str())
}

/// Redacts the sealed fields of `object`, if it is a spec or an engine's container.
pub fn redact_fields(object: &mut Value) {
    // An inspected container repeats the command line beside its `Config`.
    let mut fields = listed_in(&object["Labels"]);
    fields.extend(listed_in(&object["Config"]["Labels"]));

    for field in fields {
        let pointers = match field {
            SealedField::Command | SealedField::Args => COMMAND_LINE,
            SealedField::Healthcheck => &["/Healthcheck/Test"],
            SealedField::User => &["/User"],
            SealedField::Dir => &["/Dir", "/WorkingDir"],
            // The options of drivers are removed from every response.
            SealedField::Label(_)
            | SealedField::LogOption(_)
            | SealedField::VolumeOption { .. } => &[],
        };

        for pointer in pointers {
            match object.pointer_mut(pointer) {
                Some(value @ Value::Array(_)) => *value = json!([PLACEHOLDER]),
                Some(value @ Value::String(_)) => *value = json!(PLACEHOLDER),
                _ => {}
            }
        }
    }

    if let Some(map) = object.get_mut("Labels") {
        redact_labels(map);
    }
}

/// Redacts the values in a `map` of labels that it lists as sealed.
pub fn redact_labels(map: &mut Value) {
    for field in listed_in(map) {
        if let SealedField::Label(key) = field
            && let Some(value) = map.get_mut(&key)
        {
            *value = json!(PLACEHOLDER);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::redact::document;

    fn redacted(input: &Value) -> String {
        String::from_utf8(document(input.to_string().as_bytes()).unwrap()).unwrap()
    }

    #[test]
    fn engine_shows_no_sealed_field_of_container() {
        let listed = r#"["Args","Healthcheck","User","Dir",{"Label":"auth"}]"#;
        let labels = json!({SEALED_LABEL: listed, "auth": "hunter-label", "team": "shown"});
        let config = json!({
            "Cmd": ["hunter2"],
            "Healthcheck": {"Test": ["CMD", "hunter2"]},
            "User": "hunter2",
            "WorkingDir": "/hunter2",
            "Labels": labels,
        });
        let input = json!([
            {"Command": "run hunter2", "Labels": labels},
            {"Path": "hunter2", "Args": ["hunter2"], "Config": config},
        ]);

        let output = redacted(&input);
        assert!(
            !output.contains("hunter") && output.contains("shown"),
            "{output}"
        );
    }
}
