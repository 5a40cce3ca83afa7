//! Conversion of `devices`, `privileged`, `shm_size` and GPU requests.
//!
//! `docker stack` ignores these keys. `peer` stores them as service labels, which
//! `peer_model::spec::devices` parses.

use crate::context::LoadReport;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use peer_model::spec::devices::{
    DEVICES_LABEL, Device, GPUS_LABEL, Gpus, PRIVILEGED_LABEL, SHM_SIZE_LABEL, format_devices,
};
use serde_json::Value;

/// Returns the service labels that represent the service's hardware settings.
pub fn labels(
    service: &Field<'_>,
    report: &mut LoadReport,
) -> Result<Vec<(String, String)>, ComposeError> {
    let mut labels = Vec::new();
    let mut devices = Vec::new();
    for entry in service.optional_items("devices")? {
        let device = device(&entry, report);
        devices.extend(report.apply_or_skip(&format!("{}.devices", service.path), device));
    }
    labels.push((DEVICES_LABEL, format_devices(&devices)));
    if service.optional("privileged", Field::boolean)? == Some(true) {
        report.applied.push(format!("{}.privileged", service.path));
        labels.push((PRIVILEGED_LABEL, "true".to_owned()));
    }
    if let Some(size) = service
        .get("shm_size")
        .filter(|size| !size.bytes().is_ok_and(|bytes| bytes == 0))
    {
        labels.extend(
            report
                .apply_or_skip(&size.path, size.bytes())
                .map(|bytes| (SHM_SIZE_LABEL, bytes.to_string())),
        );
    }
    if let Some(gpus) = gpus(service, report)? {
        labels.push((GPUS_LABEL, gpus));
    }
    Ok(labels
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (key.to_owned(), value))
        .collect())
}

/// Parses `/dev/a:/dev/b:rwm` or `{source: /dev/a, target: /dev/b, permissions: rwm}`.
fn device(entry: &Field<'_>, report: &mut LoadReport) -> Result<Device, ComposeError> {
    if !entry.value.is_object() {
        return entry
            .text()?
            .parse::<Device>()
            .map_err(|reason| entry.error(reason));
    }
    entry.check_keys(&["source", "target", "permissions"], &[], report)?;
    let text = |key: &str| entry.optional(key, Field::text);
    let source = text("source")?.unwrap_or_default();
    let target = text("target")?.unwrap_or_else(|| source.clone());
    let permissions = text("permissions")?.unwrap_or_else(|| "rwm".to_owned());
    format!("{source}:{target}:{permissions}")
        .parse::<Device>()
        .map_err(|reason| entry.error(reason))
}

/// Returns the GPU label value for `gpus: all`, `gpus: [{count: 2}]` or the older
/// `deploy.resources.reservations.devices`.
fn gpus(service: &Field<'_>, report: &mut LoadReport) -> Result<Option<String>, ComposeError> {
    if let Some(gpus) = service.get("gpus") {
        if !gpus.value.is_array() {
            let text = gpus.text()?;
            return text
                .parse::<Gpus>()
                .map(|_| Some(text))
                .map_err(|reason| gpus.error(reason));
        }
        return single_gpu_request(&gpus, false, report);
    }
    let reservation_path = ["deploy", "resources", "reservations", "devices"];
    let mut field = Field::new(service.path.clone(), service.value);
    for key in reservation_path {
        let Some(inner) = field.get(key) else {
            return Ok(None);
        };
        field = inner;
    }
    single_gpu_request(&field, true, report)
}

fn single_gpu_request(
    list: &Field<'_>,
    capabilities_required: bool,
    report: &mut LoadReport,
) -> Result<Option<String>, ComposeError> {
    let items = list.items()?;
    let [entry] = items.as_slice() else {
        return if items.is_empty() {
            Ok(None)
        } else {
            Err(list.error(KeyError::SeveralDeviceRequests))
        };
    };
    entry.check_keys(
        &["count", "device_ids", "capabilities"],
        &["driver", "options"],
        report,
    )?;
    let capabilities = entry
        .optional("capabilities", Field::texts)?
        .unwrap_or_default();
    if capabilities.iter().any(|capability| capability != "gpu")
        || (capabilities_required && capabilities.is_empty())
    {
        return Err(entry.error(KeyError::UnsupportedDeviceCapability));
    }
    let text = match (entry.get("count"), entry.get("device_ids")) {
        (Some(_), Some(_)) => return Err(entry.error(KeyError::CountWithDeviceIds)),
        (Some(count), None) => match count.value {
            Value::Number(n) if n.as_i64() == Some(-1) => "all".to_owned(),
            _ => count.text()?,
        },
        (None, Some(ids)) => format!("device={}", ids.texts()?.join(",")),
        (None, None) => "all".to_owned(),
    };
    text.parse::<Gpus>()
        .map(|_| Some(text))
        .map_err(|reason| entry.error(reason))
}
