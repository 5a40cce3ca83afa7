//! The operation that creates a task's container, with everything that it mounts and connects to.
//!
//! The container refers to its volumes, bridges and files, so those are prepared first. Its
//! networks are connected once it exists. [`create`] builds the body of the request.
//!
//! [Content](super::content) is mounted as volumes.

use super::attachments::NetworkRequest;
use super::errors::{status, to_op_error};
use super::{DockerEngine, POLL_INTERVAL, api_socket, create, dns, images, inherited_dns, lock};
use bollard::errors::Error;
use bollard::models::ContainerCreateBody;
use bollard::query_parameters::CreateContainerOptionsBuilder;
use peer_model::backoff::Backoff;
use peer_model::engine::{ContainerOwner, ContainerPlan, OpError};
use peer_model::limits::CREATE_TIMEOUT;
use std::time::Duration;
use tokio::time::sleep;

const POLL_BACKOFF: Backoff = Backoff {
    first: POLL_INTERVAL,
    max: Duration::from_secs(2),
};

impl DockerEngine {
    pub(super) async fn create(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
    ) -> Result<(), OpError> {
        let created = self.create_with_networks(owner, plan).await;
        self.release_content(owner, plan).await;

        if created.is_err() {
            // The failed attempt may have created bridges that no container uses. A
            // `NetworkRequest` keeps a bridge until a few seconds after the request is dropped.
            // Dropping one at once thus schedules the bridge's removal, and leaves time for a retry
            // to use it.
            for network in &plan.networks {
                if network.overlay.is_some() {
                    drop(NetworkRequest::new(self.clone(), network.id));
                }
            }
        }
        created
    }

    /// Prepares a container's volumes, networks and files, creates it, and connects its networks.
    async fn create_with_networks(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
    ) -> Result<(), OpError> {
        let mut plan = plan.clone();
        self.name_image_volumes(&mut plan).await?;
        self.prepare_volumes(owner, &plan).await?;

        // From here on, the plan names its volumes, content and networks as the engine does.
        self.use_engine_names(&mut plan);
        self.prepare_content(owner, &mut plan).await?;
        // The guard prevents the removal of the bridges while no container uses them yet.
        let network_guard = self.reserve_networks(owner, &plan.networks).await?;
        for network in &mut plan.networks {
            network.name = network_guard.engine_name(&network.name).to_owned();
        }
        let plan = &plan;

        let resolv_conf = self.resolv_conf_mount(&plan.networks, &plan.spec.container.dns)?;
        let ids = *lock(&self.inner.id_mapping);
        let mut files = self.inner.files.write_files(owner, plan, ids)?;
        let hides_dns_options = resolv_conf.is_some();
        if let Some(resolv_conf) = resolv_conf
            && !create::has_mount_at(plan, dns::RESOLV_CONF)
        {
            files.push(resolv_conf);
        }

        // After a failure, no container exists whose removal would delete the files.
        if let Err(error) = self
            .create_container(owner, plan, files, hides_dns_options)
            .await
        {
            self.inner.api_sockets.close(&plan.name);
            self.inner.files.remove(owner, &plan.name);
            return Err(error);
        }

        self.connect_networks(plan).await
    }

    /// Builds the create request, with `files` as further mounts, and sends it.
    ///
    /// With `hides_dns_options`, the engine gets neutral DNS options, because the container's own
    /// are in a mounted `resolv.conf`. See [`dns`].
    async fn create_container(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
        files: Vec<bollard::models::Mount>,
        hides_dns_options: bool,
    ) -> Result<(), OpError> {
        let mut body = create::body(owner, plan, files)?;
        if let Some(servers) = inherited_dns::label(plan) {
            let labels = body.labels.get_or_insert_default();
            labels.insert(inherited_dns::LABEL_SERVERS.to_owned(), servers);
        }
        if hides_dns_options {
            body.host_config.get_or_insert_default().dns_options = Some(dns::engine_options());
        }

        self.redirect_socket_mounts(owner, plan, &mut body).await?;
        create::relabel::request_labels(&mut body);

        self.send_create_request(owner, plan, body).await
    }

    /// Sends `body` until the engine creates the container or refuses it. Also succeeds if the same
    /// attempt of the task already has a container.
    async fn send_create_request(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
        mut body: ContainerCreateBody,
    ) -> Result<(), OpError> {
        let client = self.client(CREATE_TIMEOUT)?;
        let options = CreateContainerOptionsBuilder::default()
            .name(&plan.name)
            .build();

        let image = self.resolve_image(&plan.spec.container.image).await;
        let mut local_tag = images::tag_of_copy(&image);
        body.image = Some(image.clone());

        let mut delays = POLL_BACKOFF.delays();
        loop {
            let created = client
                .create_container(Some(options.clone()), body.clone())
                .await;
            let error = match created {
                Ok(response) => {
                    self.unstarted().insert(plan.name.clone(), response.id);
                    return Ok(());
                }
                Err(error) => error,
            };

            if status(&error) == Some(404) {
                // An image that did not come from a registry has only its local tag.
                let untried_tag = local_tag.take();
                if let Some(tag) = untried_tag
                    && self.has_image(&tag).await?
                {
                    body.image = Some(tag);
                    continue;
                }
                self.inner.pulls.invalidate(&image);
            }

            if !is_name_conflict(&error) {
                return Err(api_socket::explain_missing_socket(to_op_error(&error)));
            }

            match self.find(owner, &plan.name).await? {
                Some(container)
                    if container.task == plan.task && container.attempt == plan.attempt =>
                {
                    return Ok(());
                }
                Some(_) => return Err(to_op_error(&error)),
                // The name is reserved by a container that cannot be inspected. That container is
                // being removed, or an earlier request is still creating the container, which lasts
                // until its volumes are populated.
                None => sleep(delays.next_delay()).await,
            }
        }
    }
}

/// Returns true if a create request failed because another container has the name.
fn is_name_conflict(error: &Error) -> bool {
    status(error) == Some(409) && error.to_string().contains("is already in use by container")
}
