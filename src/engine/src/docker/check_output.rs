//! The output of a failed health check, for the error of its task.
//!
//! That error is replicated to all nodes and ends up in the logs of pipelines. It therefore gets
//! only one short line, in which the values of the container's environment are masked.

use bollard::models::{ContainerInspectResponse, HealthStatusEnum};
use peer_model::problem::printable;
use std::cmp::Reverse;

const MAX_CHARS: usize = 120;
/// Shorter values, such as port numbers, would mask parts of ordinary words and numbers.
const MIN_MASKED_BYTES: usize = 6;

/// Returns the last line of the latest check's output, if the container is unhealthy.
pub(super) fn of_unhealthy(inspect: &ContainerInspectResponse) -> Option<String> {
    let health = inspect.state.as_ref()?.health.as_ref()?;
    if health.status != Some(HealthStatusEnum::UNHEALTHY) {
        return None;
    }

    let mut output = health.log.as_ref()?.last()?.output.clone()?;
    let environment = inspect.config.as_ref()?.env.as_deref().unwrap_or_default();
    for value in values_to_mask(environment) {
        output = output.replace(value, "***");
    }

    let line = output.trim().lines().next_back()?;
    Some(printable(line.trim()).chars().take(MAX_CHARS).collect())
}

/// Returns the values of `environment` and the passwords of its URLs, the longest first.
fn values_to_mask(environment: &[String]) -> Vec<&str> {
    let mut values = Vec::new();
    for (_, value) in environment.iter().filter_map(|entry| entry.split_once('=')) {
        values.push(value);

        if let Some((credentials, _)) = value.rsplit_once('@')
            && let Some((_, password)) = credentials.rsplit_once(':')
        {
            values.push(password);
        }
    }

    values.retain(|value| value.len() >= MIN_MASKED_BYTES);
    values.sort_by_key(|value| Reverse(value.len()));
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(status: &str, output: &str) -> Option<String> {
        let inspect = serde_json::json!({
            "State": {"Health": {"Status": status, "Log": [{"Output": "old"}, {"Output": output}]}},
            "Config": {"Env": ["PORT=5432", "TOKEN=hunter22", "DB=pg://app:swordfish@db/app"]},
        });
        of_unhealthy(&serde_json::from_value(inspect).unwrap())
    }

    #[test]
    fn output_of_failed_check_is_one_short_line_without_environment() {
        let output = "connecting\n\x1bdb:5432 refused hunter22 and swordfish\n\n";
        assert_eq!(
            summary("unhealthy", output).unwrap(),
            " db:5432 refused *** and ***"
        );

        let long = summary("unhealthy", &"x".repeat(4096)).unwrap();
        assert_eq!(long.len(), MAX_CHARS);
        assert_eq!(summary("unhealthy", "\n"), None);
        assert_eq!(summary("healthy", "ok"), None);
    }
}
