//! Simulated containers of the demo engine, and their lifecycle.

use super::greeter::{KILLED, Order, serve, told};
use super::log::Log;
use super::{Host, Image, gone};
use crate::{not_ours, refused};
use peer_model::engine::{ContainerPlan, ContainerState, Health, ObservedContainer, OpError, Owner};
use peer_model::generic_resources::NAMES;
use peer_model::ids::TaskId;
use peer_model::spec::Healthcheck;
use peer_model::time::Wall;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

const DEFAULT_PORT: u16 = 5000;
/// How long `demo/greeter:bad` and `demo/job:1` run.
const BAD_LASTS: Duration = Duration::from_millis(50);
/// The default health check interval. Docker's 30 s is too slow for a demo.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_RETRIES: u32 = 3;
/// How many addresses to try. Another demo on this machine may be using some.
const ADDRESSES_TRIED: u16 = 1_000;

/// How the engine responds to calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    /// Calls succeed.
    Up,
    /// Calls fail.
    Down,
    /// Calls block.
    Hung,
}

/// The engine's reachability and a counter of container changes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pulse {
    /// How the engine currently responds to calls.
    pub reach: Reach,
    changes: u64,
}

/// All containers of a demo engine, shared by its clones.
pub(super) struct World {
    containers: Mutex<BTreeMap<String, Container>>,
    pulse: watch::Sender<Pulse>,
    /// The low 16 bits of the last allocated address. Addresses are allocated in sequence.
    address: Mutex<u16>,
}

struct Container {
    owner: Owner,
    image: Image,
    host: Host,
    plan: ContainerPlan,
    observed: ObservedContainer,
    log: Arc<Log>,
    /// The container's process, while it runs.
    life: Option<Life>,
}

#[derive(Clone)]
struct Life {
    orders: watch::Sender<Order>,
    over: CancellationToken,
}

impl World {
    /// Creates an empty store.
    pub fn new() -> Self {
        // Start at an offset derived from the pid, so that concurrent demos rarely collide.
        let address = (std::process::id().wrapping_mul(7919) % 0xffff) as u16;
        Self {
            containers: Mutex::default(),
            pulse: watch::Sender::new(Pulse { reach: Reach::Up, changes: 0 }),
            address: Mutex::new(address),
        }
    }

    /// Subscribes to container and reachability changes.
    pub fn subscribe(&self) -> watch::Receiver<Pulse> {
        self.pulse.subscribe()
    }

    /// Sets how the engine responds to calls.
    pub fn set_reach(&self, reach: Reach) {
        self.pulse.send_modify(|pulse| pulse.reach = reach);
    }

    /// Waits while the engine hangs, and fails if it is down.
    pub async fn reached(&self) -> Result<(), OpError> {
        let mut pulse = self.pulse.subscribe();
        // Cannot fail, because `self` owns the sender.
        let now = pulse.wait_for(|pulse| pulse.reach != Reach::Hung).await.map(|pulse| pulse.reach);
        if matches!(now, Ok(Reach::Up)) { Ok(()) } else { Err(gone()) }
    }

    fn with<T>(&self, f: impl FnOnce(&mut BTreeMap<String, Container>) -> T) -> T {
        f(&mut self.containers.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn changed(&self) {
        self.pulse.send_modify(|pulse| pulse.changes += 1);
    }

    /// Returns the containers of `owner`.
    pub fn list(&self, owner: Owner) -> Vec<ObservedContainer> {
        self.with(|all| all.values().filter(|c| c.owner == owner).map(|c| c.observed.clone()).collect())
    }

    /// Returns the named container, if it exists. Fails if it has another owner.
    pub fn find(&self, owner: Owner, name: &str) -> Result<Option<ObservedContainer>, OpError> {
        self.with(|all| Ok(all.owned(owner, name)?.map(|c| c.observed.clone())))
    }

    /// Creates a container. Succeeds without change if the same attempt of the task already has
    /// one.
    pub fn create(&self, owner: Owner, plan: &ContainerPlan, host: &Host) -> Result<(), OpError> {
        let reference = &plan.spec.container.image;
        let image = Image::find(reference).map_err(|_| refused(format!("No such image: {reference}")))?;
        // Networks are ignored, because all containers can reach each other on loopback.
        for planned in &plan.files {
            planned.bytes().map_err(refused)?;
        }
        let made = self.with(|all| {
            if let Some(there) = all.get(&plan.name) {
                let same = there.owner == owner && there.plan.task == plan.task && there.plan.attempt == plan.attempt;
                let (name, id) = (&plan.name, &there.observed.id);
                return if same {
                    Ok(false)
                } else {
                    Err(refused(format!(
                        "Conflict. The container name \"/{name}\" is already in use by container \"{id}\"."
                    )))
                };
            }
            let observed = ObservedContainer {
                name: plan.name.clone(),
                id: format!("{:032x}{:032x}", plan.task.as_u128(), plan.attempt),
                task: plan.task,
                attempt: plan.attempt,
                state: ContainerState::Created,
                pid: None,
                address: None,
                pieces: plan.labels.get(NAMES).cloned().unwrap_or_default(),
            };
            let log = Arc::new(Log::new(plan.task));
            let container =
                Container { owner, image, host: host.clone(), plan: plan.clone(), observed, log, life: None };
            all.insert(plan.name.clone(), container);
            Ok(true)
        })?;
        if made {
            self.changed();
        }
        Ok(())
    }

    /// Starts a container, unless it is already running.
    pub async fn start(world: &Arc<Self>, owner: Owner, name: &str) -> Result<(), OpError> {
        let begun = world.with(|all| {
            let container = all.owned(owner, name)?.ok_or_else(|| refused(format!("No such container: {name}")))?;
            Ok(container.life.is_none().then(|| Process::of(container)))
        })?;
        let Some(process) = begun else { return Ok(()) };
        let mut doors = world.open(&process).await?;
        let Some(address) = doors.first().and_then(|door| door.local_addr().ok()).map(|at| at.ip()) else {
            return Err(refused("the container got no address"));
        };
        if matches!(process.image, Image::Bad | Image::Job) {
            // These images exit without listening.
            doors.clear();
        }
        let (orders, heard) = watch::channel(Order::Run);
        let life = Life { orders, over: CancellationToken::new() };
        let started = world.with(|all| {
            let Ok(Some(container)) = all.owned(owner, name) else { return false };
            if container.life.is_some() {
                return false;
            }
            let says = match process.image {
                Image::Bad => "greeter: this version is broken".to_owned(),
                Image::Job => process.greeting.trim_end().to_owned(),
                _ => format!("greeter: listening on {address}:{}", process.port),
            };
            container.log.say(process.image == Image::Bad, &says);
            container.life = Some(life.clone());
            container.observed.state = ContainerState::Running { health: process.first_health() };
            container.observed.pid = Some(i64::from(std::process::id()));
            container.observed.address = Some(address);
            true
        });
        if started {
            world.changed();
            tokio::spawn(live(world.clone(), process, doors, heard, life));
        }
        Ok(())
    }

    /// Binds the container's own address, followed by its host-mode ports.
    async fn open(&self, process: &Process) -> Result<Vec<TcpListener>, OpError> {
        let mut doors = vec![self.own_address(process.port).await?];
        for port in &process.host_ports {
            let at = SocketAddr::new(process.publish_on, *port);
            let door = TcpListener::bind(at).await.map_err(|error| match error.kind() {
                ErrorKind::AddrInUse => refused(format!("Bind for {at} failed: port is already allocated")),
                _ => refused(format!("Bind for {at} failed: {error}")),
            })?;
            doors.push(door);
        }
        Ok(doors)
    }

    async fn own_address(&self, port: u16) -> Result<TcpListener, OpError> {
        if cfg!(not(target_os = "linux")) {
            return TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|error| {
                refused(format!("cannot bind 127.0.0.1:{port}, and this system has no other loopback address: {error}"))
            });
        }
        for _ in 0..ADDRESSES_TRIED {
            let ip = self.next_address();
            match TcpListener::bind((ip, port)).await {
                Ok(door) => return Ok(door),
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                Err(error) => return Err(refused(format!("cannot bind {ip}:{port}: {error}"))),
            }
        }
        Err(refused(format!("no free address in 127.77.0.0/16 for port {port}")))
    }

    fn next_address(&self) -> IpAddr {
        let mut last = self.address.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            *last = last.wrapping_add(1);
            let [high, low] = last.to_be_bytes();
            if low != 0 && low != 255 {
                return IpAddr::from([127, 77, high, low]);
            }
        }
    }

    /// Signals a container and waits for it to exit. Kills it after `grace`.
    pub async fn stop(&self, owner: Owner, name: &str, signal: Option<&str>, grace: Duration) -> Result<(), OpError> {
        let Some(life) = self.life(owner, name)? else { return Ok(()) };
        let kills =
            signal.is_some_and(|signal| matches!(signal.to_ascii_uppercase().as_str(), "SIGKILL" | "KILL" | "9"));
        life.order(if kills { Order::Kill } else { Order::Term });
        if timeout(grace, life.over.cancelled()).await.is_err() {
            life.order(Order::Kill);
            life.over.cancelled().await;
        }
        Ok(())
    }

    /// Kills and removes a container. A missing container is not an error.
    pub async fn remove(&self, owner: Owner, name: &str) -> Result<(), OpError> {
        if let Some(life) = self.life(owner, name)? {
            life.order(Order::Kill);
            life.over.cancelled().await;
        }
        let removed = self.with(|all| Ok(all.owned(owner, name)?.is_some().then(|| all.remove(name)).flatten()))?;
        if let Some(container) = removed {
            container.log.end();
            self.changed();
        }
        Ok(())
    }

    fn life(&self, owner: Owner, name: &str) -> Result<Option<Life>, OpError> {
        self.with(|all| Ok(all.owned(owner, name)?.and_then(|c| c.life.clone())))
    }

    /// Returns the contents of the secret or config mounted at `target` in the task's container.
    pub fn file(&self, task: TaskId, target: &str) -> Option<Vec<u8>> {
        let content = |container: &Container| {
            let planned = container.plan.files.iter().find(|planned| planned.file.target == target)?;
            planned.bytes().ok().map(<[u8]>::to_vec)
        };
        self.with(|all| all.values().filter(|c| c.plan.task == task).find_map(content))
    }

    /// Returns the log of the named container, if it exists.
    pub fn log(&self, owner: Owner, name: &str) -> Result<Option<Arc<Log>>, OpError> {
        self.with(|all| Ok(all.owned(owner, name)?.map(|c| c.log.clone())))
    }

    /// Kills the task's running containers. Returns `false` if there are none.
    pub fn kill(&self, task: TaskId) -> bool {
        let lives: Vec<Life> =
            self.with(|all| all.values().filter(|c| c.plan.task == task).filter_map(|c| c.life.clone()).collect());
        for life in &lives {
            life.order(Order::Kill);
        }
        !lives.is_empty()
    }

    fn ended(&self, name: &str, code: i64) {
        self.with(|all| {
            if let Some(container) = all.get_mut(name) {
                container.log.say(code != 0, &format!("greeter: exits with {code}"));
                container.log.end();
                container.life = None;
                container.observed.state = ContainerState::Exited { code, error: String::new(), at: wall_now() };
                container.observed.pid = None;
                container.observed.address = None;
            }
        });
        self.changed();
    }

    fn set_health(&self, name: &str, now: Health) {
        self.with(|all| {
            if let Some(container) = all.get_mut(name)
                && let ContainerState::Running { health } = &mut container.observed.state
            {
                *health = now;
            }
        });
        self.changed();
    }
}

/// Container lookup that fails if the container has another owner.
trait Owned {
    fn owned(&mut self, owner: Owner, name: &str) -> Result<Option<&mut Container>, OpError>;
}

impl Owned for BTreeMap<String, Container> {
    fn owned(&mut self, owner: Owner, name: &str) -> Result<Option<&mut Container>, OpError> {
        match self.get_mut(name) {
            Some(container) if container.owner != owner => Err(not_ours(name)),
            found => Ok(found),
        }
    }
}

impl Life {
    /// Sends a signal. A less severe signal never replaces a more severe one.
    fn order(&self, order: Order) {
        self.orders.send_modify(|now| *now = (*now).max(order));
    }
}

/// The configuration of a simulated process.
struct Process {
    name: String,
    image: Image,
    port: u16,
    host_ports: Vec<u16>,
    publish_on: IpAddr,
    greeting: String,
    check: Option<Check>,
}

impl Process {
    fn of(container: &Container) -> Self {
        let plan = &container.plan;
        let env = |key: &str| plan.env.iter().rev().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        let target = plan.host_ports.first().map(|port| port.target);
        let task = plan.labels.get("com.docker.swarm.task.name").unwrap_or(&plan.name);
        let hello = env("GREETING").unwrap_or("Hello");
        let version = match container.image {
            Image::Greeter(version) => version.to_string(),
            Image::Bad => "bad".to_owned(),
            Image::Sick => "sick".to_owned(),
            Image::Job => "job".to_owned(),
        };
        Self {
            name: plan.name.clone(),
            image: container.image,
            port: env("PORT").and_then(|port| port.parse().ok()).or(target).unwrap_or(DEFAULT_PORT),
            host_ports: plan.host_ports.iter().map(|port| port.published).filter(|port| *port != 0).collect(),
            publish_on: container.host.publish_on,
            greeting: format!("{hello} from greeter {version} (task {task} on {})\n", container.host.name),
            check: Check::of(container.image, plan.spec.container.healthcheck.as_ref()),
        }
    }

    fn first_health(&self) -> Health {
        if self.check.is_some() { Health::Starting } else { Health::None }
    }
}

/// Runs a simulated process and records its exit.
async fn live(
    world: Arc<World>,
    process: Process,
    doors: Vec<TcpListener>,
    mut orders: watch::Receiver<Order>,
    life: Life,
) {
    let code = if matches!(process.image, Image::Bad | Image::Job) {
        tokio::select! {
            () = sleep(BAD_LASTS) => i64::from(process.image == Image::Bad),
            () = told(&mut orders, Order::Term) => KILLED,
        }
    } else {
        tokio::select! {
            code = serve(doors, &process.greeting, orders) => code,
            never = check_health(&world, &process) => match never {},
        }
    };
    world.ended(&process.name, code);
    life.over.cancel();
}

/// A simulated health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Check {
    passes: bool,
    interval: Duration,
    retries: u32,
    start_period: Duration,
}

impl Check {
    /// Returns the spec's health check, or else the image's. Only `:sick` has one built in.
    fn of(image: Image, spec: Option<&Healthcheck>) -> Option<Self> {
        let test = spec.and_then(|check| check.test.first());
        if test.is_some_and(|word| word == "NONE") || (test.is_none() && image != Image::Sick) {
            return None;
        }
        let or = |set: Duration, default| if set.is_zero() { default } else { set };
        let spec = spec.cloned().unwrap_or_default();
        Some(Self {
            passes: image != Image::Sick,
            interval: or(spec.interval, DEFAULT_INTERVAL),
            retries: if spec.retries == 0 { DEFAULT_RETRIES } else { spec.retries },
            start_period: spec.start_period,
        })
    }
}

async fn check_health(world: &World, process: &Process) -> std::convert::Infallible {
    let Some(check) = process.check else { return std::future::pending().await };
    let began = Instant::now();
    let mut failures = 0;
    loop {
        sleep(check.interval).await;
        if check.passes {
            world.set_health(&process.name, Health::Healthy);
            return std::future::pending().await;
        }
        if began.elapsed() >= check.start_period {
            failures += 1;
        }
        if failures == check.retries {
            world.set_health(&process.name, Health::Unhealthy);
        }
    }
}

fn wall_now() -> Wall {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Wall(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_checks_come_from_the_spec_or_the_image() {
        let spec = |word: &str| Healthcheck { test: vec![word.to_owned()], ..Default::default() };
        assert_eq!(Check::of(Image::Greeter(1), None), None);
        assert!(Check::of(Image::Greeter(1), Some(&spec("CMD"))).unwrap().passes);
        assert!(!Check::of(Image::Sick, None).unwrap().passes);
        assert_eq!(Check::of(Image::Sick, Some(&spec("NONE"))), None);
    }

    #[test]
    fn no_address_is_given_out_twice_in_a_row_or_at_the_edges() {
        let world = World::new();
        let given: Vec<IpAddr> = (0..600).map(|_| world.next_address()).collect();
        let mut distinct = given.clone();
        distinct.sort();
        distinct.dedup();
        assert_eq!(distinct.len(), given.len());
        assert!(given.iter().all(|ip| ip.is_loopback()));
    }
}
