//! Docker images of the [greeter](super::cluster), built from the running binary so that the demo
//! needs no registry.
//!
//! The image names use an unusable registry (`localhost:1`), so the engine can never pull a
//! third-party image in their place. All images and containers carry the label `peer.demo` and are
//! removed when the demo ends.

mod build;
mod reachability;

use super::greeter::Greeter;
use super::self_bundle::SelfBundle;
use anyhow::{Context, bail, ensure};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerCreateBody, SystemVersion};
use bollard::query_parameters::{
    CreateContainerOptions, ImportImageOptionsBuilder, InspectImageOptions,
    ListContainersOptionsBuilder, RemoveContainerOptionsBuilder, RemoveImageOptions,
};
use build::build_archive;
use futures_util::StreamExt;
use futures_util::future::join_all;
use peer_model::engine::LABEL_CLUSTER;
use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;

/// The repository name of the greeter images.
pub const REPOSITORY: &str = "localhost:1/demo/greeter";
const LABEL: &str = "peer.demo";
const LABEL_VALUE: &str = "greeter";
/// Timeout for the initial version request.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);

/// A Docker Engine on which the demo can run.
pub struct DemoDocker {
    docker: Docker,
}

impl DemoDocker {
    /// Connects to the engine at `socket`. Fails if it does not respond, is a `peer` agent, or
    /// cannot run this binary.
    pub async fn connect(socket: &Path) -> anyhow::Result<Self> {
        // With this constructor, requests name no API version, so every engine accepts them.
        let docker = Docker::connect_with_host(&format!("unix://{}", socket.to_string_lossy()))?;

        let Ok(response) = timeout(VERSION_TIMEOUT, docker.version()).await else {
            bail!("no response within {} s", VERSION_TIMEOUT.as_secs());
        };
        check_compatible(&response?)?;

        Ok(Self { docker })
    }

    /// Loads the images and checks that a test container responds on its own IP address, as the
    /// agents require.
    ///
    /// The check fails on Docker Desktop and rootless engines, whose containers are not reachable
    /// from the host.
    pub async fn prepare(&self) -> anyhow::Result<()> {
        self.load_images().await?;

        let body = ContainerCreateBody {
            image: Some(image_name(Greeter::Version(1))),
            ..Default::default()
        };
        let created = self
            .docker
            .create_container(None::<CreateContainerOptions>, body)
            .await?;

        let result = self.check_container(&created.id).await;
        self.remove_container(&created.id).await?;
        result
    }

    /// Loads the images into the engine, unless it already has all of them.
    async fn load_images(&self) -> anyhow::Result<()> {
        let bundle = tokio::task::spawn_blocking(SelfBundle::from_current_process).await??;
        let archive = tokio::task::spawn_blocking(move || build_archive(&bundle)).await??;

        // Inspect every name, because loading would replace an unrelated image that has one.
        let mut has_all_images = true;
        for (name, id) in &archive.images {
            if !self.has_image(name, id).await? {
                has_all_images = false;
            }
        }
        if has_all_images {
            return Ok(());
        }

        let options = ImportImageOptionsBuilder::default().quiet(true).build();
        let mut progress = self
            .docker
            .import_image(options, bollard::body_full(archive.bytes.into()), None)
            .boxed();
        while let Some(line) = progress.next().await {
            line.context("loading the greeter's images")?;
        }
        Ok(())
    }

    /// Returns true if the image `name` exists and has this id. Fails if the name belongs to an
    /// image that no demo created.
    async fn has_image(&self, name: &str, id: &str) -> anyhow::Result<bool> {
        let image = match self
            .docker
            .inspect_image(name, None::<InspectImageOptions>)
            .await
        {
            Ok(image) => image,
            Err(Error::DockerResponseServerError {
                status_code: 404, ..
            }) => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        if image.id.as_deref() == Some(id) {
            return Ok(true);
        }

        let labels = image
            .config
            .and_then(|config| config.labels)
            .unwrap_or_default();
        ensure!(
            labels.get(LABEL).is_some_and(|value| value == LABEL_VALUE),
            "an unrelated image named {name} already exists"
        );
        Ok(false)
    }

    /// Removes the containers of `cluster`. Also removes the images, unless another demo still uses
    /// them.
    pub async fn clean_up(&self, cluster: Option<&str>) -> anyhow::Result<()> {
        if let Some(cluster) = cluster {
            let ids = self.containers_with_label(LABEL_CLUSTER, cluster).await?;
            for removed in join_all(ids.iter().map(|id| self.remove_container(id))).await {
                removed?;
            }
        }

        let of_other_demos = self.containers_with_label(LABEL, LABEL_VALUE).await?;
        if !of_other_demos.is_empty() {
            return Ok(());
        }

        for greeter in Greeter::ALL {
            let response = self
                .docker
                .remove_image(&image_name(greeter), None::<RemoveImageOptions>, None)
                .await;
            ignore_missing_or_in_use(response.map(drop))?;
        }
        Ok(())
    }

    async fn containers_with_label(&self, key: &str, value: &str) -> anyhow::Result<Vec<String>> {
        let filters = HashMap::from([("label".to_owned(), vec![format!("{key}={value}")])]);
        let options = ListContainersOptionsBuilder::default()
            .all(true)
            .filters(&filters)
            .build();

        let containers = self.docker.list_containers(Some(options)).await?;
        Ok(containers
            .into_iter()
            .filter_map(|container| container.id)
            .collect())
    }

    async fn remove_container(&self, id: &str) -> anyhow::Result<()> {
        let options = RemoveContainerOptionsBuilder::default()
            .force(true)
            .v(true)
            .build();
        ignore_missing_or_in_use(self.docker.remove_container(id, Some(options)).await)
    }
}

fn image_name(greeter: Greeter) -> String {
    format!("{REPOSITORY}:{}", greeter.tag())
}

/// Checks that the engine has this binary's platform and is not a `peer` agent.
fn check_compatible(version: &SystemVersion) -> anyhow::Result<()> {
    ensure!(!is_peer_agent(version), "it is the socket of a peer agent");

    let os = version.os.as_deref().unwrap_or_default();
    let arch = version.arch.as_deref().unwrap_or_default();
    ensure!(
        cfg!(target_os = "linux") && os == "linux" && arch == architecture(),
        "it runs {os}/{arch}, and this binary is for {}/{}",
        std::env::consts::OS,
        architecture()
    );
    Ok(())
}

fn is_peer_agent(version: &SystemVersion) -> bool {
    let mut components = version.components.iter().flatten();
    let platform = version.platform.as_ref();

    components.any(|component| component.name == "peer")
        || platform.is_some_and(|platform| platform.name == "peer")
}

/// Returns Docker's name for the architecture of this binary.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn ignore_missing_or_in_use(response: Result<(), Error>) -> anyhow::Result<()> {
    match response {
        Err(Error::DockerResponseServerError {
            status_code: 404, ..
        }) => Ok(()),
        // The object is already being removed, or is still in use.
        Err(Error::DockerResponseServerError {
            status_code: 409, ..
        }) => Ok(()),
        other => Ok(other?),
    }
}

#[cfg(test)]
mod tests {
    use super::build::image_config;
    use super::*;
    use serde_json::Value;
    use serde_json::json;

    #[test]
    fn agent_socket_and_other_architecture_are_rejected() {
        let version = |json: Value| serde_json::from_value::<SystemVersion>(json).unwrap();
        let docker = json!({"Os": "linux", "Arch": architecture(), "Components": [{"Name": "Engine", "Version": "1"}]});
        assert_eq!(
            check_compatible(&version(docker.clone())).is_ok(),
            cfg!(target_os = "linux")
        );
        let mut agent = docker.clone();
        agent["Components"] =
            json!([{"Name": "Engine", "Version": "1"}, {"Name": "peer", "Version": "1"}]);
        assert!(
            check_compatible(&version(agent))
                .unwrap_err()
                .to_string()
                .contains("a peer agent")
        );
        let mut foreign = docker;
        foreign["Arch"] = json!("s390x");
        assert!(
            check_compatible(&version(foreign))
                .unwrap_err()
                .to_string()
                .starts_with("it runs linux/s390x")
        );
    }

    #[test]
    fn archive_is_reproducible() {
        let bundle = SelfBundle::for_test();
        let first = build_archive(&bundle).unwrap();
        let second = build_archive(&bundle).unwrap();
        assert_eq!(first.images, second.images);
        assert_eq!(first.bytes, second.bytes);
        let names: Vec<&str> = first.images.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names[0], "localhost:1/demo/greeter:1");
        assert_eq!(names.len(), 6);
        let sick = image_config(&bundle, Greeter::Sick, "ab");
        assert_eq!(sick["config"]["Healthcheck"]["Test"][0], "CMD");
        assert_eq!(
            image_config(&bundle, Greeter::Bad, "ab")["config"].get("Healthcheck"),
            None
        );
    }
}
