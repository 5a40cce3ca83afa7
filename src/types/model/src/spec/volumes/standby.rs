//! The label that gives a service's volumes a [standby](crate::volumes::standby).

use super::storage::Storage;
use crate::limits::MAX_STANDBY_NAME_BYTES;
use crate::spec::json_cursor::quoted;
use crate::spec::{Mode, Mount, MountKind, ServiceSpec, SpecError};
use crate::volumes::names::directory_of;

/// Keeps a copy of the service's volumes on another node, a few seconds behind. With `manual`, an
/// operator runs `peer volume failover`. With `auto`, the cluster fails over by itself, which can
/// lose the last seconds of writes, and the task stops after `limits::MIN_STOP_AFTER_DISCONNECT`
/// without a quorum. Changing the label replaces the tasks.
pub const STANDBY_LABEL: &str = "peer.standby";

/// The value of [`STANDBY_LABEL`]. The lower value is the more cautious one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StandbyMode {
    /// Only an operator promotes the standby.
    Manual,
    /// The leader promotes the standby once the task of a lost primary can no longer write.
    Auto,
}

impl StandbyMode {
    /// Returns the label's value.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Manual => "manual",
            Self::Auto => "auto",
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let modes = [Self::Manual, Self::Auto];
        modes.into_iter().find(|mode| mode.as_str() == text)
    }
}

impl ServiceSpec {
    /// Returns the mode in the labels. An invalid label has no effect, because a spec that an
    /// earlier release has stored must stay valid. [`Self::check_standby`] refuses a new one.
    pub(in crate::spec) fn parse_standby(&self) -> Option<StandbyMode> {
        let mode = StandbyMode::parse(self.labels.get(STANDBY_LABEL)?)?;
        matches!(self.mode, Mode::Replicated(_)).then_some(mode)
    }

    /// Returns the mode of the service's standby, or `None` if it has none.
    pub fn standby(&self) -> Option<StandbyMode> {
        self.task.container.standby
    }

    /// Refuses a [`STANDBY_LABEL`] that could not protect all of the service's data.
    pub fn check_standby(&self) -> Result<(), SpecError> {
        // A key such as `peer.standby.mode` would leave the data unprotected.
        let has_suffix = |key: &&String| key.starts_with(&format!("{STANDBY_LABEL}."));
        if let Some(key) = self.labels.keys().find(has_suffix) {
            let reason =
                format!("unknown label: use {STANDBY_LABEL}=manual or {STANDBY_LABEL}=auto");
            return Err(SpecError::in_label(key, reason));
        }

        match self.standby_obstacle() {
            Some(reason) => Err(SpecError::in_label(STANDBY_LABEL, reason)),
            None => Ok(()),
        }
    }

    fn standby_obstacle(&self) -> Option<String> {
        let text = self.labels.get(STANDBY_LABEL)?;
        if StandbyMode::parse(text).is_none() {
            return Some(format!("{}: expected manual or auto", quoted(text)));
        }

        if !matches!(self.mode, Mode::Replicated(_)) {
            return Some("only a replicated service can have a standby: remove the label".into());
        }
        if self.is_labelled_stateless() {
            return Some(
                "a stateless service has no data to copy: remove one of the labels".into(),
            );
        }

        if let Some(reason) = self.uncopyable_mount() {
            return Some(reason);
        }

        if let Some(name) = self.only_read_volume() {
            return Some(format!(
                "the service only reads volume {name}: put the label on the service that writes to it"
            ));
        }

        // The image may declare a volume, which only the task's node can see.
        if !self.binds_volumes() && !self.keeps_anonymous_volumes() {
            return Some("the service writes to no volume: mount one, or remove the label".into());
        }
        None
    }

    /// Returns a volume that the service reads, if it mounts none that it writes to.
    fn only_read_volume(&self) -> Option<String> {
        let mut mounts = self.task.container.mounts.iter();
        if self.binds_volumes() || mounts.any(Mount::is_anonymous_data) {
            return None;
        }

        // A host path may be the configuration of a database whose image declares its volume.
        let mut names = self
            .sample_volume_claims()
            .into_iter()
            .map(|claim| claim.name);
        names.find(|name| directory_of(name).is_none())
    }

    /// Describes a mount with data that a standby would leave out.
    fn uncopyable_mount(&self) -> Option<String> {
        for claim in self.sample_volume_claims() {
            if !claim.binds() {
                continue;
            }

            let name = &claim.name;
            if let Some(path) = directory_of(name) {
                return Some(format!(
                    "the host directory {path} cannot have a standby: copy it into a named volume \
                     with `tar -C {path} -cf - . | peer volume import VOLUME -`, and mount that"
                ));
            }
            if claim.has_device {
                return Some(format!(
                    "volume {name} has the option `device`, so it cannot have a standby: use a \
                     volume without driver options"
                ));
            }
            if name.len() > MAX_STANDBY_NAME_BYTES {
                return Some(format!(
                    "the name of volume {name} has more than {MAX_STANDBY_NAME_BYTES} characters: \
                     use a shorter one"
                ));
            }
        }

        let mut mounts = self.task.container.mounts.iter();
        let remote = mounts
            .find(|mount| mount.kind == MountKind::Volume && mount.writes_to(Storage::Remote))?;
        (!self.binds_volumes()).then(|| {
            let name = remote.source.as_deref().unwrap_or_default();
            format!("volume {name} is on a server, so it needs no standby: remove the label")
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::{self, ServiceSpec};
    use serde_json::{Value, json};
    use std::time::Duration;

    fn service(label: &str, mode: Value, container: Value) -> ServiceSpec {
        let mut json = json!({
            "Name": "db",
            "Labels": { "peer.standby": label },
            "Mode": mode,
            "TaskTemplate": { "ContainerSpec": container },
        });
        json["TaskTemplate"]["ContainerSpec"]["Image"] = json!("postgres");
        spec::parse(&json.to_string()).unwrap()
    }

    fn replicas(count: u32) -> Value {
        json!({ "Replicated": { "Replicas": count } })
    }

    fn mounting(kind: &str, source: &str) -> Value {
        json!({ "Mounts": [{ "Type": kind, "Source": source, "Target": "/data" }] })
    }

    #[test]
    fn label_that_would_leave_data_unprotected_is_refused() {
        let volume = || mounting("volume", "data");
        let mut reader = volume();
        reader["Mounts"][0]["ReadOnly"] = json!(true);

        for (spec, cause) in [
            (service("true", replicas(1), volume()), "manual or auto"),
            (
                service("auto", json!({ "Global": {} }), volume()),
                "only a replicated service",
            ),
            (
                service("manual", replicas(1), mounting("bind", "/srv/pg")),
                "host directory /srv/pg",
            ),
            (service("manual", replicas(2), json!({})), "no volume"),
            (
                service("manual", replicas(1), reader),
                "only reads volume data",
            ),
        ] {
            let error = spec.check_standby().unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }

        assert_eq!(
            service("auto", replicas(1), volume()).check_standby(),
            Ok(())
        );
    }

    #[test]
    fn only_auto_needs_a_permit_and_keeps_a_long_grace_period() {
        let container = |label, container| service(label, replicas(1), container).task.container;
        let seconds = Duration::from_secs;

        assert_eq!(container("manual", json!({})).stop_after_disconnect, None);

        let auto = container("auto", json!({}));
        assert_eq!(auto.stop_after_disconnect, Some(seconds(10)));
        assert_eq!(auto.fencing_grace(), seconds(1));

        let patient = container("auto", json!({ "StopGracePeriod": 60_000_000_000_u64 }));
        assert_eq!(patient.fencing_grace(), seconds(60));
    }
}
