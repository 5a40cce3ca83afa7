//! The leader's check of a command from a client that is no administrator.
//!
//! The command carries the client's identity. The leader looks up its [`Grant`] in the state that
//! the command would change, so a revocation also stops the commands that are already queued.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `territory` | What a grant's stacks have, and what the client may see |
//! | `specs`, `objects` | The checks of a service, and of a secret, config or network |
//! | `routes` | The checks of a route, and of what its rules refer to |
//! | `writes` | The check of the records that a command changes |
//! | `lookalikes` | The check that protects an administrator's new stack from names taken earlier |
//!
//! A command is checked twice. Its [`Rule`] is checked before its validation, whose errors could
//! otherwise describe the objects of other stacks. Its write is checked afterwards, whichever
//! command has produced it. A release passes both checks for each of its changes.
//!
//! A service is closed if an administrator gave it something that the client could not, such as a
//! node's directory or a secret of another stack.
//!
//! # Invariants
//!
//! - The client changes only records of its stacks, and only such that no service becomes closed.
//! - The client neither changes nor enters a closed service, nor changes its volumes or images.
//! - A refusal is the same whether an object of another stack exists or not.

mod lookalikes;
mod objects;
mod routes;
mod specs;
mod territory;
mod writes;

pub use territory::{Territory, check_stack};

use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, ResourceKind};
use peer_model::https::host::HostName;
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::secrets::ObjectKind;
use peer_model::spec;
use peer_model::time::WallTime;
use peer_model::trust::access::{ClientIdentity, ClientRole};
use peer_model::trust::grant::Grant;
use peer_store::Store;

/// The clients that may send a command.
pub struct Rule<'a> {
    /// The least role.
    pub role: ClientRole,
    /// What the command concerns. All of it must be the client's.
    pub subjects: Vec<Subject<'a>>,
}

/// Something that a command concerns.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    /// The stack with this name, which may not exist yet.
    Stack(&'a str),
    /// An existing service.
    Service(ServiceId),
    /// A service's new spec, as JSON.
    Spec(&'a str),
    /// An existing secret, config or network.
    Object(ObjectKind, ObjectId),
    /// The new spec of a secret, config or network, as JSON.
    ObjectSpec(ObjectKind, &'a str),
    /// The volume with this name.
    Volume(&'a str),
    /// The pushed image with this name.
    Image(&'a str),
    /// All routes of this host.
    Host(&'a HostName),
    /// The operation on a backup repository with this id.
    Operation(u64),
}

impl Rule<'_> {
    /// Fails unless the client of `territory` may send the command.
    pub(crate) fn check(
        &self,
        territory: &Territory,
        cluster: &ClusterState,
    ) -> Result<(), RequestError> {
        let role = territory.grant().role;
        if !role.includes(self.role) {
            return Err(RequestError::forbidden(format!(
                "this needs the role {}, and this client has the role {}",
                self.role.as_str(),
                role.as_str()
            )));
        }

        for subject in &self.subjects {
            subject.check(territory, cluster)?;
        }
        Ok(())
    }
}

impl Subject<'_> {
    fn check(self, territory: &Territory, cluster: &ClusterState) -> Result<(), RequestError> {
        match self {
            Self::Stack(name) => territory.check_stack(name),
            Self::Service(id) => territory.check_service(id, cluster),
            Self::Spec(json) => territory.check_spec(&spec::parse(json)?, cluster),
            Self::Object(kind, id) => match cluster.store.object(kind, id) {
                Some(object) if territory.owns_object(object) => Ok(()),
                _ => Err(RequestError::not_found(kind, id)),
            },
            Self::ObjectSpec(kind, json) => territory.check_object(kind, json, cluster),
            Self::Volume(name) => territory.check_mountable(name, cluster),
            Self::Image(name) => territory.check_image_name(name),
            Self::Host(host) => territory.check_whole_host(host),
            Self::Operation(id) => check_operation(id, territory, &cluster.store),
        }
    }
}

/// Checks the outcome of a validation. `territory` is that of the client, unless it is an
/// administrator.
pub(crate) fn check_write(
    validated: Result<ValidatedWrite, RequestError>,
    territory: Option<&Territory>,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let Some(territory) = territory else {
        let write = validated?;
        lookalikes::check_no_lookalike(&write, cluster)?;
        return Ok(write);
    };

    let mut write = validated.map_err(|error| territory.conceal_error(error))?;
    territory.confine(&mut write, cluster, now)?;
    Ok(write)
}

/// Fails unless the operation is a backup of the client's volumes.
pub(crate) fn check_operation(
    id: u64,
    territory: &Territory,
    store: &Store,
) -> Result<(), RequestError> {
    let work = store
        .repositories()
        .filter_map(|it| store.repository_work(&it.name));
    let found = work.flat_map(|it| &it.operations).find(|it| it.id == id);

    match found {
        Some(operation) if territory.sees_targets(operation.job.targets()) => Ok(()),
        _ => Err(RequestError::not_found(ResourceKind::from("operation"), id)),
    }
}

/// Returns what a client may do at the time `now`. Fails unless its key is listed and valid.
pub(crate) fn grant_of(
    client: &ClientIdentity,
    store: &Store,
    now: WallTime,
) -> Result<Grant, RequestError> {
    let listed = store.api_client(&client.name);
    let mut credentials = listed.into_iter().flat_map(|it| it.credentials());

    let problem = match credentials.find(|it| it.fingerprint == client.fingerprint) {
        Some(credential) if credential.expires > now => return Ok(credential.grant),
        Some(_) => "has expired",
        None => "was revoked, or was not issued by this cluster",
    };
    Err(RequestError::forbidden(format!(
        "the certificate of client {0} {problem}; an administrator can issue a new one with \
         `peer cert issue --client {0}`",
        client.name
    )))
}
