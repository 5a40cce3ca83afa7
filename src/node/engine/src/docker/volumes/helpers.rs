//! Creation and removal of helper containers, which mount a volume and never run.

use super::{HELPER_IMAGE, helper_name};
use crate::docker::{CALL_TIMEOUT, DockerEngine, ignore_already_done, status, to_op_error};
use crate::volumes::CopyState;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, HostConfig};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, CreateImageOptionsBuilder, RemoveContainerOptions,
};
use futures_util::TryStreamExt;
use hyper::body::Bytes;
use peer_model::engine::OpError;
use tokio::time::timeout;

impl DockerEngine {
    /// Creates a helper container with the mount of `config`. The engine creates a missing volume
    /// in the same call.
    pub(in crate::docker) async fn create_helper_named(
        &self,
        helper: &str,
        config: HostConfig,
    ) -> Result<(), OpError> {
        let created = self.replace_helper(helper, config).await?;
        created.map_err(|error| to_op_error(&error))
    }

    /// Like [`Self::create_helper_named`]. The inner result is the engine's response.
    pub(in crate::docker) async fn replace_helper(
        &self,
        helper: &str,
        config: HostConfig,
    ) -> Result<Result<(), Error>, OpError> {
        // A crash may have left the container behind.
        self.remove_helper_named(helper).await?;

        let _guard = self.inner.helper_creation.lock().await;
        let body = ContainerCreateBody {
            image: Some(HELPER_IMAGE.to_owned()),
            cmd: Some(vec!["/never-started".to_owned()]),
            host_config: Some(HostConfig {
                network_mode: Some("none".to_owned()),
                ..config
            }),
            ..Default::default()
        };
        let options = CreateContainerOptionsBuilder::default()
            .name(helper)
            .build();

        let client = self.client(CALL_TIMEOUT)?;
        let mut created = client
            .create_container(Some(options.clone()), body.clone())
            .await;
        let lacks_image = matches!(&created, Err(error) if status(error) == Some(404));
        if lacks_image {
            self.import_helper_image().await?;
            created = client.create_container(Some(options), body).await;
        }

        Ok(created.map(drop))
    }

    async fn import_helper_image(&self) -> Result<(), OpError> {
        let options = CreateImageOptionsBuilder::default()
            .from_src("-")
            .repo(HELPER_IMAGE)
            .build();
        let empty_archive = bollard::body_full(Bytes::from_static(&[0; 1024]));
        let progress =
            self.client(CALL_TIMEOUT)?
                .create_image(Some(options), Some(empty_archive), None);

        let importing = progress.try_for_each(|_| std::future::ready(Ok(())));
        timeout(CALL_TIMEOUT, importing)
            .await
            .map_err(|_| OpError::TimedOut(format!("importing the image {HELPER_IMAGE}")))?
            .map_err(|error| to_op_error(&error))
    }

    pub(super) async fn remove_helper(
        &self,
        volume: &str,
        state: Option<CopyState>,
    ) -> Result<(), OpError> {
        self.remove_helper_named(&helper_name(volume, state)).await
    }

    pub(in crate::docker) async fn remove_helper_named(&self, helper: &str) -> Result<(), OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        match client
            .remove_container(helper, None::<RemoveContainerOptions>)
            .await
        {
            // Another removal is already in progress.
            Err(error) if status(&error) == Some(409) => Ok(()),
            other => ignore_already_done(other),
        }
    }
}
