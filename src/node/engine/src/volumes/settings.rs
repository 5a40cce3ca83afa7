//! The settings of a volume, and their comparison with those that a mount requests.

use peer_model::spec::Mount;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The driver that stores a volume on the node.
const LOCAL_DRIVER: &str = "local";

/// The settings of a volume. They cannot change after its creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSettings {
    /// The name of the driver.
    pub driver: String,
    /// The driver's options. They may contain credentials and must not be logged.
    pub options: BTreeMap<String, String>,
    /// The labels.
    pub labels: BTreeMap<String, String>,
}

impl Default for VolumeSettings {
    fn default() -> Self {
        Self {
            driver: LOCAL_DRIVER.to_owned(),
            options: BTreeMap::new(),
            labels: BTreeMap::new(),
        }
    }
}

impl VolumeSettings {
    /// Returns whether the data is in the engine's own directory. Otherwise the volume only refers
    /// to a host path, a device or a server, and removing it does not remove the data.
    pub fn is_stored_by_engine(&self) -> bool {
        self.driver == LOCAL_DRIVER && !self.options.contains_key("device")
    }

    /// Returns the settings that `mount` requests, or `None` if it accepts any existing volume.
    pub(crate) fn requested_by(mount: &Mount) -> Option<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct VolumeOptions {
            driver_config: DriverConfig,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct DriverConfig {
            name: Option<String>,
            options: Option<BTreeMap<String, String>>,
        }

        let volume_options =
            VolumeOptions::deserialize(mount.options.get("VolumeOptions")?).ok()?;
        let config = volume_options.driver_config;
        let driver = config.name.filter(|name| !name.is_empty());
        let options = config.options.unwrap_or_default();
        if driver.is_none() && options.is_empty() {
            return None;
        }

        Some(Self {
            driver: driver.unwrap_or_else(|| LOCAL_DRIVER.to_owned()),
            options,
            labels: BTreeMap::new(),
        })
    }

    /// Describes how `requested` differs from these settings. Omits the values of options.
    pub(super) fn difference(&self, requested: &Self) -> Option<String> {
        if self.driver.trim_end_matches(":latest") != requested.driver.trim_end_matches(":latest") {
            return Some(format!(
                "the driver {} instead of {}",
                self.driver, requested.driver
            ));
        }

        if requested.options.is_empty() {
            return None;
        }
        // An engine does not know the options of a plugin's volume that another node created.
        if self.driver != LOCAL_DRIVER && self.options.is_empty() {
            return None;
        }

        let keys: BTreeSet<&str> = self
            .options
            .keys()
            .chain(requested.options.keys())
            .map(String::as_str)
            .collect();
        let changed: Vec<&str> = keys
            .into_iter()
            .filter(|key| self.options.get(*key) != requested.options.get(*key))
            .collect();
        (!changed.is_empty()).then(|| format!("other options ({})", changed.join(", ")))
    }
}
