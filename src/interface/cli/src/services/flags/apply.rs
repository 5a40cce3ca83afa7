//! How the flags that `service create` and `service update` share change a spec.
//!
//! An omitted flag leaves the spec unchanged, so `create` applies the same code to an empty spec.

use super::{ServiceFlags, replicas_mut};
use crate::error::CliError;
use crate::flag_values::set_label;
use peer_api_types::{
    ContainerSpec, Driver, FailureAction, HealthConfig, RestartCondition, RestartPolicy,
    ServiceSpec, TaskSpec, UpdateConfig, UpdateOrder, omit_empty,
};
use peer_compose::syntax::apply_security_option;
use peer_model::spec::{STOP_AFTER_DISCONNECT_LABEL, devices};
use peer_model::units::{Bytes, Nanos};
use serde_json::Number;
use std::collections::BTreeSet;

const SECOND: u64 = 1_000_000_000;
/// The value of `--cap-add` or `--cap-drop` that clears that list.
const RESET: &str = "RESET";

impl ServiceFlags {
    /// Applies the flags to `spec`. Fails if the flags conflict with each other or with the
    /// service's mode.
    pub fn apply(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        self.apply_mode(spec)?;
        self.apply_labels(spec);
        self.runs.apply(spec);
        self.canary.apply(spec)?;
        self.apply_container(spec.container_mut())?;

        let task = spec.task_mut();
        self.apply_resources(task);
        self.apply_restart_policy(task);
        self.apply_log_driver(task)?;
        if let Some(max) = self.replicas_max_per_node {
            task.placement.get_or_insert_default().max_replicas = omit_empty(max);
        }

        if let Some(mode) = self.endpoint_mode.as_deref() {
            spec.endpoint_spec.get_or_insert_default().mode = Some(mode.into());
        }

        // A service of `peer deploy` keeps its implied order if another setting changes.
        let has_implied_order = spec.label(peer_model::stacks::START_FIRST_LABEL).is_some();
        let order = (!has_implied_order).then_some(UpdateOrder::StopFirst);
        self.update_config()
            .apply(&mut spec.update_config, order.clone());
        self.rollback_config()
            .apply(&mut spec.rollback_config, order);
        Ok(())
    }

    fn apply_mode(&self, spec: &mut ServiceSpec) -> Result<(), CliError> {
        if self.replicas.is_some() {
            let replicas = replicas_mut(spec).ok_or_else(|| {
                CliError::usage(
                    "--replicas can only be used with replicated or replicated-job mode",
                )
            })?;
            *replicas = self.replicas;
        }

        if self.max_concurrent.is_some() {
            let job = spec
                .mode
                .as_mut()
                .and_then(|mode| mode.replicated_job.as_mut());
            let job = job.ok_or_else(|| {
                CliError::usage("--max-concurrent can only be used with replicated-job mode")
            })?;
            job.max_concurrent = self.max_concurrent;
        }

        Ok(())
    }

    /// Stores the settings for which Docker's spec has no field in service labels.
    fn apply_labels(&self, spec: &mut ServiceSpec) {
        // An empty value removes the label, which restores the default.
        if let Some(is_privileged) = self.privileged {
            let value = if is_privileged { "true" } else { "" };
            set_label(spec, devices::PRIVILEGED_LABEL, value);
        }
        if let Some(Bytes(size)) = self.shm_size {
            let value = if size == 0 {
                String::new()
            } else {
                size.to_string()
            };
            set_label(spec, devices::SHM_SIZE_LABEL, &value);
        }
        if let Some(gpus) = &self.gpus {
            set_label(spec, devices::GPUS_LABEL, gpus);
        }
        if let Some(duration) = &self.stop_after_disconnect {
            set_label(spec, STOP_AFTER_DISCONNECT_LABEL, duration);
        }
    }

    fn apply_container(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        set_or_clear(&mut container.user, self.user.clone());
        set_or_clear(&mut container.dir, self.workdir.clone());
        set_or_clear(&mut container.hostname, self.hostname.clone());
        set_or_clear(&mut container.stop_signal, self.stop_signal.clone());
        set_or_clear(
            &mut container.command,
            self.entrypoint.clone().map(|words| words.0),
        );
        set_or_clear(&mut container.read_only, self.read_only);
        set_or_clear(&mut container.tty, self.tty);
        set_or_clear(&mut container.oom_score_adj, self.oom_score_adj);
        set(&mut container.init, self.init);
        set(
            &mut container.stop_grace_period,
            nanos(self.stop_grace_period),
        );

        self.apply_capabilities(container);
        self.apply_security_options(container)?;
        self.apply_healthcheck(container)
    }

    fn apply_security_options(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        for option in &self.security_opt {
            let mut privileges = container.privileges.take().unwrap_or_default();
            apply_security_option(&mut privileges, option, |name| name.into())
                .map_err(|error| CliError::usage(format!("--security-opt: {error}")))?;
            container.privileges = omit_empty(privileges);
        }
        Ok(())
    }

    /// Updates the capability lists with the docker CLI's rules:
    ///
    /// - Adding a dropped capability, or dropping an added one, restores the default.
    /// - `ALL` replaces all other entries of its list, and `RESET` clears the list.
    /// - If one command both adds and drops a capability, the add wins.
    fn apply_capabilities(&self, container: &mut ContainerSpec) {
        if self.cap_add.is_empty() && self.cap_drop.is_empty() {
            return;
        }

        let mut add = kept_capabilities(container.capability_add.take(), &self.cap_add);
        let mut drop = kept_capabilities(container.capability_drop.take(), &self.cap_drop);

        for cap in &self.cap_drop {
            if cap == RESET || self.cap_add.contains(cap) {
                continue;
            }
            let was_added = add.remove(cap);
            if !was_added {
                drop.insert(cap.clone());
            }
        }

        for cap in self.cap_add.iter().filter(|cap| *cap != RESET) {
            let was_dropped = drop.remove(cap);
            if !was_dropped {
                add.insert(cap.clone());
            }
        }

        container.capability_add = omit_empty(collapse_all(add));
        container.capability_drop = omit_empty(collapse_all(drop));
    }

    fn apply_healthcheck(&self, container: &mut ContainerSpec) -> Result<(), CliError> {
        let durations = [
            self.health_interval,
            self.health_timeout,
            self.health_start_period,
            self.health_start_interval,
        ];
        let any_flag_set = self.health_cmd.is_some()
            || self.health_retries.is_some()
            || durations.iter().any(Option::is_some);

        let disabled = Some(vec!["NONE".to_owned()]);
        if self.no_healthcheck == Some(true) {
            if any_flag_set {
                return Err(CliError::usage(
                    "--no-healthcheck conflicts with the --health-* options",
                ));
            }
            container.healthcheck = Some(HealthConfig {
                test: disabled,
                ..Default::default()
            });
            return Ok(());
        }

        if !any_flag_set {
            return Ok(());
        }

        let check = container.healthcheck.get_or_insert_default();
        // Any health flag enables a check that was disabled.
        if check.test == disabled {
            check.test = None;
        }
        match self.health_cmd.as_deref() {
            Some("") => check.test = None,
            Some(command) => check.test = Some(vec!["CMD-SHELL".to_owned(), command.to_owned()]),
            None => {}
        }

        set_or_clear(&mut check.interval, nanos(self.health_interval));
        set_or_clear(&mut check.timeout, nanos(self.health_timeout));
        set_or_clear(&mut check.start_period, nanos(self.health_start_period));
        set_or_clear(&mut check.start_interval, nanos(self.health_start_interval));
        set_or_clear(&mut check.retries, self.health_retries.map(u64::from));
        Ok(())
    }

    fn apply_resources(&self, task: &mut TaskSpec) {
        if self.limit_cpu.is_some() || self.limit_memory.is_some() || self.limit_pids.is_some() {
            let limits = task
                .resources
                .get_or_insert_default()
                .limits
                .get_or_insert_default();
            set_or_clear(&mut limits.nano_cpus, self.limit_cpu.map(|cpus| cpus.0));
            set_or_clear(
                &mut limits.memory_bytes,
                self.limit_memory.map(|bytes| bytes.0),
            );
            set_or_clear(&mut limits.pids, self.limit_pids);
        }

        if self.reserve_cpu.is_some() || self.reserve_memory.is_some() {
            let reservations = task
                .resources
                .get_or_insert_default()
                .reservations
                .get_or_insert_default();
            set_or_clear(
                &mut reservations.nano_cpus,
                self.reserve_cpu.map(|cpus| cpus.0),
            );
            set_or_clear(
                &mut reservations.memory_bytes,
                self.reserve_memory.map(|bytes| bytes.0),
            );
        }
    }

    fn apply_restart_policy(&self, task: &mut TaskSpec) {
        let any_flag_set = self.restart_condition.is_some()
            || self.restart_max_attempts.is_some()
            || self.restart_delay.is_some()
            || self.restart_window.is_some();
        if !any_flag_set {
            return;
        }

        // A spec without a policy starts from Docker's defaults.
        let policy = task.restart_policy.get_or_insert_with(|| RestartPolicy {
            condition: Some(RestartCondition::Any),
            delay: Some(5 * SECOND),
            max_attempts: Some(0),
            ..Default::default()
        });

        set(
            &mut policy.condition,
            self.restart_condition
                .as_deref()
                .map(RestartCondition::from),
        );
        set(&mut policy.max_attempts, self.restart_max_attempts);
        set(&mut policy.delay, nanos(self.restart_delay));
        set(&mut policy.window, nanos(self.restart_window));
    }

    /// Sets the log driver. The options of the previous driver are discarded.
    fn apply_log_driver(&self, task: &mut TaskSpec) -> Result<(), CliError> {
        match self.log_driver.as_deref() {
            None if self.log_opt.is_empty() => {}
            None => return Err(CliError::usage("--log-opt requires --log-driver")),
            Some("") => task.log_driver = None,
            Some(driver) => {
                let options = omit_empty(self.log_opt.iter().cloned().collect());
                task.log_driver = Some(Driver {
                    name: Some(driver.to_owned()),
                    options,
                    ..Default::default()
                });
            }
        }

        Ok(())
    }

    fn update_config(&self) -> RolloutFlags<'_> {
        RolloutFlags {
            parallelism: self.update_parallelism,
            delay: self.update_delay,
            order: self.update_order.as_deref(),
            failure_action: self.update_failure_action.as_deref(),
            monitor: self.update_monitor,
            max_failure_ratio: self.update_max_failure_ratio,
        }
    }

    fn rollback_config(&self) -> RolloutFlags<'_> {
        RolloutFlags {
            parallelism: self.rollback_parallelism,
            delay: self.rollback_delay,
            order: self.rollback_order.as_deref(),
            failure_action: self.rollback_failure_action.as_deref(),
            monitor: self.rollback_monitor,
            max_failure_ratio: self.rollback_max_failure_ratio,
        }
    }
}

/// Returns the entries of a capability list, or none if its `flags` contain [`RESET`].
fn kept_capabilities(list: Option<Vec<String>>, flags: &[String]) -> BTreeSet<String> {
    if flags.iter().any(|cap| cap == RESET) {
        return BTreeSet::new();
    }

    list.into_iter().flatten().collect()
}

/// Returns the capabilities as a list. `ALL` replaces all other entries.
fn collapse_all(caps: BTreeSet<String>) -> Vec<String> {
    if caps.contains("ALL") {
        vec!["ALL".to_owned()]
    } else {
        caps.into_iter().collect()
    }
}

/// The values of either the `--update-*` or the `--rollback-*` flags.
#[derive(PartialEq, Default)]
struct RolloutFlags<'a> {
    parallelism: Option<u64>,
    delay: Option<Nanos>,
    order: Option<&'a str>,
    failure_action: Option<&'a str>,
    monitor: Option<Nanos>,
    max_failure_ratio: Option<f64>,
}

impl RolloutFlags<'_> {
    fn apply(&self, config: &mut Option<UpdateConfig>, default_order: Option<UpdateOrder>) {
        // None of these flags was given.
        if *self == RolloutFlags::default() {
            return;
        }

        // A spec without these settings starts from Docker's defaults.
        let config = config.get_or_insert_with(|| UpdateConfig {
            parallelism: Some(1),
            failure_action: Some(FailureAction::Pause),
            monitor: Some(5 * SECOND),
            max_failure_ratio: Some(0.into()),
            order: default_order,
            ..Default::default()
        });

        set(&mut config.parallelism, self.parallelism);
        set_or_clear(&mut config.delay, nanos(self.delay));
        set(
            &mut config.max_failure_ratio,
            self.max_failure_ratio.and_then(ratio_as_number),
        );
        set(&mut config.order, self.order.map(UpdateOrder::from));
        set(
            &mut config.failure_action,
            self.failure_action.map(FailureAction::from),
        );

        // In the API, zero means the default of five seconds. One nanosecond disables monitoring.
        let monitor = nanos(self.monitor).map(|monitor| monitor.max(1));
        set(&mut config.monitor, monitor);
    }
}

/// Converts a ratio from 0 to 1. Like Go, it writes whole numbers without a fraction.
fn ratio_as_number(ratio: f64) -> Option<Number> {
    if ratio == 0.0 {
        Some(0.into())
    } else if ratio == 1.0 {
        Some(1.into())
    } else {
        Number::from_f64(ratio)
    }
}

fn nanos(flag: Option<Nanos>) -> Option<u64> {
    flag.map(|duration| duration.0)
}

/// Sets `field` if the flag was given.
fn set<T>(field: &mut Option<T>, flag: Option<T>) {
    if flag.is_some() {
        *field = flag;
    }
}

/// Like [`set`], but a value that is zero, false or empty removes the field.
fn set_or_clear<T: Default + PartialEq>(field: &mut Option<T>, flag: Option<T>) {
    if let Some(value) = flag {
        *field = omit_empty(value);
    }
}
