//! The simulated process of a demo container: its configuration, its servers and its health check.

use super::{Container, ContainerStore, ProcessHandle};
use crate::demo::Image;
use crate::demo::greeter::{Behavior, SIGKILL_EXIT_CODE, SignalState, serve, wait_for_signal};
use futures_util::future::join;
use peer_model::engine::{ContainerPlan, Health};
use peer_model::spec::Healthcheck;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const DEFAULT_PORT: u16 = 5000;
/// How long `demo/greeter:bad` and `demo/job:1` run.
const SHORT_LIFETIME: Duration = Duration::from_millis(50);
/// How long after its start a container opens `$LATE_PORT`.
const LATE_PORT_DELAY: Duration = Duration::from_secs(1);
/// The default health check interval. Docker's 30 s is too slow for a demo.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_RETRIES: u32 = 3;

/// The configuration of a simulated process.
pub(super) struct ProcessConfig {
    name: String,
    pub(super) image: Image,
    pub(super) port: u16,
    pub(super) late_port: Option<u16>,
    pub(super) host_ports: Vec<SocketAddr>,
    pub(super) greeting: String,
    pub(super) behavior: Arc<Behavior>,
    check: Option<SimulatedHealthCheck>,
}

impl ProcessConfig {
    pub(super) fn from_container(container: &Container) -> Self {
        let plan = &container.plan;

        let task = plan
            .labels
            .get("com.docker.swarm.task.name")
            .unwrap_or(&plan.name);
        let hello = env_value(plan, "GREETING").unwrap_or("Hello");
        let version = match container.image {
            Image::Greeter(version) => version.to_string(),
            Image::Bad => "bad".to_owned(),
            Image::Sick => "sick".to_owned(),
            Image::Flaky => "flaky".to_owned(),
            Image::Slow => "slow".to_owned(),
            Image::Volume => "volume".to_owned(),
            Image::Job => "job".to_owned(),
        };
        let greeting = format!(
            "{hello} from greeter {version} (task {task} on {})\n",
            container.host.name
        );

        let first_target = plan.host_ports.first().map(|port| port.target);
        Self {
            name: plan.name.clone(),
            image: container.image,
            port: env_port(plan, "PORT")
                .or(first_target)
                .unwrap_or(DEFAULT_PORT),
            late_port: env_port(plan, "LATE_PORT"),
            host_ports: host_port_addresses(plan, container.host.publish_on),
            behavior: Behavior::new(&version, greeting.clone(), env_value(plan, "DELAY_MS")),
            greeting,
            check: SimulatedHealthCheck::resolve(
                container.image,
                plan.spec.container.healthcheck.as_ref(),
            ),
        }
    }

    pub(super) fn initial_health(&self) -> Health {
        if self.check.is_some() {
            Health::Starting
        } else {
            Health::None
        }
    }
}

/// Returns the socket addresses of the host-mode ports. Those without `listen` use `publish_on`.
fn host_port_addresses(plan: &ContainerPlan, publish_on: IpAddr) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for port in plan.host_ports.iter().filter(|port| port.published != 0) {
        let ips = match plan.spec.container.host_port_addresses.get(port) {
            Some(ips) => ips.as_slice(),
            None => std::slice::from_ref(&publish_on),
        };
        addresses.extend(ips.iter().map(|ip| SocketAddr::new(*ip, port.published)));
    }
    addresses
}

/// Returns the last value that the plan's environment has for `key`.
fn env_value<'a>(plan: &'a ContainerPlan, key: &str) -> Option<&'a str> {
    plan.env
        .iter()
        .rev()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
}

fn env_port(plan: &ContainerPlan, key: &str) -> Option<u16> {
    env_value(plan, key)?.parse().ok()
}

/// Runs a simulated process and records its exit.
pub(super) async fn run_process(
    store: Arc<ContainerStore>,
    process: ProcessConfig,
    address: IpAddr,
    listeners: Vec<TcpListener>,
    mut signals: watch::Receiver<SignalState>,
    handle: ProcessHandle,
) {
    let code = if matches!(process.image, Image::Bad | Image::Job) {
        tokio::select! {
            // The exit code is 1 for the broken image, and 0 for the job.
            () = sleep(SHORT_LIFETIME) => i64::from(process.image == Image::Bad),
            () = wait_for_signal(&mut signals, SignalState::Term) => SIGKILL_EXIT_CODE,
        }
    } else {
        let late_server = serve_late_port(&process, address, signals.clone());
        let server = serve(listeners, process.behavior.clone(), signals);
        tokio::select! {
            (code, ()) = join(server, late_server) => code,
            never = check_health(&store, &process) => never,
        }
    };

    store.record_exit(&process.name, code);
    handle.exited.cancel();
}

/// Serves `$LATE_PORT` after its delay. The port stays closed if it cannot be bound.
async fn serve_late_port(
    process: &ProcessConfig,
    address: IpAddr,
    mut signals: watch::Receiver<SignalState>,
) {
    let Some(port) = process.late_port else {
        return;
    };

    let terminated = wait_for_signal(&mut signals, SignalState::Term);
    if timeout(LATE_PORT_DELAY, terminated).await.is_ok() {
        return;
    }

    if let Ok(listener) = TcpListener::bind((address, port)).await {
        serve(vec![listener], process.behavior.clone(), signals).await;
    }
}

/// A simulated health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SimulatedHealthCheck {
    passes: bool,
    interval: Duration,
    retries: u32,
    start_period: Duration,
}

impl SimulatedHealthCheck {
    /// Returns the spec's health check, or else the image's. Only `:sick` has one built in.
    fn resolve(image: Image, spec: Option<&Healthcheck>) -> Option<Self> {
        let is_enabled = match spec.and_then(|check| check.test.first()) {
            Some(test_kind) => test_kind != "NONE",
            None => image == Image::Sick,
        };
        if !is_enabled {
            return None;
        }

        let spec = spec.cloned().unwrap_or_default();
        Some(Self {
            passes: image != Image::Sick,
            interval: if spec.interval.is_zero() {
                DEFAULT_INTERVAL
            } else {
                spec.interval
            },
            retries: if spec.retries == 0 {
                DEFAULT_RETRIES
            } else {
                spec.retries
            },
            start_period: spec.start_period,
        })
    }
}

/// Runs the health check of a process, and records the result.
async fn check_health(store: &ContainerStore, process: &ProcessConfig) -> ! {
    let Some(check) = process.check else {
        std::future::pending::<!>().await
    };
    let started_at = Instant::now();
    let mut failures = 0;

    loop {
        sleep(check.interval).await;
        if check.passes {
            store.set_health(&process.name, Health::Healthy);
            std::future::pending::<!>().await;
        }

        if started_at.elapsed() >= check.start_period {
            failures += 1;
        }
        if failures == check.retries {
            store.set_health(&process.name, Health::Unhealthy);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_check_comes_from_spec_or_image() {
        let spec = |test_kind: &str| Healthcheck {
            test: vec![test_kind.to_owned()],
            ..Default::default()
        };
        assert_eq!(SimulatedHealthCheck::resolve(Image::Greeter(1), None), None);
        assert!(
            SimulatedHealthCheck::resolve(Image::Greeter(1), Some(&spec("CMD")))
                .unwrap()
                .passes
        );
        assert!(
            !SimulatedHealthCheck::resolve(Image::Sick, None)
                .unwrap()
                .passes
        );
        assert_eq!(
            SimulatedHealthCheck::resolve(Image::Sick, Some(&spec("NONE"))),
            None
        );
    }
}
