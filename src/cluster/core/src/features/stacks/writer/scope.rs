//! The spec that a release writes for one service of its manifest.
//!
//! A deploy writes the whole spec. A release of variables writes only what they have changed, so
//! that the service keeps what an operator or a rollback has done to it.

use super::Writer;
use super::restarts::defer_implied_policy;
use super::services::{api_spec, canonical_json, keep_operator_settings, open_revision};
use crate::state::io::{RequestError, StackError};
use peer_api_types::{EarlierSpec, ManifestService, ServiceSpec, WriteScope};
use peer_model::secrets::ObjectKind;
use peer_model::spec::{Sealing, merge_specs};
use peer_model::stacks::START_FIRST_LABEL;

impl Writer<'_> {
    /// Returns the spec that `entry` gives its service, with resolved references.
    pub(super) fn spec_to_write(
        &mut self,
        entry: &ManifestService,
    ) -> Result<ServiceSpec, RequestError> {
        let name = entry.name();
        let mut spec = entry.spec.clone();
        self.resolve(&mut spec)?;

        if let WriteScope::ChangesSince(earlier) = &entry.scope {
            spec = self.with_changes_since(earlier, &spec)?;
        } else if entry.prefers_start_first {
            imply_start_first(&mut spec);
        }

        // A field that only becomes sealed must not replace a task.
        if let Some(deployed) = self.own_service(name)
            && Sealing::of_parsed(deployed.spec) != Sealing::of(&spec)
        {
            let mut new = spec.clone();
            keep_operator_settings(&mut new, deployed.spec);

            // A restart policy that waits for the next replacement causes none.
            if entry.has_implied_restart {
                Sealing::of_parsed(deployed.spec).write_to(&mut new);
                defer_implied_policy(&mut new, deployed.service, self.cluster())?;
                Sealing::of(&spec).write_to(&mut new);
            }
            Sealing::of_update(&self.deployed_spec(name)?, &new).write_to(&mut spec);
        }
        Ok(spec)
    }

    /// Returns the deployed spec with the changes from `earlier` to `new`.
    fn with_changes_since(
        &mut self,
        earlier: &EarlierSpec,
        new: &ServiceSpec,
    ) -> Result<ServiceSpec, RequestError> {
        let name = new.name();
        let base = self.resolve_earlier(earlier)?;
        let deployed = self.deployed_spec(name)?;

        let merged = merge_specs(
            &comparable(&base)?,
            &comparable(new)?,
            &comparable(&deployed)?,
        );
        let mut merged = merged.map_err(|conflict| {
            StackError::Refused(format!(
                "the variables change {}, which another command has changed since the deploy of \
                 service {name}: deploy the files, which discards that change, and try again",
                conflict.keys.join(".")
            ))
        })?;

        // A field that the service keeps may have an earlier secret.
        let mut sealing = Sealing::of(&deployed);
        let requested = Sealing::of(new);
        sealing.service.extend(requested.service);
        sealing.task.extend(requested.task);
        sealing.write_to(&mut merged);
        Ok(merged)
    }

    /// Resolves the references of an earlier spec as its own release did.
    fn resolve_earlier(&mut self, earlier: &EarlierSpec) -> Result<ServiceSpec, RequestError> {
        let versions = earlier.objects.iter().map(|object| {
            let name = (ObjectKind::from(object.kind), object.name.clone());
            (name, object.version.clone())
        });

        let mut spec = earlier.spec.clone();
        let selected = std::mem::replace(&mut self.lookups().selected, versions.collect());
        let resolved = self.resolve(&mut spec);
        self.lookups().selected = selected;

        resolved?;
        Ok(spec)
    }

    fn deployed_spec(&self, name: &str) -> Result<ServiceSpec, RequestError> {
        let service = self.record_of(name)?;
        api_spec(&open_revision(service.id, service.current, self.cluster())?)
    }
}

/// Returns `spec` in canonical form, without the list of its sealed fields.
fn comparable(spec: &ServiceSpec) -> Result<ServiceSpec, RequestError> {
    let mut spec = spec.clone();
    Sealing::default().write_to(&mut spec);
    api_spec(&canonical_json(&spec)?.0)
}

/// Gives `spec` the label for an implied order, unless that would have no effect.
fn imply_start_first(spec: &mut ServiceSpec) {
    let mut labelled = spec.clone();
    let labels = labelled.labels_mut();
    labels.insert(START_FIRST_LABEL.to_owned(), true.to_string());

    let parsed = peer_model::spec::parse_without_files(labelled.clone());
    if parsed.is_ok_and(|it| it.update.is_order_implied || it.rollback.is_order_implied) {
        *spec = labelled;
    }
}
