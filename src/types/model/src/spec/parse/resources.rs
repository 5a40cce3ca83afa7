//! Parser for a task's resource limits and reservations.
//!
//! A fault that does not prevent storing the spec goes to the [`Findings`].

use crate::nodes::generic_resources;
use crate::nodes::generic_resources::GenericResources;
use crate::spec::error::Findings;
use crate::spec::json_cursor::JsonCursor;
use crate::spec::{Resources, SpecError};

// Swarm's minimum values for limits and reservations.
const MIN_NANO_CPUS: i64 = 1_000_000;
const MIN_MEMORY_BYTES: i64 = 4 * 1024 * 1024;

/// Parses `TaskTemplate.Resources`.
pub(super) fn parse_resources(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<Resources, SpecError> {
    let limits = field.field("Limits");
    let reservations = field.field("Reservations");

    Ok(Resources {
        limit_nano_cpus: nano_cpus(&limits.field("NanoCPUs"))?,
        limit_memory: memory(&limits.field("MemoryBytes"))?,
        // As in Docker, a negative number means no limit.
        limit_pids: limits.field("Pids").count(),
        reserve_nano_cpus: nano_cpus(&reservations.field("NanoCPUs"))?,
        reserve_memory: memory(&reservations.field("MemoryBytes"))?,
        reserve_generic: parse_generic_resources(&reservations.field("GenericResources"), findings),
    })
}

/// Parses reservations of generic resources. As in Swarm, a service reserves a number of units, and
/// a task that requests a unit by name stays pending.
fn parse_generic_resources(field: &JsonCursor<'_>, findings: &mut Findings) -> GenericResources {
    let mut resources = GenericResources::new();

    for item in field.items() {
        let discrete = item.field("DiscreteResourceSpec");
        let named = item.field("NamedResourceSpec");

        if discrete.is_present() {
            reserve_units(&discrete, &mut resources, findings);
        } else if named.is_present() {
            findings.warn_unschedulable(
                named.error("a service reserves a number of units, not a named unit"),
            );

            // No node advertises a kind that contains `=`.
            let kind = named.field("Kind").text();
            let name = named.field("Value").text();
            resources.insert(format!("{kind:.80}={name:.80}"), 1);
        }
    }

    resources
}

/// Adds the units of one `DiscreteResourceSpec` to `resources`.
fn reserve_units(
    field: &JsonCursor<'_>,
    resources: &mut GenericResources,
    findings: &mut Findings,
) {
    let kind = field.field("Kind").text();
    let value = field.field("Value");
    if value.integer() < 0 {
        findings.warn(value.error(format!("ignored: {} is negative", value.integer())));
        return;
    }

    let count = value.count();
    if count == 0 {
        return;
    }

    // Adding to an empty map only validates the kind. An invalid kind is reserved too, so that the
    // tasks stay pending.
    if let Err(reason) = generic_resources::add(&mut GenericResources::new(), kind, count) {
        findings.warn_unschedulable(field.error(reason));
    }

    let total = resources.entry(format!("{kind:.80}")).or_default();
    *total = total.saturating_add(count);
}

fn nano_cpus(field: &JsonCursor<'_>) -> Result<u64, SpecError> {
    let nano_cpus = field.integer();
    if nano_cpus == 0 || nano_cpus >= MIN_NANO_CPUS {
        return Ok(field.count());
    }

    let error = field.error(format!(
        "{nano_cpus} is too small: expected 0 or at least {MIN_NANO_CPUS} (0.001 CPUs)"
    ));
    let cpus = nano_cpus as f64 / 1e9;
    Err(error.invalid_in_swarm(format!("invalid cpu value {cpus}: Must be at least 0.001")))
}

fn memory(field: &JsonCursor<'_>) -> Result<u64, SpecError> {
    let bytes = field.integer();
    if bytes == 0 || bytes >= MIN_MEMORY_BYTES {
        return Ok(field.count());
    }

    let error = field.error(format!(
        "{bytes} is too small: expected 0 or at least {MIN_MEMORY_BYTES} (4 MiB)"
    ));
    Err(error.invalid_in_swarm(format!(
        "invalid memory value {bytes}: Must be at least 4MiB"
    )))
}
