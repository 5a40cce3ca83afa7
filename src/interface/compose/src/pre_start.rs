//! Conversion of a service's `pre_start` to the label `peer.pre-start`.

use crate::context::{Context, LoadReport};
use crate::environment;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::service::normalize_image;
use peer_api_types::ServiceSpec;
use peer_model::spec::PRE_START_LABEL;
use serde_json::{Map, Value, json};

/// Adds the label to `spec`, if the service has steps. The spec must already have its mode.
pub fn convert(
    service: &Field<'_>,
    spec: &mut ServiceSpec,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    let Some(field) = service.get("pre_start") else {
        return Ok(());
    };

    let mut steps = Vec::new();
    for item in field.items()? {
        steps.push(convert_step(&item, context, report)?);
    }
    if steps.is_empty() {
        return Ok(());
    }
    if spec.label(PRE_START_LABEL).is_some() {
        return Err(field.error(KeyError::PreStartWithLabel));
    }

    let label = Value::Array(steps).to_string();
    check_label(&label, spec).map_err(|reason| field.error(reason))?;
    spec.labels_mut().insert(PRE_START_LABEL.to_owned(), label);
    Ok(())
}

fn convert_step(
    field: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Value, ComposeError> {
    field.expect_mapping()?;

    let mut step = Map::new();
    if let Some(command) = field.get("command") {
        // A command line stays one string, so that its parser can refuse shell operators.
        let value = if command.value.is_array() {
            json!(command.texts()?)
        } else {
            json!(command.text()?)
        };
        step.insert("command".to_owned(), value);
    }

    for key in ["image", "user", "working_dir"] {
        if let Some(text) = field.non_empty(key)? {
            step.insert(key.to_owned(), json!(text));
        }
    }

    let variables = environment::lines(field, context, report)?;
    if !variables.is_empty() {
        step.insert("environment".to_owned(), json!(variables));
    }

    Ok(Value::Object(step))
}

/// Fails if the agent would refuse `label` on `owner`, so that a deploy stops before any change.
fn check_label(label: &str, owner: &ServiceSpec) -> Result<(), KeyError> {
    // The rest of the owner's spec is incomplete: its secrets and configs have no ids yet.
    let mut spec = ServiceSpec {
        name: Some("service".to_owned()),
        mode: owner.mode.clone(),
        ..ServiceSpec::default()
    };
    spec.container_mut().image = Some("image".to_owned());
    spec.labels_mut()
        .insert(PRE_START_LABEL.to_owned(), label.to_owned());

    match peer_model::spec::parse(&json!(spec).to_string()) {
        Ok(_) => Ok(()),
        Err(error) => Err(KeyError::InvalidPreStart(Box::new(error))),
    }
}

/// Returns the steps in the label of `spec`. A label that is not a JSON list names no image.
fn steps(spec: &ServiceSpec) -> Vec<Value> {
    let label = spec.label(PRE_START_LABEL).unwrap_or_default();
    serde_json::from_str(label).unwrap_or_default()
}

fn step_image(step: &Value) -> Option<String> {
    step.get("image")?.as_str().map(normalize_image)
}

/// Returns true if a step of `spec` names `image`, which must be normalized.
pub fn names_image(spec: &ServiceSpec, image: &str) -> bool {
    steps(spec)
        .iter()
        .any(|step| step_image(step).as_deref() == Some(image))
}

/// Makes the steps that name `image` use `reference` instead.
pub fn replace_image(spec: &mut ServiceSpec, image: &str, reference: &str) {
    if !names_image(spec, image) {
        return;
    }

    let mut steps = steps(spec);
    for step in &mut steps {
        if step_image(step).as_deref() == Some(image) {
            step["image"] = json!(reference);
        }
    }

    let label = Value::Array(steps).to_string();
    spec.labels_mut().insert(PRE_START_LABEL.to_owned(), label);
}
