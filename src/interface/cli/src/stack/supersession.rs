//! Detection of other commands that change a stack while a deploy runs.
//!
//! Deploys do not exclude each other. The later one may rely on a change of the earlier one, because
//! it skips the services that already match its files. The earlier one must then roll nothing back.

use super::plan::Plan;
use super::with_stack_filter;
use crate::client::Client;
use crate::error::CliError;
use peer_api_types::{Service, UpdateState};
use peer_compose::DEPLOY_STAMP_LABEL;
use std::collections::BTreeMap;

/// The services of a stack as a deploy has read or written them, by name.
#[derive(Debug, Default)]
pub struct KnownServices(BTreeMap<String, KnownService>);

#[derive(Debug, Default)]
struct KnownService {
    /// The deploy timestamp that the service had when the plan was made.
    planned_stamp: Option<String>,
    /// The deploy timestamp that it has if this deploy succeeds.
    stamp: Option<String>,
    /// The revision that this deploy has selected, if it has written the service.
    revision: Option<u16>,
}

impl KnownServices {
    /// Starts with the services on which `plan` is based.
    pub fn of(plan: &Plan<'_>) -> Self {
        let in_files = plan.services.iter().filter_map(|next| next.old.as_ref());

        let mut known = BTreeMap::new();
        for service in in_files.chain(&plan.obsolete) {
            let stamp = stamp_of(service).map(str::to_owned);
            let entry = KnownService {
                planned_stamp: stamp.clone(),
                stamp,
                revision: None,
            };
            known.insert(service.name().to_owned(), entry);
        }
        Self(known)
    }

    /// Records a write of this deploy.
    pub fn record(&mut self, name: &str, stamp: String, revision: Option<u16>) {
        let known = self.0.entry(name.to_owned()).or_default();
        known.stamp = Some(stamp);
        known.revision = revision;
    }

    /// Returns the names of the stack's services that another command has created or changed.
    pub async fn changed_by_others(
        &self,
        stack: &str,
        client: &Client,
    ) -> Result<Vec<String>, CliError> {
        Ok(read_services(stack, client)
            .await?
            .iter()
            .filter(|service| self.is_changed_by_other(service))
            .map(|service| service.name().to_owned())
            .collect())
    }

    fn is_changed_by_other(&self, service: &Service) -> bool {
        let Some(known) = self.0.get(service.name()) else {
            return true;
        };

        if let Some(progress) = &service.peer_progress
            && progress.is_observed
        {
            if known.revision.is_some_and(|own| own != progress.revision) {
                return true;
            }

            // An automatic rollback can return to any earlier deploy.
            if service.update_state().is_some_and(UpdateState::is_rollback) {
                return false;
            }
        }

        let stamp = stamp_of(service);
        stamp != known.stamp.as_deref() && stamp != known.planned_stamp.as_deref()
    }

    /// Fails unless each service of `plan` is still as this deploy has left it. The wait for a
    /// service ends when it converges, so it misses a later change.
    pub async fn check_still_deployed(
        &self,
        plan: &Plan<'_>,
        stack: &str,
        client: &Client,
    ) -> Result<(), CliError> {
        let services = read_services(stack, client).await?;
        let stamps = BTreeMap::from_iter(
            services
                .iter()
                .map(|service| (service.name(), stamp_of(service))),
        );

        let mut changed = Vec::new();
        for next in &plan.services {
            let name = next.service.name.as_str();
            let expected = self.0.get(name).map(|known| known.stamp.as_deref());
            if stamps.get(name).copied() != expected {
                changed.push(name);
            }
        }
        if changed.is_empty() {
            return Ok(());
        }

        let message = format!(
            "the stack does not run these files, because another deploy or a rollback has changed {}",
            changed.join(", ")
        );
        Err(CliError::new(message).hint("if these files are the latest, deploy them again"))
    }
}

fn stamp_of(service: &Service) -> Option<&str> {
    service.spec.label(DEPLOY_STAMP_LABEL)
}

async fn read_services(stack: &str, client: &Client) -> Result<Vec<Service>, CliError> {
    let path = format!("{}&status=true", with_stack_filter("/services", stack));
    Ok(client.get(&path).await?)
}
