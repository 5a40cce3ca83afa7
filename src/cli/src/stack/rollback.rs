//! Rollback of a stack deploy, for `peer stack rollback` and `--rollback-on-failure`.

use super::apply::{self, DEPLOY_STAMP_LABEL};
use super::{RollbackArgs, deployed_services, no_such_stack};
use crate::client::{Client, escaped, with_query};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::json::{str_at, string_pairs_at, version_index};
use crate::progress::{Operation, WaitOptions};
use crate::service::print_warnings;
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeMap;

/// Returns the spec's deploy timestamp, taken from the deploying client's clock. Specs from `docker
/// stack deploy` have none.
fn deploy_stamp(spec: Option<&Value>) -> Option<Timestamp> {
    let labels = string_pairs_at(spec?, "/Labels");
    labels.iter().find(|(key, _)| *key == DEPLOY_STAMP_LABEL).and_then(|(_, stamp)| stamp.parse().ok())
}

/// The state of a service relative to one deploy.
#[derive(Debug, PartialEq, Eq)]
enum DeployState {
    /// The service has the spec from this deploy.
    AsDeployed,
    /// The change was already reverted: manually, by a stack rollback, or automatically.
    RolledBack,
    /// This deploy did not change the service.
    Untouched,
}

fn deploy_state(service: &Value, deploy: Option<Timestamp>) -> DeployState {
    let (current, previous) = (deploy_stamp(service.get("Spec")), deploy_stamp(service.get("PreviousSpec")));
    // Without timestamps, only the update status shows that the service was rolled back.
    let rolled_back = deploy.is_none() && str_at(service, "/UpdateStatus/State").starts_with("rollback");
    match () {
        () if current == deploy && !rolled_back => DeployState::AsDeployed,
        () if rolled_back || previous == deploy => DeployState::RolledBack,
        () => DeployState::Untouched,
    }
}

/// Runs `peer stack rollback`, which reverts the deploy with the newest timestamp.
pub async fn roll_back(args: &RollbackArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let services = deployed_services(&args.stack, client).await?;
    if services.is_empty() {
        return Err(no_such_stack(&args.stack));
    }
    let stamps = services
        .values()
        .flat_map(|service| [deploy_stamp(service.get("Spec")), deploy_stamp(service.get("PreviousSpec"))]);
    let latest = stamps.max().flatten();
    let limits = WaitOptions::new(args.quiet, args.timeout);
    revert_deploy(&services, latest, (!args.detach).then_some(limits), client, console).await
}

/// Rolls back the services that `deploy` changed, and no others. Waits for them to converge if
/// `wait` is set.
pub async fn revert_deploy(
    services: &BTreeMap<String, Value>,
    deploy: Option<Timestamp>,
    wait: Option<WaitOptions>,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let (mut reverted, mut errors) = (Vec::new(), Vec::new());
    for (name, service) in services {
        match deploy_state(service, deploy) {
            DeployState::Untouched => continue,
            DeployState::RolledBack => {
                console.note(&format!(
                    "service {name} was already rolled back: skipped; to go further back, pick a revision N from peer service history {name} and run: peer service rollback --to N {name}"
                ));
                continue;
            }
            DeployState::AsDeployed if service.get("PreviousSpec").is_none_or(Value::is_null) => {
                console.note(&format!(
                    "service {name} has no earlier revision: skipped; to remove it: peer service rm {name}"
                ));
                continue;
            }
            DeployState::AsDeployed => {}
        }
        let id = str_at(service, "/ID");
        let version = version_index(service);
        let path = with_query(&format!("/peer/services/{}/rollback", escaped(id)), &[("version", &version)]);
        match client.post(&path, None).await {
            Ok(response) => {
                let pending = print_warnings(&response, console);
                console.line(&format!("Rolling back service {name}"))?;
                reverted.push(apply::DeployedService {
                    id: id.to_owned(),
                    name: name.clone(),
                    short_name: String::new(),
                    pending,
                    changed: true,
                });
            }
            Err(error) => errors.push(CliError::from(error)),
        }
    }
    if let Some(limits) = wait {
        errors.extend(super::wait(&reverted, Operation::Rollback, limits, client, console).await.err());
    }
    combine_errors(errors)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn deploy_state_distinguishes_deployed_and_rolled_back() {
        let spec_with_stamp = |stamp: Option<&str>| match stamp {
            Some(stamp) => json!({ "Labels": { DEPLOY_STAMP_LABEL: stamp } }),
            None => json!({ "Labels": {} }),
        };
        // The timestamps have different lengths, so they must be compared as times rather than as
        // strings.
        let (first, latest) = ("2026-11-26T20:00:00.12Z", "2026-11-26T20:00:00.5Z");
        let case = |current: Option<&str>, previous: Option<&str>, state: &str, deploy: Option<&str>| {
            let service = json!({ "Spec": spec_with_stamp(current), "PreviousSpec": spec_with_stamp(previous), "UpdateStatus": { "State": state } });
            deploy_state(&service, deploy.map(|deploy| deploy.parse().unwrap()))
        };
        assert_eq!(case(Some(latest), Some(first), "completed", Some(latest)), DeployState::AsDeployed);
        assert_eq!(
            case(Some(latest), Some(first), "rolled back twice", Some(latest)),
            DeployState::AsDeployed,
            "forward again"
        );
        assert_eq!(case(Some(first), Some(latest), "rollback_completed", Some(latest)), DeployState::RolledBack);
        assert_eq!(case(Some(first), None, "", Some(latest)), DeployState::Untouched);
        assert_eq!(case(None, None, "completed", None), DeployState::AsDeployed);
        assert_eq!(case(None, None, "rollback_started", None), DeployState::RolledBack);
    }
}
