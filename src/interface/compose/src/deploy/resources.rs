//! Conversion of `deploy.resources` and the equivalent legacy keys, such as `mem_limit`.

use crate::error::ComposeError;
use crate::field::Field;
use peer_api_types::{
    DiscreteGenericResource, GenericResource, Limit, ResourceRequirements, Resources, omit_empty,
};

/// The period of `cpu_quota` without `cpu_period`.
const DEFAULT_CPU_PERIOD_MICROS: u64 = 100_000;

/// Converts `deploy.resources`. A value in it overrides the service's equivalent legacy key.
pub(super) fn resources<'a>(
    service: &Field<'a>,
    deploy: &Field<'a>,
) -> Result<ResourceRequirements, ComposeError> {
    let section = deploy.get("resources");
    if let Some(section) = &section {
        section.expect_mapping()?;
    }

    // As in Docker, a section that is present but sets nothing becomes an empty object.
    let limits_section = setting(section.as_ref(), "limits");
    let limits = limits(service, limits_section.as_ref())?;
    let limits = match limits_section {
        Some(_) => Some(limits),
        None => omit_empty(limits),
    };

    let reservations_section = setting(section.as_ref(), "reservations");
    let reservations = reservations(service, reservations_section.as_ref())?;
    let reservations = match reservations_section {
        Some(_) => Some(reservations),
        None => omit_empty(reservations),
    };

    Ok(ResourceRequirements {
        limits,
        reservations,
        ..ResourceRequirements::default()
    })
}

/// Returns the value under `key` of an optional section. An empty string counts as missing.
fn setting<'a>(section: Option<&Field<'a>>, key: &str) -> Option<Field<'a>> {
    section?.get(key).filter(|field| field.value != "")
}

/// Converts `deploy.resources.limits` and the equivalent legacy keys of `service`.
fn limits<'a>(service: &Field<'a>, section: Option<&Field<'a>>) -> Result<Limit, ComposeError> {
    if let Some(section) = section {
        section.expect_mapping()?;
    }

    let mut limit = Limit::default();
    if let Some(pids) = setting(section, "pids").or_else(|| service.get("pids_limit")) {
        let pids: i64 = pids.parsed()?;
        limit.pids = pids.try_into().ok();

        // A negative number means no limit. The typed field cannot hold it.
        if pids < 0 {
            limit.extra.insert("Pids".to_owned(), pids.into());
        }
    }
    if let Some(cpus) = setting(section, "cpus").or_else(|| service.get("cpus")) {
        limit.nano_cpus = Some(cpus.nano_cpus()?);
    } else {
        limit.nano_cpus = quota_as_nano_cpus(service)?;
    }
    if let Some(memory) = setting(section, "memory").or_else(|| service.get("mem_limit")) {
        limit.memory_bytes = Some(memory.bytes()?);
    }

    Ok(limit)
}

/// Returns the CPU limit that `cpu_quota` and `cpu_period` set. A quota below 1 sets none.
fn quota_as_nano_cpus(service: &Field<'_>) -> Result<Option<u64>, ComposeError> {
    let quota = setting(Some(service), "cpu_quota");
    let quota: Option<i64> = quota.as_ref().map(Field::parsed).transpose()?;
    let Ok(quota @ 1..) = u64::try_from(quota.unwrap_or(0)) else {
        return Ok(None);
    };

    let period = setting(Some(service), "cpu_period");
    let period = period.as_ref().map(Field::number).transpose()?;
    // A period of 0 counts as missing.
    let period = period.and_then(omit_empty);
    Ok(Some(
        quota.saturating_mul(1_000_000_000) / period.unwrap_or(DEFAULT_CPU_PERIOD_MICROS),
    ))
}

/// Converts `deploy.resources.reservations` and the equivalent legacy key of `service`.
fn reservations<'a>(
    service: &Field<'a>,
    section: Option<&Field<'a>>,
) -> Result<Resources, ComposeError> {
    if let Some(section) = section {
        section.expect_mapping()?;
    }

    let mut reserved = Resources::default();
    if let Some(list) = setting(section, "generic_resources") {
        reserved.generic_resources = Some(generic_resources(&list)?);
    }
    if let Some(memory) = setting(section, "memory").or_else(|| service.get("mem_reservation")) {
        reserved.memory_bytes = Some(memory.bytes()?);
    }
    if let Some(cpus) = setting(section, "cpus") {
        reserved.nano_cpus = Some(cpus.nano_cpus()?);
    }

    Ok(reserved)
}

/// Converts `generic_resources`, whose entries look like `discrete_resource_spec: {kind: gpu,
/// value: 2}`.
fn generic_resources(list: &Field<'_>) -> Result<Vec<GenericResource>, ComposeError> {
    let mut resources = Vec::new();
    for entry in list.items()? {
        entry.expect_mapping()?;

        let discrete_resource_spec = entry.optional("discrete_resource_spec", discrete_resource)?;
        resources.push(GenericResource {
            discrete_resource_spec,
            ..Default::default()
        });
    }
    Ok(resources)
}

fn discrete_resource(spec: &Field<'_>) -> Result<DiscreteGenericResource, ComposeError> {
    spec.expect_mapping()?;

    Ok(DiscreteGenericResource {
        kind: spec.non_empty("kind")?,
        value: spec.optional("value", Field::number)?,
        ..Default::default()
    })
}
