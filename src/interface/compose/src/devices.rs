//! Conversion of `devices`, `privileged`, `shm_size` and GPU requests.
//!
//! `docker stack` ignores these keys. `peer` stores them as service labels, which
//! `peer_model::spec::devices` parses.
//!
//! `report.record_applied` notes such a key for a warning. `report.apply_or_refuse` does the same
//! for a valid value. For an invalid one, it returns `None`, and the load fails at its end.

use crate::context::LoadReport;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use peer_model::spec::devices::{
    DEVICES_LABEL, Device, GPUS_LABEL, Gpus, PRIVILEGED_LABEL, SHM_SIZE_LABEL, format_devices,
};

/// The capabilities that the engine gives every GPU request.
const DEFAULT_GPU_CAPABILITIES: [&str; 4] = ["gpu", "nvidia", "compute", "utility"];

/// Returns the service labels that represent the service's hardware settings.
pub fn labels(
    service: &Field<'_>,
    report: &mut LoadReport,
) -> Result<Vec<(String, String)>, ComposeError> {
    let mut labels = Vec::new();

    let devices = devices(service, report)?;
    if !devices.is_empty() {
        labels.push((DEVICES_LABEL, format_devices(&devices)));
    }

    if service.optional("privileged", Field::boolean)? == Some(true) {
        report.record_applied(&format!("{}.privileged", service.path));
        labels.push((PRIVILEGED_LABEL, "true".to_owned()));
    }

    if let Some(bytes) = shm_size(service, report) {
        labels.push((SHM_SIZE_LABEL, bytes.to_string()));
    }

    if let Some(gpus) = gpus(service, report)? {
        labels.push((GPUS_LABEL, gpus));
    }

    Ok(labels
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value))
        .collect())
}

/// Returns the valid entries of `devices`.
fn devices(service: &Field<'_>, report: &mut LoadReport) -> Result<Vec<Device>, ComposeError> {
    let path = format!("{}.devices", service.path);

    let mut devices = Vec::new();
    for entry in service.optional_items("devices")? {
        let converted = device(&entry);
        if let Some(device) = report.apply_or_refuse(&path, converted) {
            devices.push(device);
        }
    }
    Ok(devices)
}

/// Returns `shm_size` in bytes, unless it is missing, zero or invalid.
fn shm_size(service: &Field<'_>, report: &mut LoadReport) -> Option<u64> {
    let size = service.get("shm_size")?;
    match size.bytes() {
        Ok(0) => None,
        bytes => report.apply_or_refuse(&size.path, bytes),
    }
}

/// Parses `/dev/a:/dev/b:rwm` or `{source: /dev/a, target: /dev/b, permissions: rwm}`.
pub fn device(entry: &Field<'_>) -> Result<Device, ComposeError> {
    let text = if entry.value.is_object() {
        device_in_short_syntax(entry)?
    } else {
        entry.text()?
    };

    text.parse::<Device>().map_err(|reason| entry.error(reason))
}

fn device_in_short_syntax(mapping: &Field<'_>) -> Result<String, ComposeError> {
    let source = mapping.optional("source", Field::text)?.unwrap_or_default();
    let target = mapping.optional("target", Field::text)?;
    let permissions = mapping.optional("permissions", Field::text)?;

    let target = target.as_deref().unwrap_or(&source);
    let permissions = permissions.as_deref().unwrap_or("rwm");
    Ok(format!("{source}:{target}:{permissions}"))
}

/// The kind of device that a request without `capabilities` is for.
#[derive(PartialEq, Eq)]
enum DefaultCapability {
    /// A GPU, as under the `gpus` key.
    Gpu,
    /// None, so the request must have the capability `gpu`.
    Unspecified,
}

/// Returns the GPU label value for `gpus: all`, `gpus: [{count: 2}]` or the older
/// `deploy.resources.reservations.devices`.
fn gpus(service: &Field<'_>, report: &mut LoadReport) -> Result<Option<String>, ComposeError> {
    if let Some(gpus) = service.get("gpus") {
        return if gpus.value.is_array() {
            single_gpu_request(&gpus, DefaultCapability::Gpu, report)
        } else {
            validate_gpus(gpus.text()?, &gpus).map(Some)
        };
    }

    match reserved_devices(service) {
        Some(list) => single_gpu_request(&list, DefaultCapability::Unspecified, report),
        None => Ok(None),
    }
}

fn reserved_devices<'a>(service: &Field<'a>) -> Option<Field<'a>> {
    service
        .get("deploy")?
        .get("resources")?
        .get("reservations")?
        .get("devices")
}

/// Returns the GPU label value for a list of device requests, which may have at most one entry.
fn single_gpu_request(
    list: &Field<'_>,
    default_capability: DefaultCapability,
    report: &mut LoadReport,
) -> Result<Option<String>, ComposeError> {
    let items = list.items()?;
    let entry = match items.as_slice() {
        [] => return Ok(None),
        [entry] => entry,
        _ => return Err(list.error(KeyError::SeveralDeviceRequests)),
    };
    entry.expect_mapping()?;

    let capabilities = entry
        .optional("capabilities", Field::texts)?
        .unwrap_or_default();
    let is_for_gpus = if capabilities.is_empty() {
        default_capability == DefaultCapability::Gpu
    } else {
        capabilities.iter().any(|capability| capability == "gpu")
    };
    if !is_for_gpus {
        return Err(entry.error(KeyError::UnsupportedDeviceCapability));
    }

    let is_default = |name: &String| DEFAULT_GPU_CAPABILITIES.contains(&name.as_str());
    if !capabilities.iter().all(is_default) {
        report.warn(
            &entry.path,
            "the tasks get only the capabilities compute and utility; list others in the variable \
             NVIDIA_DRIVER_CAPABILITIES",
        );
    }

    let text = match (entry.get("count"), entry.get("device_ids")) {
        (Some(_), Some(_)) => return Err(entry.error(KeyError::CountWithDeviceIds)),
        (Some(count), None) if count.value.as_i64() == Some(-1) => "all".to_owned(),
        (Some(count), None) => count.text()?,
        (None, Some(ids)) => format!("device={}", ids.texts()?.join(",")),
        (None, None) => "all".to_owned(),
    };
    validate_gpus(text, entry).map(Some)
}

/// Returns `text` if it is a valid GPU label value. An error refers to `field`.
fn validate_gpus(text: String, field: &Field<'_>) -> Result<String, ComposeError> {
    text.parse::<Gpus>().map_err(|reason| field.error(reason))?;
    Ok(text)
}
