//! Conversion of `volumes_from`.
//!
//! Only the mounts that the other service lists are known here. Those that its image declares are
//! anonymous, and belong to that service alone.

use super::listed_mounts;
use crate::context::{Context, LoadReport};
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::service::DeclaredResources;
use peer_api_types::{Mount, MountType};
use std::collections::BTreeMap;

/// Adds the mounts of the services in `volumes_from` at the targets that `mounts` leaves free.
pub fn add_mounts(
    service: &Field<'_>,
    mounts: &mut Vec<Mount>,
    declared: &DeclaredResources<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<(), ComposeError> {
    if service.optional_items("volumes_from")?.is_empty() {
        return Ok(());
    }

    let mut resolver = Resolver {
        declared,
        context,
        services: BTreeMap::new(),
    };
    resolver.inherit(service, mounts)?;

    report.notes.push(format!(
        "{}.volumes_from: shares only the mounts that the files list, and no VOLUME of an image",
        service.path
    ));
    Ok(())
}

/// The progress of finding a service's mounts.
enum Resolution {
    InProgress,
    Done(Vec<Mount>),
}

/// Follows chains of `volumes_from`, and visits each service once.
struct Resolver<'a> {
    declared: &'a DeclaredResources<'a>,
    context: &'a Context<'a>,
    services: BTreeMap<String, Resolution>,
}

impl Resolver<'_> {
    fn inherit(
        &mut self,
        service: &Field<'_>,
        mounts: &mut Vec<Mount>,
    ) -> Result<(), ComposeError> {
        // As in the engine, a later entry takes precedence.
        for entry in service.optional_items("volumes_from")?.iter().rev() {
            let text = entry.text()?;
            let (name, access) = match text.rsplit_once(':') {
                Some((name, access @ ("ro" | "rw"))) => (name, access),
                _ => (text.as_str(), "rw"),
            };

            // Without listed mounts, the entry can only mean the volumes of the image.
            let offered = self.mounts_of(name, entry)?;
            if offered.is_empty() || offered.iter().any(|mount| mount.source.is_none()) {
                return Err(entry.error(KeyError::VolumesFromAnonymous(name.to_owned())));
            }

            for mut mount in offered {
                if access == "ro" {
                    mount.read_only = Some(true);
                }
                if mounts.iter().all(|other| other.target != mount.target) {
                    mounts.push(mount);
                }
            }
        }
        Ok(())
    }

    /// Returns the volumes and paths of the service `name`. An error refers to `entry`.
    fn mounts_of(&mut self, name: &str, entry: &Field<'_>) -> Result<Vec<Mount>, ComposeError> {
        match self.services.get(name) {
            Some(Resolution::Done(mounts)) => return Ok(mounts.clone()),
            Some(Resolution::InProgress) => return Err(entry.error(KeyError::VolumesFromCycle)),
            None => {}
        }
        let Some(service) = self.declared.services.get(name) else {
            return Err(entry.error(KeyError::VolumesFromUnknown(name.to_owned())));
        };
        self.services
            .insert(name.to_owned(), Resolution::InProgress);

        // The conversion of that service prints its warnings.
        let mut report = LoadReport::default();
        let mut mounts = listed_mounts(&service, self.declared.volumes, self.context, &mut report)?;
        mounts.retain(|mount| mount.kind != Some(MountType::Tmpfs));
        self.inherit(&service, &mut mounts)?;

        let resolution = Resolution::Done(mounts.clone());
        self.services.insert(name.to_owned(), resolution);
        Ok(mounts)
    }
}
