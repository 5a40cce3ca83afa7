//! `peer service update`: applies flags to the service's current spec. Fields that no flag affects
//! are preserved, including unknown fields.

mod list_edits;

use super::flags::ServiceFlags;
use super::references::ReferenceEdits;
use super::routes;
use crate::error::CliError;
use clap::Args;
use list_edits::ListEdits;
use peer_api_types::{ServiceSpec, omit_empty};
use peer_compose::syntax::{Port, Ports, ShellWords};

const EXAMPLES: &str = "\
Examples:
  peer service update --image nginx:1.29 web
  peer service update --env-add LEVEL=debug --limit-memory 256m web
  peer service update --publish-add 443:8443 --publish-rm 8080 web
  peer service update --route-add host=example.com,target=8080 --route-rm old.example.com web
  peer service update --update-order start-first --update-failure-action rollback web
  peer service update --canary 10,50 --image nginx:1.29 web
  peer service update --blue-green --preview-port 8081 --image nginx:1.29 web
  peer service update --force web                 replace every task
  peer service update --rollback web              same as: peer service rollback web";

/// Update a service and wait until the rollout is complete
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Update {
    /// Name or ID of the service
    #[arg(value_name = "SERVICE")]
    pub service: String,
    /// Service image
    #[arg(long, value_name = "IMAGE")]
    pub image: Option<String>,
    /// Override the default CMD of the image
    #[arg(long, value_name = "WORDS")]
    args: Option<ShellWords>,
    /// Replace all tasks even if the spec is unchanged
    #[arg(long)]
    force: bool,
    /// Roll back to the previous spec
    #[arg(long)]
    pub rollback: bool,
    /// The flags shared with `service create`.
    #[command(flatten)]
    pub shared: ServiceFlags,
    #[command(flatten)]
    lists: ListEdits,
    /// Changes to the secrets, configs and networks that the service uses.
    #[command(flatten)]
    pub references: ReferenceEdits,
}

impl Update {
    /// Applies the flags to `spec`, except those for secrets, configs and networks. Fails if the
    /// flags conflict with each other or with the service's mode.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        self.lists.edit_labels(spec);
        self.lists.edit_devices(spec);
        routes::remove(&self.lists.route_rm, spec)?;
        routes::add("--route-add", &self.lists.route_add, spec)?;

        let container = spec.container_mut();
        if let Some(image) = &self.image {
            if image.is_empty() {
                return Err(CliError::usage("--image: the image name is empty"));
            }
            container.image = Some(image.clone());
        }
        if let Some(words) = &self.args {
            container.args = omit_empty(words.0.clone());
        }
        self.lists.edit_container(container)?;

        self.lists.edit_placement(spec.task_mut());
        self.lists.edit_generic_resources(spec.task_mut());
        self.lists.edit_ports(spec)?;

        if self.force {
            let count = spec.task_mut().force_update.get_or_insert_default();
            *count = count.saturating_add(1);
        }
        self.shared.apply(spec)
    }

    /// Returns the variables of `--env-add`, with their values.
    pub fn added_env(&self) -> &[String] {
        &self.lists.env_add
    }

    /// Returns a hint for each `--publish-rm` that was given a published port instead of a target
    /// port.
    pub fn publish_rm_hints(&self, spec: &ServiceSpec) -> Vec<String> {
        let entries = spec.ports();

        let mut hints = Vec::new();
        for port in all_ports(&self.lists.publish_rm) {
            // The mistake is a single number that is no target port. That number was parsed as
            // `port.target`.
            if port.published != 0 || entries.iter().any(|entry| port.matches(entry)) {
                continue;
            }

            if let Some(entry) = entries
                .iter()
                .find(|entry| entry.published() == port.target)
            {
                let target = entry.target();
                hints.push(format!(
                    "hint: --publish-rm takes the target port: use --publish-rm {target} to remove \
                     published port {}",
                    port.target
                ));
            }
        }

        hints
    }
}

/// Returns the single ports of a repeated flag, each of whose values can be a range.
fn all_ports(values: &[Ports]) -> impl Iterator<Item = &Port> {
    values.iter().flat_map(|ports| &ports.0)
}
