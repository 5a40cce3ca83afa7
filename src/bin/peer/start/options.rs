//! Conversion of the flags of `peer start` into the agent's options.
//!
//! The agent saves its options, so a flag that is not given keeps the value of the previous start.

use super::values::{
    absolute, check_socket, interface_name, invalid_value, parse_advertise_addr, parse_api,
    parse_availability, parse_dashboard, parse_engine, parse_hostname, parse_if_given,
    parse_listen_addr, parse_mesh, parse_publish_addr, socket_path,
};
use super::{Defaults, StartArgs, is_member, to_cli_error};
use peer_agent::{
    AUTO, AutolockOptions, CertificateFiles, InterfaceNames, KeySource, Restore, StartOptions,
};
use peer_cli::{CliError, parse_pair};
use peer_model::backups::RepositoryAccess;
use std::collections::BTreeMap;
use std::path::Path;

impl StartArgs {
    /// Validates the flags. Options that are not given stay `None` and later take their value from
    /// the previous start.
    pub(super) fn options(&self, defaults: &Defaults) -> Result<StartOptions, CliError> {
        let data_dir = self.data_dir.as_ref().unwrap_or(&defaults.data_dir);
        let data_dir = absolute("--data-dir", data_dir)?;

        let default_socket = (defaults.socket)(&data_dir);
        let socket = parse_if_given(&self.socket, socket_path)?;
        check_socket(socket.as_ref().unwrap_or(&default_socket))?;

        // A node in *standby* waits for `docker swarm init` or `join`. A restore creates the
        // cluster at once, so it turns off a standby that an earlier start has saved.
        let is_restore = self.restore.restore.is_some() || self.restore.restore_repo.is_some();
        let standby = match self.standby {
            None if is_restore => Some(false),
            standby => standby,
        };

        // A member's `--join` without a token is only a seed: an address of its own cluster.
        let join = self.join_target(defaults, &data_dir)?;
        let seed = match join {
            Some(_) => None,
            None => self.join.clone(),
        };

        let advertise_addr = self.advertise_addr.clone().filter(|text| text != AUTO);
        let interfaces = InterfaceNames {
            listen: self.listen_addr.as_deref().and_then(interface_name),
            advertise: advertise_addr.as_deref().and_then(interface_name),
        };

        Ok(StartOptions {
            listen: parse_if_given(&self.listen_addr, parse_listen_addr)?,
            advertise: parse_if_given(&advertise_addr, parse_advertise_addr)?,
            interfaces,
            detects_advertise: self.advertise_addr.as_deref() == Some(AUTO),
            join,
            seed,
            trusts_seed: self.trust_join,
            standby,
            engine: parse_if_given(&self.engine, parse_engine)?,
            socket,
            default_socket,
            hostname: parse_if_given(&self.hostname, parse_hostname)?,
            labels: self.labels()?,
            availability: parse_if_given(&self.availability, parse_availability)?,
            network: self
                .address_pools
                .for_new_cluster(self.network_encryption)?,
            dashboard: parse_if_given(&self.dashboard, parse_dashboard)?,
            dashboard_certificate: self.dashboard_certificate()?,
            publish_on: parse_if_given(&self.publish_addr, parse_publish_addr)?,
            mesh: parse_if_given(&self.mesh, parse_mesh)?,
            api: parse_if_given(&self.api, parse_api)?,
            data_dir,
        })
    }

    /// Returns `None` to keep the saved certificate, and `Some(None)` to discard it.
    fn dashboard_certificate(&self) -> Result<Option<Option<CertificateFiles>>, CliError> {
        let Some(cert) = &self.dashboard_cert else {
            return Ok(None);
        };
        if cert == Path::new("none") {
            return Ok(Some(None));
        }
        let Some(key) = &self.dashboard_key else {
            return Err(CliError::usage("--dashboard-cert requires --dashboard-key"));
        };

        Ok(Some(Some(CertificateFiles {
            cert: absolute("--dashboard-cert", cert)?,
            key: absolute("--dashboard-key", key)?,
        })))
    }

    /// Returns the options of *autolock*, with which a node needs an unlock key to open its data
    /// directory. `key` stays empty until that key is known.
    pub(super) fn autolock_options(&self) -> Result<AutolockOptions, CliError> {
        let source = match (&self.unlock_key_file, &self.unlock_command) {
            (Some(file), _) => Some(KeySource::File(absolute("--unlock-key-file", file)?)),
            (None, Some(command)) => Some(KeySource::Command(command.clone())),
            (None, None) => None,
        };

        Ok(AutolockOptions {
            for_new_cluster: self.autolock,
            source,
            key: None,
        })
    }

    /// Reads the backup of `--restore`, unless this node was already restored from it.
    pub(super) fn read_backup(&self, options: &StartOptions) -> Result<Option<Restore>, CliError> {
        let path = match (&self.restore.restore, &self.restore.restore_repo) {
            (Some(file), _) => absolute("--restore", file)?,
            (None, Some(url)) => RepositoryAccess::location_of(url).into(),
            (None, None) => return Ok(None),
        };

        let data_dir = &options.data_dir;
        let is_needed = Restore::is_needed(&path, data_dir, is_member(data_dir))
            .map_err(|error| to_cli_error(error.into()))?;
        if !is_needed {
            tracing::info!(
                "--restore {} is ignored, because this node was already restored from it",
                path.display()
            );
            return Ok(None);
        }

        let backup = match &self.restore.restore_repo {
            Some(url) => self.restore.read_repository(url)?,
            None => self
                .restore
                .read(self.restore.restore.as_ref().unwrap_or(&path))?,
        };
        let restore = Restore::new(path, backup, &options.network).map_err(to_cli_error)?;
        Ok(Some(restore))
    }

    fn labels(&self) -> Result<BTreeMap<String, String>, CliError> {
        self.label
            .iter()
            .map(|text| parse_pair(text).map_err(|reason| invalid_value("--label", text, reason)))
            .collect()
    }
}
