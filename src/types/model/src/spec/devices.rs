//! Container settings that Swarm does not support: devices, privileged mode, the size of
//! `/dev/shm`, and GPUs.
//!
//! Docker's spec has no fields for them, so they are stored in service labels, which every API
//! client can set. For example: `peer.devices=/dev/ttyUSB0,/dev/fuse:/dev/fuse:rw`,
//! `peer.privileged=true`, `peer.shm-size=256m` and `peer.gpus=all`. They are part of the container
//! spec, so changing them replaces the tasks.

use super::SpecError;
use super::json_cursor::quoted;
use crate::units::Bytes;
use std::collections::BTreeMap;
use std::fmt;

/// Devices of the node as `HOST[:CONTAINER[:PERMISSIONS]]`, separated by commas. Compose key:
/// `devices`.
pub const DEVICES_LABEL: &str = "peer.devices";
/// With `true`, the containers are privileged. Compose key: `privileged`. Default: `false`.
pub const PRIVILEGED_LABEL: &str = "peer.privileged";
/// The size of `/dev/shm`, such as `256m`. Compose key: `shm_size`.
pub const SHM_SIZE_LABEL: &str = "peer.shm-size";
/// GPUs of the node: `all`, a number, or `device=ID,ID`. Compose keys: `gpus` and
/// `deploy.resources.reservations.devices`.
pub const GPUS_LABEL: &str = "peer.gpus";

/// Maximum number of devices or GPU ids in one label.
const MAX_DEVICES: usize = 100;

/// The devices and privileges that a container receives.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HardwareAccess {
    /// Host devices to map into the container.
    pub devices: Vec<Device>,
    /// True to run the container in privileged mode.
    pub privileged: bool,
    /// Size of `/dev/shm` in bytes. `None` uses the engine's default.
    pub shm_bytes: Option<u64>,
    /// GPUs to assign to the container.
    pub gpus: Option<Gpus>,
}

/// A device mapping in the syntax of `docker run --device`: `HOST[:CONTAINER[:PERMISSIONS]]` or
/// `HOST:PERMISSIONS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// Absolute path on the node.
    pub host: String,
    /// Absolute path in the container.
    pub container: String,
    /// A combination of `r` (read), `w` (write) and `m` (mknod).
    pub permissions: String,
}

/// The GPUs that a container requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Gpus {
    /// All GPUs of the node.
    All,
    /// This number of GPUs.
    Count(u32),
    /// The GPUs with these ids or indexes, as their driver reports them.
    Named(Vec<String>),
}

/// The reason why the value of a hardware label is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HardwareError {
    /// The list has this many devices, which is too many.
    #[error("{0} devices, more than the {MAX_DEVICES} allowed")]
    TooManyDevices(usize),
    /// Two devices are mapped to this path in the container.
    #[error("two devices are mapped to {0} in the container")]
    DuplicateTarget(String),
    /// This device mapping has too many parts.
    #[error(
        "device {}: expected HOST[:CONTAINER[:PERMISSIONS]], \
         for example /dev/ttyUSB0:/dev/modem:rw",
        quoted(.0)
    )]
    DeviceSyntax(String),
    /// This device mapping has invalid permissions.
    #[error(
        "device {}: the permissions must be a combination of r, w and m, for example rw",
        quoted(.0)
    )]
    DevicePermissions(String),
    /// This device mapping has an invalid path.
    #[error("device {}: expected absolute paths, for example /dev/ttyUSB0:/dev/modem", quoted(.0))]
    DevicePath(String),
    /// This text is not a GPU request.
    #[error("GPUs {}: expected all, a number, or device=ID[,ID...]", quoted(.0))]
    Gpus(String),
    /// This text is not a boolean.
    #[error("{}: expected true or false", quoted(.0))]
    Boolean(String),
    /// This text is not a size.
    #[error(
        "{} is not a size: expected a number with an optional suffix b, k, m or g, \
         for example 256m",
        quoted(.0)
    )]
    Size(String),
}

impl HardwareAccess {
    /// Parses the settings from a service's labels.
    pub(super) fn from_labels(labels: &BTreeMap<String, String>) -> Result<Self, SpecError> {
        let devices = parse_label(labels, DEVICES_LABEL, parse_devices)?;
        let privileged = parse_label(labels, PRIVILEGED_LABEL, parse_flag)?;
        let shm_bytes = parse_label(labels, SHM_SIZE_LABEL, parse_size)?;
        let gpus = parse_label(labels, GPUS_LABEL, str::parse)?;

        Ok(Self {
            devices: devices.unwrap_or_default(),
            privileged: privileged.unwrap_or(false),
            shm_bytes: shm_bytes.filter(|bytes| *bytes > 0),
            gpus,
        })
    }
}

/// Parses the value of the label `key`. Returns `None` if the label is not set.
fn parse_label<T>(
    labels: &BTreeMap<String, String>,
    key: &str,
    parse: fn(&str) -> Result<T, HardwareError>,
) -> Result<Option<T>, SpecError> {
    let Some(text) = labels.get(key) else {
        return Ok(None);
    };

    let value = parse(text).map_err(|error| SpecError::in_label(key, error))?;
    Ok(Some(value))
}

/// Parses comma-separated device mappings, which must have different paths in the container.
fn parse_devices(text: &str) -> Result<Vec<Device>, HardwareError> {
    let entries = text
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty());
    let devices = entries
        .map(str::parse)
        .collect::<Result<Vec<Device>, _>>()?;
    if devices.len() > MAX_DEVICES {
        return Err(HardwareError::TooManyDevices(devices.len()));
    }

    for (index, device) in devices.iter().enumerate() {
        let earlier = &devices[..index];
        if earlier
            .iter()
            .any(|other| other.container == device.container)
        {
            return Err(HardwareError::DuplicateTarget(device.container.clone()));
        }
    }

    Ok(devices)
}

fn parse_flag(text: &str) -> Result<bool, HardwareError> {
    match text {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(HardwareError::Boolean(text.to_owned())),
    }
}

fn parse_size(text: &str) -> Result<u64, HardwareError> {
    match text.parse() {
        Ok(Bytes(bytes)) => Ok(bytes),
        Err(_) => Err(HardwareError::Size(text.to_owned())),
    }
}

/// Returns true if `text` has at least one of the letters `r`, `w` and `m`, each at most once, and
/// nothing else.
fn is_permissions(text: &str) -> bool {
    let distinct_letters = "rwm".chars().filter(|&c| text.contains(c)).count();

    distinct_letters > 0 && distinct_letters == text.len()
}

impl std::str::FromStr for Device {
    type Err = HardwareError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts: Vec<&str> = text.split(':').collect();
        let (host, container, permissions) = match parts.as_slice() {
            [host] => (*host, *host, "rwm"),
            [host, mode] if is_permissions(mode) => (*host, *host, *mode),
            [host, container] => (*host, *container, "rwm"),
            [host, container, mode] if is_permissions(mode) => (*host, *container, *mode),
            [_, _, _] => return Err(HardwareError::DevicePermissions(text.to_owned())),
            _ => return Err(HardwareError::DeviceSyntax(text.to_owned())),
        };

        // A comma would split the mapping in two when it is stored in the label.
        if !host.starts_with('/') || !container.starts_with('/') || text.contains(',') {
            return Err(HardwareError::DevicePath(text.to_owned()));
        }

        Ok(Self {
            host: host.to_owned(),
            container: container.to_owned(),
            permissions: permissions.to_owned(),
        })
    }
}

/// Formats devices as the value of [`DEVICES_LABEL`].
pub fn format_devices(devices: &[Device]) -> String {
    devices
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.host, self.container, self.permissions)
    }
}

impl std::str::FromStr for Gpus {
    type Err = HardwareError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || HardwareError::Gpus(text.to_owned());

        if text == "all" {
            return Ok(Self::All);
        }

        if let Some(ids) = text.strip_prefix("device=") {
            let ids: Vec<String> = ids.split(',').map(|id| id.trim().to_owned()).collect();
            if ids.len() > MAX_DEVICES || ids.iter().any(String::is_empty) {
                return Err(invalid());
            }
            return Ok(Self::Named(ids));
        }

        match text.parse() {
            Ok(count) if count > 0 => Ok(Self::Count(count)),
            _ => Err(invalid()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_label(key: &str, value: &str) -> Result<HardwareAccess, String> {
        HardwareAccess::from_labels(&BTreeMap::from([(key.to_owned(), value.to_owned())]))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn valid_labels_parse_into_hardware_access() {
        let devices = |text: &str| -> Vec<String> {
            parse_label(DEVICES_LABEL, text)
                .unwrap()
                .devices
                .iter()
                .map(ToString::to_string)
                .collect()
        };
        assert_eq!(
            devices("/dev/fuse, /dev/a:/dev/b"),
            ["/dev/fuse:/dev/fuse:rwm", "/dev/a:/dev/b:rwm"]
        );
        assert_eq!(
            devices("/dev/a:r,/dev/c:/dev/d:mw"),
            ["/dev/a:/dev/a:r", "/dev/c:/dev/d:mw"]
        );
        assert!(
            parse_label(PRIVILEGED_LABEL, "true").unwrap().privileged
                && !parse_label(PRIVILEGED_LABEL, "false").unwrap().privileged
        );
        let shm = |text: &str| parse_label(SHM_SIZE_LABEL, text).unwrap().shm_bytes;
        assert_eq!(
            [
                shm("64m"),
                shm("1G"),
                shm("100"),
                shm("8kb".trim_end_matches('b')),
                shm("0")
            ],
            [
                Some(64 << 20),
                Some(1 << 30),
                Some(100),
                Some(8 << 10),
                None
            ]
        );
        assert_eq!(
            parse_label(GPUS_LABEL, "all").unwrap().gpus,
            Some(Gpus::All)
        );
        assert_eq!(
            parse_label(GPUS_LABEL, "2").unwrap().gpus,
            Some(Gpus::Count(2))
        );
        assert_eq!(
            parse_label(GPUS_LABEL, "device=0,GPU-1").unwrap().gpus,
            Some(Gpus::Named(vec!["0".into(), "GPU-1".into()]))
        );
        assert_eq!(
            HardwareAccess::from_labels(&BTreeMap::new()).unwrap(),
            HardwareAccess::default()
        );
    }

    #[test]
    fn invalid_value_is_rejected_with_label_name() {
        for (key, value, reason) in [
            (DEVICES_LABEL, "fuse", "absolute paths"),
            (DEVICES_LABEL, "/dev/a:/dev/b:x", "of r, w and m"),
            (DEVICES_LABEL, "/dev/a:/dev/b:rr", "of r, w and m"),
            (DEVICES_LABEL, "/a:/b:r:w", "expected HOST"),
            (
                DEVICES_LABEL,
                "/dev/a,/dev/b:/dev/a",
                "two devices are mapped to /dev/a",
            ),
            (PRIVILEGED_LABEL, "yes", "expected true or false"),
            (SHM_SIZE_LABEL, "much", "is not a size"),
            (SHM_SIZE_LABEL, "99999999999g", "is not a size"),
            (SHM_SIZE_LABEL, "é", "is not a size"),
            (GPUS_LABEL, "0", "expected all"),
            (GPUS_LABEL, "", "expected all"),
            (GPUS_LABEL, "device=", "expected all"),
        ] {
            let error = parse_label(key, value).unwrap_err();
            assert!(
                error.starts_with(&format!("Labels.{key}: ")) && error.contains(reason),
                "{key}={value}: {error}"
            );
        }
    }
}
