//! The check of a secret, config or network against a client's territory.
//!
//! Invariant: a field of a spec is refused unless it is listed here.

use super::territory::Territory;
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use peer_api_types::{Ipam, NetworkCreateRequest, ObjectSpec, VERSION_OF_LABEL, from_any_case};
use peer_model::ids::ObjectId;
use peer_model::networks::OVERLAY;
use peer_model::secrets::{Object, ObjectKind, parse_object_meta};
use peer_model::spec::STACK_LABEL;

impl Territory {
    /// Fails unless the client may create a secret, config or network with this spec, or give the
    /// spec to the one that has its name.
    pub(crate) fn check_object(
        &self,
        kind: ObjectKind,
        spec_json: &str,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let meta = parse_object_meta(spec_json)?;
        let stack = meta.labels.get(STACK_LABEL).map(String::as_str);
        let base = meta.labels.get(VERSION_OF_LABEL).unwrap_or(&meta.name);

        // A later deploy of any stack uses the newest version of a name, so a version needs the
        // same rights as the name that it stands for.
        self.check_object_name(kind, base, stack, cluster)?;
        if !meta.name.starts_with(&format!("{base}.v")) {
            self.check_object_name(kind, &meta.name, stack, cluster)?;
        }

        match kind {
            ObjectKind::Network => check_network_fields(spec_json),
            ObjectKind::Secret | ObjectKind::Config => check_file_fields(spec_json),
        }
    }

    /// Fails unless all versions of `name` belong to `stack`, which is the client's. If there is
    /// none, the client must be able to take the name.
    pub(crate) fn check_object_name(
        &self,
        kind: ObjectKind,
        name: &str,
        stack: Option<&str>,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let versions = versions_of(kind, name, cluster);
        let is_foreign = versions.iter().any(|it| it.stack() != stack);

        if !versions.is_empty() && !is_foreign && self.grant().covers(stack) {
            return Ok(());
        }
        self.check_new_name(name, stack, is_foreign)
    }

    /// Fails unless a release may refer to the secret, config or network `name` as an external one.
    /// A foreign one passes if a closed service uses it, which the release may leave unchanged.
    pub(crate) fn check_external(
        &self,
        kind: ObjectKind,
        name: &str,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let versions = versions_of(kind, name, cluster);
        let is_known = |object: &&Object| self.may_use_object(object) || self.is_in_use(object);
        if !self.grant().is_limited() || versions.iter().any(is_known) {
            return Ok(());
        }

        let noun = kind.as_str();
        let advice = match kind {
            ObjectKind::Network => {
                format!("have an administrator issue a certificate with --network {name}")
            }
            _ => format!(
                "have an administrator deploy the stack with it once, or create it with `peer \
                 {noun} create --label {STACK_LABEL}=STACK`"
            ),
        };
        Err(RequestError::forbidden(format!(
            "this client's stacks have no {noun} {name:.80}: {advice}"
        )))
    }
}

/// Returns the object `name` and its later versions.
fn versions_of<'a>(kind: ObjectKind, name: &str, cluster: &'a ClusterState) -> Vec<&'a Object> {
    let first = ObjectId::from_name(cluster.id, kind, name);
    let is_version = |object: &&Object| {
        object.id == first
            || object
                .labels
                .get(VERSION_OF_LABEL)
                .is_some_and(|it| it == name)
    };
    cluster.store.objects(kind).filter(is_version).collect()
}

fn check_file_fields(spec_json: &str) -> Result<(), RequestError> {
    let ObjectSpec {
        driver,
        // A template reads only the files and the environment of its own task.
        templating: _,
        name: _,
        labels: _,
        data: _,
        // The cluster does not read unknown keys.
        extra: _,
    } = parse(spec_json)?;

    match driver {
        Some(_) => Err(refusal("Driver", "a secret's driver")),
        None => Ok(()),
    }
}

fn check_network_fields(spec_json: &str) -> Result<(), RequestError> {
    let NetworkCreateRequest {
        driver,
        ipam,
        ingress,
        config_only,
        config_from,
        options,
        name: _,
        labels: _,
        scope: _,
        enable_ipv4: _,
        enable_ipv6: _,
        internal: _,
        attachable: _,
        extra: _,
    } = parse(spec_json)?;

    // The other drivers attach containers to the node's own interfaces.
    if driver.as_deref() != Some(OVERLAY) || ingress == Some(true) {
        return Err(refusal(
            "Driver",
            "a network other than an ordinary overlay",
        ));
    }
    if config_only == Some(true) || config_from.is_some_and(|it| it != Default::default()) {
        return Err(refusal(
            "ConfigFrom",
            "a network's configuration from a node",
        ));
    }
    if options.iter().flatten().any(|(key, _)| key != "encrypted") {
        return Err(refusal("Options", "a network's driver options"));
    }

    // A subnet becomes a route on each node, and would hide the machines that have its addresses.
    let Ipam {
        config, options, ..
    } = ipam.unwrap_or_default();
    if config.is_some_and(|it| !it.is_empty()) || options.is_some_and(|it| !it.is_empty()) {
        return Err(refusal("IPAM", "a network's addresses"));
    }
    Ok(())
}

fn parse<T: serde::de::DeserializeOwned>(spec_json: &str) -> Result<T, RequestError> {
    let value = serde_json::from_str(spec_json).unwrap_or_default();
    from_any_case(&value).map_err(|error| RequestError::invalid_field("Spec", error.to_string()))
}

fn refusal(field: &str, what: &str) -> RequestError {
    RequestError::forbidden_field(field, format!("only an administrator may choose {what}"))
}
