//! Conversion of a Compose service to a [`ServiceSpec`], which starts at [`convert_service`].

mod command;
mod container;
mod files;
mod networks;
pub mod restrictions;
pub(crate) mod routes;

pub use container::host_entries;

use crate::context::{Context, LoadReport};
use crate::dependencies;
use crate::dialect::Rule;
use crate::error::{ComposeError, KeyError};
use crate::field::Field;
use crate::resources::{FileObject, Network, labels_with_namespace};
use crate::syntax::{Port, PortError, store_restrictions};
use crate::volumes::Volume;
use crate::{IMAGE_LABEL, deploy, devices, ports, pre_start};
use container::container;
use peer_api_types::{Dependency, Driver, ServiceSpec, omit_empty};
use peer_model::images::{DOCKER_HUB, ImageRef};
use peer_model::spec::{HOST_NETWORK, PortOptions};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// A service of a stack.
#[derive(Debug, Clone)]
pub struct Service {
    /// Name in the Compose file.
    pub short_name: String,
    /// Name in the cluster, which includes the stack prefix.
    pub name: String,
    /// The spec. It refers to secrets and configs by name only; the cluster adds their ids.
    pub spec: ServiceSpec,
    /// The services that this one waits for, by short name.
    pub depends_on: BTreeMap<String, Dependency>,
    /// True if the spec's restart policy is a default, which the files do not state.
    pub has_implied_restart: bool,
}

impl Service {
    /// Returns true if the tasks or a pre-start step use `image`, which is a name and a tag.
    pub fn uses_image(&self, image: &str) -> bool {
        self.spec.image() == image || pre_start::names_image(&self.spec, image)
    }

    /// Makes the tasks and the pre-start steps that use `image` use `reference` instead.
    pub fn replace_image(&mut self, image: &str, reference: &str) {
        if self.spec.image() == image {
            self.spec.container_mut().image = Some(reference.to_owned());
        }
        pre_start::replace_image(&mut self.spec, image, reference);
    }
}

/// The top-level resources that a service can refer to.
pub struct DeclaredResources<'a> {
    /// The definitions of the enabled services.
    pub services: &'a Field<'a>,
    /// Named volumes by short name.
    pub volumes: &'a BTreeMap<String, Volume>,
    /// Top-level secrets.
    pub secrets: &'a [FileObject],
    /// Top-level configs.
    pub configs: &'a [FileObject],
    /// Top-level networks, including `default`.
    pub networks: &'a [Network],
}

/// The top-level resources that at least one service refers to.
#[derive(Default)]
pub struct UsedResources {
    /// Short names of the networks.
    pub networks: BTreeSet<String>,
    /// Short names of the secrets.
    pub secrets: BTreeSet<String>,
    /// Short names of the configs.
    pub configs: BTreeSet<String>,
}

/// Converts one service, and records the resources that it uses in `used`.
pub fn convert_service(
    short_name: &str,
    field: &Field<'_>,
    declared: &DeclaredResources<'_>,
    used: &mut UsedResources,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<Service, ComposeError> {
    field.expect_mapping()?;
    restrictions::check_service(field)?;
    let name = context.scoped(short_name);

    let image = image(field)?;

    let mut labels = service_labels(&image, field, context, report)?;
    routes::resolve_names(field, &mut labels, declared, used, context)?;
    let mut spec = ServiceSpec {
        name: Some(name.clone()),
        labels: Some(labels.clone()),
        ..ServiceSpec::default()
    };

    let task = spec.task_mut();
    task.container_spec = Some(container(&image, field, declared, used, context, report)?);
    task.log_driver = field.optional("logging", log_driver)?;

    let mut ports = ports::convert(field, &labels, context, report)?;
    let attachments = networks::attachments(
        short_name, field, &mut ports, declared, used, context, report,
    )?;

    // A project's databases stay private. On the host network, a container opens its ports itself.
    let is_on_host = attachments
        .iter()
        .any(|network| network.target.as_deref() == Some(HOST_NETWORK));
    if context.dialect.has(Rule::KeepsDatabasesPrivate) && !is_on_host {
        ports.keep_databases_private(&name, report);
    }
    task.networks = Some(attachments);

    deploy::convert_deploy(field, &mut spec, context, report)?;
    pre_start::convert(field, &mut spec, context, report)?;
    publish(&ports.into_joined(), &mut spec).map_err(|reason| field.error(reason))?;
    let depends_on = dependencies::parse(field)?;

    Ok(Service {
        short_name: short_name.to_owned(),
        name,
        spec,
        depends_on,
        has_implied_restart: false,
    })
}

/// Returns the service's image as written.
fn image(field: &Field<'_>) -> Result<String, ComposeError> {
    match (field.get("image"), field.get("build")) {
        (Some(image), _) => image.text(),
        (None, Some(build)) => Err(build.error(KeyError::BuildWithoutImage)),
        (None, None) => Err(field.error(KeyError::MissingImage)),
    }
}

/// Returns an image reference as the docker CLI sends it: with a tag or a digest, and without the
/// prefix of Docker Hub.
pub fn normalize_image(text: &str) -> String {
    let is_image_id = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let mut image = ImageRef::parse(text).with_default_tag();
    if is_image_id || image.name.is_empty() {
        return text.to_owned();
    }

    if [DOCKER_HUB, "index.docker.io"].contains(&image.registry()) {
        let path = image.repository();
        image.name = match path.strip_prefix("library/") {
            Some(official_name) if !official_name.contains('/') => official_name,
            _ => path,
        };
    }

    image.to_string()
}

/// Returns the labels of the service itself, as opposed to those of its containers.
fn service_labels(
    image: &str,
    service: &Field<'_>,
    context: &Context<'_>,
    report: &mut LoadReport,
) -> Result<BTreeMap<String, String>, ComposeError> {
    // Without `deploy`, an empty placeholder still gives the label that names the stack.
    let deploy = service
        .get("deploy")
        .unwrap_or(Field::new("", &Value::Null));

    let mut labels = labels_with_namespace(&deploy, context)?;

    // This keeps the image as written, because a deploy may add a digest to the spec's image.
    labels.insert(IMAGE_LABEL.to_owned(), image.to_owned());
    labels.extend(devices::labels(service, report)?);
    Ok(labels)
}

/// Writes `ports`, their routing mesh options and their restrictions to `spec`.
fn publish(ports: &[Port], spec: &mut ServiceSpec) -> Result<(), PortError> {
    let configs = ports.iter().map(Port::to_config).collect();
    spec.endpoint_spec.get_or_insert_default().ports = omit_empty(configs);

    // A port without options must not overwrite options that `deploy.labels` sets for it.
    for port in ports {
        if port.options != PortOptions::default() {
            port.store_options(spec);
        }
    }

    store_restrictions(ports, spec)
}

fn log_driver(logging: &Field<'_>) -> Result<Driver, ComposeError> {
    logging.expect_mapping()?;

    let options = logging.optional("options", Field::labels)?;
    Ok(Driver {
        name: logging.non_empty("driver")?,
        options,
        ..Driver::default()
    })
}
