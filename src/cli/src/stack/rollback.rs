//! Rollback of a stack deploy, for `peer stack rollback` and `--rollback-on-failure`.

use super::apply::{self, STAMP};
use super::{Rollback, existing, nothing};
use crate::client::{Client, escaped, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::json::{index, pairs, text};
use crate::progress::{Doing, Limits};
use crate::service::{one_error, tell_warnings};
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeMap;

/// Returns the spec's deploy timestamp, taken from the deploying client's clock. Specs from `docker
/// stack deploy` have none.
fn stamp(spec: Option<&Value>) -> Option<Timestamp> {
    let labels = pairs(spec?, "/Labels");
    labels.iter().find(|(key, _)| *key == STAMP).and_then(|(_, stamp)| stamp.parse().ok())
}

/// The state of a service relative to one deploy.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    /// The service has the spec from this deploy.
    AsDeployed,
    /// The change was already reverted: manually, by a stack rollback, or automatically.
    TakenBack,
    /// This deploy did not change the service.
    Untouched,
}

fn found(service: &Value, deploy: Option<Timestamp>) -> Found {
    let (now, before) = (stamp(service.get("Spec")), stamp(service.get("PreviousSpec")));
    // Without timestamps, only the update status shows that the service was rolled back.
    let rolled_back = deploy.is_none() && text(service, "/UpdateStatus/State").starts_with("rollback");
    match () {
        () if now == deploy && !rolled_back => Found::AsDeployed,
        () if rolled_back || before == deploy => Found::TakenBack,
        () => Found::Untouched,
    }
}

/// Runs `peer stack rollback`, which reverts the deploy with the newest timestamp.
pub async fn roll_back(args: &Rollback, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let services = existing(&args.stack, client).await?;
    if services.is_empty() {
        return Err(nothing(&args.stack));
    }
    let stamps = services.values().flat_map(|service| [stamp(service.get("Spec")), stamp(service.get("PreviousSpec"))]);
    let last = stamps.max().flatten();
    let limits = Limits::new(args.quiet, args.timeout);
    take_back(&services, last, (!args.detach).then_some(limits), client, console).await
}

/// Rolls back the services that `deploy` changed, and no others. Waits for them to converge if
/// `wait` is set.
pub async fn take_back(
    services: &BTreeMap<String, Value>,
    deploy: Option<Timestamp>,
    wait: Option<Limits>,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let (mut back, mut failed) = (Vec::new(), Vec::new());
    for (name, service) in services {
        match found(service, deploy) {
            Found::Untouched => continue,
            Found::TakenBack => {
                console.note(&format!(
                    "service {name} was already rolled back: skipped; to go further back, pick a revision N from peer service history {name} and run: peer service rollback --to N {name}"
                ));
                continue;
            }
            Found::AsDeployed if service.get("PreviousSpec").is_none_or(Value::is_null) => {
                console.note(&format!(
                    "service {name} has no earlier revision: skipped; to remove it: peer service rm {name}"
                ));
                continue;
            }
            Found::AsDeployed => {}
        }
        let id = text(service, "/ID");
        let version = index(service);
        let path = with_query(&format!("/peer/services/{}/rollback", escaped(id)), &[("version", &version)]);
        match client.post(&path, None).await {
            Ok(answer) => {
                let held = tell_warnings(&answer, console);
                console.line(&format!("Rolling back service {name}"))?;
                back.push(apply::Deployed {
                    id: id.to_owned(),
                    name: name.clone(),
                    short: String::new(),
                    held,
                    changed: true,
                });
            }
            Err(error) => failed.push(CliError::from(error)),
        }
    }
    if let Some(limits) = wait {
        failed.extend(super::wait(&back, Doing::RollingBack, limits, client, console).await.err());
    }
    one_error(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_has_been_taken_back_is_told_from_what_a_deploy_left() {
        let of = |stamp: Option<&str>| match stamp {
            Some(stamp) => json!({ "Labels": { STAMP: stamp } }),
            None => json!({ "Labels": {} }),
        };
        // The timestamps have different lengths, so they must be compared as times rather than as
        // strings.
        let (first, last) = ("2026-11-26T20:00:00.12Z", "2026-11-26T20:00:00.5Z");
        let case = |now: Option<&str>, before: Option<&str>, state: &str, deploy: Option<&str>| {
            let service = json!({ "Spec": of(now), "PreviousSpec": of(before), "UpdateStatus": { "State": state } });
            found(&service, deploy.map(|deploy| deploy.parse().unwrap()))
        };
        assert_eq!(case(Some(last), Some(first), "completed", Some(last)), Found::AsDeployed);
        assert_eq!(case(Some(last), Some(first), "rolled back twice", Some(last)), Found::AsDeployed, "forward again");
        assert_eq!(case(Some(first), Some(last), "rollback_completed", Some(last)), Found::TakenBack);
        assert_eq!(case(Some(first), None, "", Some(last)), Found::Untouched);
        assert_eq!(case(None, None, "completed", None), Found::AsDeployed);
        assert_eq!(case(None, None, "rollback_started", None), Found::TakenBack);
    }
}
