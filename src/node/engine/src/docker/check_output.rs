//! The output of a failed health check, for the error of its task.
//!
//! That error is replicated to all nodes and ends up in the logs of pipelines. It therefore gets
//! only one short line, in which the values of the container's environment are masked.

use bollard::models::{ContainerInspectResponse, HealthStatusEnum};
use peer_model::masking::Masker;
use peer_model::problem::printable;

const MAX_CHARS: usize = 120;

/// Returns the last line of the latest check's output, if the container is unhealthy.
pub(super) fn of_unhealthy(inspect: &ContainerInspectResponse) -> Option<String> {
    let health = inspect.state.as_ref()?.health.as_ref()?;
    if health.status != Some(HealthStatusEnum::UNHEALTHY) {
        return None;
    }

    let output = health.log.as_ref()?.last()?.output.as_ref()?;
    let environment = inspect.config.as_ref()?.env.as_deref().unwrap_or_default();
    let output = Masker::of_environment(environment).mask(output);

    let line = output.trim().lines().next_back()?;
    Some(printable(line.trim()).chars().take(MAX_CHARS).collect())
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
