//! Simulated containers of the demo engine, and their lifecycle.

mod addresses;
mod process;

use super::files::FileSystem;
use super::greeter::{Behavior, SignalState};
use super::log::ContainerLog;
use super::{DemoEngine, Host, Image, engine_down_error};
use crate::usage::ContainerUsage;
use crate::volumes::VolumeUser;
use crate::{not_owned_error, refused};
use parking_lot::Mutex;
use peer_io_util::task;
use peer_model::engine::{
    ContainerOwner, ContainerPlan, ContainerState, Health, ObservedContainer, OpError,
};
use peer_model::ids::TaskId;
use peer_model::nodes::generic_resources::RESOURCE_NAMES_LABEL;
use peer_model::time::WallTime;
use process::{ProcessConfig, run_process};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// How the engine responds to calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reachability {
    /// Calls succeed.
    Up,
    /// Calls fail.
    Down,
    /// Calls block.
    Hung,
}

/// The engine's reachability and a counter of container changes.
#[derive(Debug, Clone, Copy)]
pub(super) struct EngineStatus {
    /// How the engine currently responds to calls.
    pub reachability: Reachability,
    changes: u64,
}

/// All containers of a demo engine, shared by its clones.
pub(super) struct ContainerStore {
    containers: Mutex<BTreeMap<String, Container>>,
    status: watch::Sender<EngineStatus>,
    /// The low 16 bits of the last allocated address. Addresses are allocated in sequence.
    last_address: Mutex<u16>,
}

struct Container {
    owner: ContainerOwner,
    image: Image,
    host: Host,
    plan: ContainerPlan,
    observed: ObservedContainer,
    log: Arc<ContainerLog>,
    /// The paths of the files that are deleted with the container.
    own_files: Arc<Mutex<BTreeSet<String>>>,
    /// The container's process, while it runs.
    handle: Option<ProcessHandle>,
}

#[derive(Clone)]
struct ProcessHandle {
    signals: watch::Sender<SignalState>,
    exited: CancellationToken,
    started: Instant,
    behavior: Arc<Behavior>,
}

impl ContainerStore {
    /// Creates an empty store.
    pub fn new() -> Self {
        // Start at an offset derived from the pid, so that concurrent demos rarely collide.
        let address = (std::process::id().wrapping_mul(7919) % 0xffff) as u16;
        Self {
            containers: Mutex::default(),
            status: watch::Sender::new(EngineStatus {
                reachability: Reachability::Up,
                changes: 0,
            }),
            last_address: Mutex::new(address),
        }
    }

    /// Subscribes to container and reachability changes.
    pub fn subscribe(&self) -> watch::Receiver<EngineStatus> {
        self.status.subscribe()
    }

    /// Sets how the engine responds to calls.
    pub fn set_reachability(&self, reachability: Reachability) {
        self.status
            .send_modify(|status| status.reachability = reachability);
    }

    /// Waits while the engine hangs, and fails if it is down.
    pub async fn check_reachable(&self) -> Result<(), OpError> {
        let mut status = self.status.subscribe();

        // Cannot fail, because `self` owns the sender.
        let current = status
            .wait_for(|status| status.reachability != Reachability::Hung)
            .await
            .map(|status| status.reachability);
        if matches!(current, Ok(Reachability::Up)) {
            Ok(())
        } else {
            Err(engine_down_error())
        }
    }

    fn with_containers<T>(&self, f: impl FnOnce(&mut BTreeMap<String, Container>) -> T) -> T {
        f(&mut self.containers.lock())
    }

    fn notify_changed(&self) {
        self.status.send_modify(|status| status.changes += 1);
    }

    /// Returns the containers of `owner`.
    pub fn list(&self, owner: ContainerOwner) -> Vec<ObservedContainer> {
        self.with_containers(|containers| {
            containers
                .values()
                .filter(|c| c.owner == owner)
                .map(|c| c.observed.clone())
                .collect()
        })
    }

    /// Returns the named container, if it exists. Fails if the container has another owner.
    pub fn find(
        &self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Option<ObservedContainer>, OpError> {
        self.with_containers(|containers| {
            Ok(containers
                .get_owned(owner, name)?
                .map(|c| c.observed.clone()))
        })
    }

    /// Returns whether the named container is configured to listen on `port`.
    pub fn has_port(&self, owner: ContainerOwner, name: &str, port: u16) -> bool {
        self.with_containers(|containers| {
            let Ok(Some(container)) = containers.get_owned(owner, name) else {
                return false;
            };

            let process = ProcessConfig::from_container(container);
            process.port == port || process.late_port == Some(port)
        })
    }

    /// Creates a container. Succeeds without change if the same attempt of the task already has a
    /// container.
    pub fn create(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
        host: &Host,
    ) -> Result<(), OpError> {
        let reference = &plan.spec.container.image;
        let image =
            Image::find(reference).map_err(|_| refused(format!("No such image: {reference}")))?;

        // Networks are ignored, because all containers can reach each other on loopback.
        for resolved in &plan.files {
            resolved.bytes().map_err(refused)?;
        }

        let created = self.with_containers(|containers| match containers.get(&plan.name) {
            Some(existing) if existing.is_same_attempt(owner, plan) => Ok(false),
            Some(existing) => Err(refused(format!(
                "Conflict. The container name \"/{}\" is already in use by container \"{}\".",
                plan.name, existing.observed.id
            ))),
            None => {
                let container = Container::new(owner, image, host, plan);
                containers.insert(plan.name.clone(), container);
                Ok(true)
            }
        })?;

        if created {
            self.notify_changed();
        }
        Ok(())
    }

    /// Starts a container, unless it is already running.
    pub async fn start(
        store: &Arc<Self>,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<(), OpError> {
        let to_start =
            store.with_containers(|containers| match containers.get_owned(owner, name)? {
                None => Err(refused(format!("No such container: {name}"))),
                Some(container) if container.observed.state != ContainerState::Created => Ok(None),
                Some(container) => Ok(Some(ProcessConfig::from_container(container))),
            })?;
        let Some(process) = to_start else {
            return Ok(());
        };

        let mut listeners = store.bind_listeners(&process).await?;
        // The first listener is on the container's own address.
        let own_addr = listeners
            .first()
            .and_then(|listener| listener.local_addr().ok());
        let Some(address) = own_addr.map(|addr| addr.ip()) else {
            return Err(refused("no address was assigned to the container"));
        };
        if matches!(process.image, Image::Bad | Image::Job) {
            // These images exit without listening.
            listeners.clear();
        }

        let (signals, signal_rx) = watch::channel(SignalState::Run);
        let handle = ProcessHandle {
            signals,
            exited: CancellationToken::new(),
            started: Instant::now(),
            behavior: process.behavior.clone(),
        };

        // The container may have been removed or started while the ports were being bound.
        let started = store.with_containers(|containers| match containers.get_owned(owner, name) {
            Ok(Some(container)) if container.observed.state == ContainerState::Created => {
                container.set_running(&process, address, handle.clone());
                true
            }
            _ => false,
        });

        if started {
            store.notify_changed();
            task::spawn(run_process(
                store.clone(),
                process,
                address,
                listeners,
                signal_rx,
                handle,
            ));
        }
        Ok(())
    }

    /// Signals a container and waits for it to exit. Kills it after `grace`.
    pub async fn stop(
        &self,
        owner: ContainerOwner,
        name: &str,
        signal: Option<&str>,
        grace: Duration,
    ) -> Result<(), OpError> {
        let Some(handle) = self.process_handle(owner, name)? else {
            return Ok(());
        };

        let is_sigkill = signal.is_some_and(|signal| {
            matches!(
                signal.to_ascii_uppercase().as_str(),
                "SIGKILL" | "KILL" | "9"
            )
        });
        handle.signal(if is_sigkill {
            SignalState::Kill
        } else {
            SignalState::Term
        });

        if timeout(grace, handle.exited.cancelled()).await.is_err() {
            handle.signal(SignalState::Kill);
            handle.exited.cancelled().await;
        }
        Ok(())
    }

    /// Kills and removes a container. A missing container is not an error.
    pub async fn remove(&self, owner: ContainerOwner, name: &str) -> Result<(), OpError> {
        if let Some(handle) = self.process_handle(owner, name)? {
            handle.signal(SignalState::Kill);
            handle.exited.cancelled().await;
        }

        let removed = self.with_containers(|containers| {
            if containers.get_owned(owner, name)?.is_none() {
                return Ok(None);
            }
            Ok(containers.remove(name))
        })?;

        if let Some(container) = removed {
            container.log.close();
            self.notify_changed();
        }
        Ok(())
    }

    fn process_handle(
        &self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Option<ProcessHandle>, OpError> {
        self.with_containers(|containers| {
            Ok(containers
                .get_owned(owner, name)?
                .and_then(|c| c.handle.clone()))
        })
    }

    /// Returns the contents of the secret or config mounted at `target` in the task's container.
    pub fn file(&self, task: TaskId, target: &str) -> Option<Vec<u8>> {
        self.with_containers(|containers| {
            containers
                .values()
                .filter(|c| c.plan.task == task)
                .find_map(|c| c.file(target))
        })
    }

    /// Returns the file system of the container `id`, if it runs. `engine` has its volumes.
    pub fn file_system(&self, id: &str, engine: &DemoEngine) -> Option<FileSystem> {
        self.with_containers(|containers| {
            let mut running = containers.values().filter(|c| c.handle.is_some());
            let container = running.find(|c| c.observed.id == id)?;

            Some(FileSystem {
                plan: container.plan.clone(),
                engine: engine.on_host(&container.host.name),
                own_files: container.own_files.clone(),
            })
        })
    }

    /// Returns the containers on `host` that mount `volume`.
    pub fn volume_users(&self, host: &Host, volume: &str) -> Vec<VolumeUser> {
        self.with_containers(|containers| {
            containers
                .values()
                .filter(|c| c.host.name == host.name)
                .filter(|c| {
                    let mut mounts = c.plan.spec.container.mounts.iter();
                    mounts.any(|mount| mount.volume_name().as_deref() == Some(volume))
                })
                .map(|container| VolumeUser {
                    container: container.plan.name.clone(),
                    is_running: container.handle.is_some(),
                    service: Some(container.plan.context.service_name.clone()),
                })
                .collect()
        })
    }

    /// Returns a running container on `host` that writes to `volume`, unless `owner` owns it.
    pub fn leftover_writer(
        &self,
        owner: ContainerOwner,
        host: &Host,
        volume: &str,
    ) -> Option<String> {
        self.with_containers(|containers| {
            containers
                .values()
                .filter(|c| c.host.name == host.name && c.owner != owner && c.handle.is_some())
                .find(|c| c.plan.written_volumes().iter().any(|name| name == volume))
                .map(|container| container.plan.name.clone())
        })
    }

    /// Returns the log of the named container, if it exists.
    pub fn log(
        &self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Option<Arc<ContainerLog>>, OpError> {
        self.with_containers(|containers| {
            Ok(containers.get_owned(owner, name)?.map(|c| c.log.clone()))
        })
    }

    /// Returns the counters of the container `id`, if it runs. Containers share one process, so
    /// the values are invented: a base load, plus a cost for each request.
    pub fn usage(&self, id: &str) -> Option<ContainerUsage> {
        let handle =
            self.with_containers(|all| all.values().find(|c| c.observed.id == id)?.handle.clone())?;
        let requests = handle.behavior.requests();

        let base_cpu_time = handle.started.elapsed() / 200;
        let request_cpu_time = Duration::from_micros(requests.saturating_mul(500));
        Some(ContainerUsage {
            cpu_time: Some(base_cpu_time + request_cpu_time),
            memory: Some((12 << 20) + requests.min(4_096) * 1024),
        })
    }

    /// Kills the task's running containers. Returns `false` if there are none.
    pub fn kill(&self, task: TaskId) -> bool {
        let handles: Vec<ProcessHandle> = self.with_containers(|containers| {
            containers
                .values()
                .filter(|c| c.plan.task == task)
                .filter_map(|c| c.handle.clone())
                .collect()
        });

        for handle in &handles {
            handle.signal(SignalState::Kill);
        }
        !handles.is_empty()
    }

    fn record_exit(&self, name: &str, code: i64) {
        self.with_containers(|containers| {
            if let Some(container) = containers.get_mut(name) {
                container.set_exited(code);
            }
        });

        self.notify_changed();
    }

    fn set_health(&self, name: &str, current: Health) {
        self.with_containers(|containers| {
            if let Some(container) = containers.get_mut(name)
                && let ContainerState::Running { health } = &mut container.observed.state
            {
                *health = current;
            }
        });
        self.notify_changed();
    }
}

impl Container {
    fn new(owner: ContainerOwner, image: Image, host: &Host, plan: &ContainerPlan) -> Self {
        let named_resources = plan.labels.get(RESOURCE_NAMES_LABEL);
        let observed = ObservedContainer {
            name: plan.name.clone(),
            id: format!("{:032x}{:032x}", plan.task.as_u128(), plan.attempt),
            task: plan.task,
            attempt: plan.attempt,
            state: ContainerState::Created,
            pid: None,
            address: None,
            named_resources: named_resources.cloned().unwrap_or_default(),
            bound_ports: Vec::new(),
            written_volumes: plan.written_volumes(),
            anonymous_volumes: super::files::anonymous_volumes(plan),
            failed_check: String::new(),
        };

        Self {
            owner,
            image,
            host: host.clone(),
            plan: plan.clone(),
            observed,
            log: Arc::new(ContainerLog::new(plan.task)),
            own_files: Arc::default(),
            handle: None,
        }
    }

    fn is_same_attempt(&self, owner: ContainerOwner, plan: &ContainerPlan) -> bool {
        self.owner == owner && self.plan.task == plan.task && self.plan.attempt == plan.attempt
    }

    /// Returns the contents of the secret or config that is mounted at `target`.
    fn file(&self, target: &str) -> Option<Vec<u8>> {
        let resolved = self
            .plan
            .files
            .iter()
            .find(|resolved| resolved.file.target == target)?;
        resolved.bytes().ok().map(<[u8]>::to_vec)
    }

    fn set_running(&mut self, process: &ProcessConfig, address: IpAddr, handle: ProcessHandle) {
        let log_line = match process.image {
            Image::Bad => "greeter: this version is broken".to_owned(),
            Image::Job => process.greeting.trim_end().to_owned(),
            _ => format!("greeter: listening on {address}:{}", process.port),
        };
        let is_stderr = process.image == Image::Bad;
        self.log.append(is_stderr, &log_line);

        self.handle = Some(handle);
        self.observed.state = ContainerState::Running {
            health: process.initial_health(),
        };
        self.observed.pid = Some(i64::from(std::process::id()));
        self.observed.address = Some(address);
    }

    fn set_exited(&mut self, code: i64) {
        let is_stderr = code != 0;
        self.log
            .append(is_stderr, &format!("greeter: exits with {code}"));
        self.log.close();

        self.handle = None;
        self.observed.state = ContainerState::Exited {
            code,
            error: String::new(),
            at: wall_now(),
            was_signalled: false,
            is_out_of_memory: false,
        };
        self.observed.pid = None;
        self.observed.address = None;
    }
}

/// Container lookup that fails if the container has another owner.
trait OwnedLookup {
    fn get_owned(
        &mut self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Option<&mut Container>, OpError>;
}

impl OwnedLookup for BTreeMap<String, Container> {
    fn get_owned(
        &mut self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Option<&mut Container>, OpError> {
        match self.get_mut(name) {
            Some(container) if container.owner != owner => Err(not_owned_error(name)),
            found => Ok(found),
        }
    }
}

impl ProcessHandle {
    /// Sends a signal. A less severe signal never replaces a more severe one.
    fn signal(&self, signal: SignalState) {
        self.signals
            .send_modify(|current| *current = (*current).max(signal));
    }
}

fn wall_now() -> WallTime {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    WallTime(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}
