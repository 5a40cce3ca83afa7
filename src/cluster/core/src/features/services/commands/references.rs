//! The check that the secrets, configs and networks of a spec exist.

use super::ServiceValidator;
use crate::features::https::commands::rules::check_files;
use crate::state::cluster::references::Resolver;
use crate::state::io::RequestError;
use peer_model::ids::PublicId;
use peer_model::limits::MAX_SERVICE_FILE_BYTES;
use peer_model::secrets::{FileRef, NetworkRef, Object, ObjectKind};
use peer_model::spec::ServiceSpec;

impl ServiceValidator<'_> {
    /// Checks that every object in the spec exists, and that the files are not too large together.
    /// `new_object` is an object that the same write creates.
    ///
    /// The id of a removed object does not refer to a new object of the same name. The exception is
    /// an id that the `old` spec already has, which an older agent's rollback can have left there:
    /// see [`crate::features::services::migration`].
    pub(in crate::features::services) fn check_references(
        &self,
        spec: &ServiceSpec,
        old: Option<&ServiceSpec>,
        new_object: Option<PublicId>,
    ) -> Result<(), RequestError> {
        let container = &spec.task.container;

        for file in &container.files {
            if new_object != Some(file.id) && !self.file_exists(file, old) {
                return Err(RequestError::ReferenceNotFound {
                    kind: file.kind,
                    name: file.name.clone(),
                    id: file.id,
                });
            }
        }
        self.check_total_size(&container.files)?;
        check_files(spec, Resolver::new(self.cluster, self.store), self.keyring)?;

        for network in &container.networks {
            if !self.network_exists(network, old) {
                return Err(RequestError::not_found(
                    ObjectKind::Network,
                    &network.target,
                ));
            }
        }
        Ok(())
    }

    fn file_exists(&self, file: &FileRef, old: Option<&ServiceSpec>) -> bool {
        let Some(object) = self.store.object(file.kind, file.id.object()) else {
            return false;
        };

        let mut old_files = old.into_iter().flat_map(|old| &old.task.container.files);
        object.public_id() == file.id || old_files.any(|known| known.id == file.id)
    }

    fn network_exists(&self, network: &NetworkRef, old: Option<&ServiceSpec>) -> bool {
        let resolver = Resolver::new(self.cluster, self.store);
        let Some(object) = resolver.network(network) else {
            return false;
        };

        let target = &network.target;
        if object.name == *target || object.public_id().to_string() == *target {
            return true;
        }

        let mut old_networks = old.into_iter().flat_map(|old| &old.task.container.networks);
        old_networks.any(|known| known.target == *target)
    }

    fn check_total_size(&self, files: &[FileRef]) -> Result<(), RequestError> {
        let bytes: usize = files
            .iter()
            .filter_map(|file| self.store.object(file.kind, file.id.object()))
            .map(Object::content_len)
            .sum();
        if bytes <= MAX_SERVICE_FILE_BYTES {
            return Ok(());
        }

        let reason = format!(
            "the secrets and configs have {bytes} bytes, more than the {MAX_SERVICE_FILE_BYTES} \
             allowed"
        );
        Err(RequestError::invalid_field(
            "TaskTemplate.ContainerSpec",
            reason,
        ))
    }
}
