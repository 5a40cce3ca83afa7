//! The second half of the startup: the wiring of the drivers, the servers and the event loop.
//!
//! The core and the transport already exist. Each paragraph of `start_event_loop` starts one
//! component, and passes it the handles of those above it.

use super::{LoopParts, MAX_EVENTS, RunningLoop, StartKind, Startup};
use crate::data_plane::DataPlaneSelection;
use crate::event_loop::{Drivers, EventLoop, Inputs, Observers, StreamHandlers};
use crate::inbox::Inbox;
use crate::trace::TraceWriter;
use crate::{
    AgentConfig, api_tls, cluster_network, dashboard, data_plane, disk_space, doctor, seed,
};
use peer_api::events::EventLog;
use peer_api::tls_listener::TlsServer;
use peer_api::{Api, ApiDependencies, Dashboard, ModeSwitch};
use peer_core::io::MeshEvent;
use peer_dashboard::{DashboardSources, MetricsRecorder, NoticeCounters};
use peer_engine::volumes::Volumes;
use peer_engine::{AnyEngine, Bridges};
use peer_io_util::held_sockets::SocketHolder;
use peer_io_util::task;
use peer_mesh::{DataPlane, TunnelFuture, TunnelOpener};
use peer_model::engine::ContainerOwner;
use peer_model::ids::NodeId;
use peer_netd::RouterHandle;
use peer_operations::backups::{BackupContext, start_backups};
use peer_operations::containers::{ContainerService, ForwardService};
use peer_operations::crashes::CrashService;
use peer_operations::deletion::Deleter;
use peer_operations::doctor::DoctorService;
use peer_operations::images::{ImageResolver, ImageService};
use peer_operations::logs::LogService;
use peer_operations::networks::probe::ProbeService;
use peer_operations::node_stats::NodeStats;
use peer_operations::refusals::RefusalService;
use peer_operations::relay::Relay;
use peer_operations::volumes::{Coordinator, VolumeService};
use peer_transport::Net;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// The services that give clients and other nodes access to this node's engine.
struct EngineServices {
    logs: LogService,
    crashes: CrashService,
    volumes: VolumeService,
    containers: ContainerService,
    forwards: ForwardService,
    images: Arc<ImageService>,
}

/// The running components that the dashboard, the API and the event loop share.
struct Components {
    services: EngineServices,
    bridges: Option<Bridges>,
    mesh: Arc<dyn DataPlane>,
    mesh_description: String,
    refusals: RefusalService,
    node_stats: NodeStats,
    probes: ProbeService,
    doctor: DoctorService,
}

impl Components {
    fn into_stream_handlers(self, api: Arc<TlsServer>) -> StreamHandlers {
        StreamHandlers {
            runtime: Handle::current(),
            containers: self.services.containers,
            forwards: self.services.forwards,
            logs: self.services.logs,
            crashes: self.services.crashes,
            node_stats: self.node_stats,
            probes: self.probes,
            doctor: self.doctor,
            refusals: self.refusals,
            volumes: self.services.volumes,
            images: self.services.images,
            api,
        }
    }
}

impl Startup {
    /// Starts the remaining drivers and the servers, and then the event loop on `runtime`.
    pub(super) async fn start_event_loop(
        &self,
        parts: LoopParts,
        net: &Net,
        engine: AnyEngine,
        api_socket: Option<Arc<ModeSwitch>>,
        runtime: &Handle,
    ) -> anyhow::Result<RunningLoop> {
        let Self {
            config,
            handle,
            stop,
            ..
        } = self;
        let owner = self.container_owner();

        // The engine driver, and everything else that uses the engine.
        let read_only_connections = match &engine {
            AnyEngine::Docker(docker) => Some(docker.provide_api(&config.socket)),
            AnyEngine::Demo(_) => None,
        };
        let services = self.engine_services(&engine, net, parts.dir.path());
        let bridges = engine.bridges(owner);
        let attachments = cluster_network::start_bridges(
            config,
            bridges.as_ref(),
            parts.router.clone(),
            stop.clone(),
        );
        let disk_space = disk_space::start(&engine, parts.dir.path(), handle.clone(), stop).await;
        self.watch_for_problems(&engine);

        let node_stats = NodeStats::start(
            owner.node,
            handle.clone(),
            engine.clone(),
            net.clone(),
            stop.clone(),
        );
        let (engine_sink, engine_events) = mpsc::channel(MAX_EVENTS);
        task::spawn(services.volumes.clone().watch());
        self.spawn_until_stop(services.crashes.clone().record());
        let deleter = Deleter::new(handle.clone(), services.volumes.clone(), &engine);
        task::spawn(stop.clone().run_until_cancelled_owned(deleter.run()));
        let engine = services.volumes.guard(engine);
        let engine = peer_engine::spawn(engine, owner, engine_sink, stop.clone());

        // The data plane of the published ports.
        let mesh_description = parts.data_plane.describe();
        let (mesh, mesh_events) = self
            .start_mesh(parts.data_plane, parts.router.as_ref(), net)
            .await?;

        // Diagnostics, which the dashboard and the API serve.
        let observers = self.observers(parts.trace);
        let probes = ProbeService::new(
            owner.node,
            handle.clone(),
            net.clone(),
            parts.router.clone(),
        );
        let doctor = self.doctor_service(net, mesh.clone());
        let refusals = RefusalService {
            agent: handle.clone(),
            net: net.clone(),
            mesh: mesh.clone(),
        };
        let components = Components {
            refusals,
            services,
            bridges,
            mesh,
            mesh_description,
            node_stats,
            probes,
            doctor,
        };

        // The dashboard.
        let sources = self.dashboard_sources(&components, &observers);
        let relay = Relay::new(handle.clone(), net.clone());
        let dashboard = dashboard::serve(
            config,
            self.addr,
            &parts.dir,
            sources,
            relay.clone(),
            stop.clone(),
        )
        .await?;
        let dashboard =
            dashboard.map(|server| dashboard::for_api(server, self.addr, handle.clone()));
        let dashboard_url = dashboard.as_ref().map(|dashboard| (dashboard.link)());

        // The API, on TCP, on the read-only sockets of tasks and on the agent's socket.
        let dependencies = self.api_dependencies(&components, &observers, net, dashboard);
        let backups = dependencies.backups.clone();
        components
            .services
            .volumes
            .start_standbys(dependencies.volumes.clone());
        let api = Api::for_agent(
            &config.api_config(),
            handle.clone(),
            dependencies,
            stop.clone(),
        );
        let tls_server = api_tls::start(
            config,
            self.addr,
            api.clone(),
            relay,
            handle.clone(),
            stop.clone(),
        )
        .await?;
        if let Some(connections) = read_only_connections {
            task::spawn(peer_api::read_only_socket::serve(api.clone(), connections));
        }

        // Backups and alerts.
        start_backups(backups);
        self.start_notifier(parts.dir.path());

        match api_socket {
            Some(api_socket) => api_socket.set_member(api),
            None => serve_api(config, api).await?,
        }

        let seed = seed::start(
            config,
            self.kind == StartKind::Restart,
            handle.clone(),
            net.clone(),
            stop.clone(),
        );

        // The event loop takes over.
        let drivers = Drivers {
            net: net.clone(),
            disk: parts.disk,
            engine,
            issuer: crate::issuer::IssuerTask::start(handle.clone(), stop),
            mesh: components.mesh.clone(),
            router: parts.router,
            bridges: components.bridges.clone(),
            streams: components.into_stream_handlers(tls_server),
            dir: parts.dir,
            address: parts.address,
            watchdog: crate::watchdog::WatchdogLink::start(
                config,
                handle.condition().problems().clone(),
            ),
        };
        let (machine_shutdown, shutdown_signals) = mpsc::channel(1);
        let inputs = Inputs {
            disk: parts.disk_events,
            net: Inbox::new(parts.net_events),
            engine: engine_events,
            mesh: mesh_events,
            network: parts.network_events,
            attachments,
            disk_space,
            seed,
            machine_shutdown: shutdown_signals,
            commands: parts.commands,
        };
        let first_start = self.kind != StartKind::Restart;
        let event_loop = EventLoop::new(
            parts.core,
            self.identity.clone(),
            self.clock.clone(),
            drivers,
            observers,
            first_start,
        );

        Ok(RunningLoop {
            task: runtime.spawn(event_loop.run(inputs, stop.clone())),
            machine_shutdown,
            dashboard_url,
        })
    }

    fn container_owner(&self) -> ContainerOwner {
        ContainerOwner {
            cluster: self.identity.cluster(),
            node: self.identity.node(),
        }
    }

    fn engine_services(&self, engine: &AnyEngine, net: &Net, data_dir: &Path) -> EngineServices {
        let Self {
            config,
            handle,
            stop,
            ..
        } = self;
        let owner = self.container_owner();
        let docker = match engine {
            AnyEngine::Docker(docker) => Some(docker.clone()),
            AnyEngine::Demo(_) => None,
        };

        EngineServices {
            logs: LogService::new(engine.clone(), owner, net.clone(), stop.clone()),
            crashes: CrashService::new(
                owner,
                handle.clone(),
                engine.clone(),
                net.clone(),
                data_dir.join(peer_identity::data_dir::CRASHES),
            ),
            volumes: VolumeService::new(
                owner.node,
                Volumes::new(engine.clone(), owner, data_dir),
                handle.clone(),
                net.clone(),
                stop.clone(),
            ),
            containers: ContainerService::new(
                config.api_config().engine,
                owner,
                handle.clone(),
                net.clone(),
                stop.clone(),
            ),
            forwards: ForwardService::new(engine.clone(), owner, handle.clone(), net.clone()),
            images: ImageService::new(
                owner.node,
                docker,
                handle.clone(),
                net.clone(),
                stop.clone(),
            ),
        }
    }

    /// Starts the checks whose findings become problems of this node.
    fn watch_for_problems(&self, engine: &AnyEngine) {
        let problems = self.handle.condition().problems();
        if let AnyEngine::Docker(docker) = engine {
            docker.report_problems_to(problems.clone());

            let node = self.identity.node();
            self.spawn_until_stop(crate::leftovers::watch(
                docker.clone(),
                node,
                self.handle.clone(),
            ));
        }

        self.spawn_until_stop(crate::open_files::watch(problems.clone()));
    }

    /// Starts the data plane of the published ports, and returns it with its events.
    async fn start_mesh(
        &self,
        selection: DataPlaneSelection,
        router: Option<&RouterHandle>,
        net: &Net,
    ) -> anyhow::Result<(Arc<dyn DataPlane>, mpsc::Receiver<MeshEvent>)> {
        if matches!(selection, DataPlaneSelection::Kernel(_)) {
            let problems = self.handle.condition().problems().clone();
            self.spawn_until_stop(data_plane::watch_firewall_backend(problems));
        }

        let holder = match router {
            Some(router) => router.hold_ports().await,
            None => SocketHolder::default(),
        };
        let (sink, events) = mpsc::channel(MAX_EVENTS);
        let tunnels = Arc::new(NetTunnels(net.clone()));
        let mesh = selection
            .start(
                self.config.publish_on,
                holder,
                tunnels,
                sink,
                self.stop.clone(),
            )
            .await?;
        Ok((mesh, events))
    }

    fn doctor_service(&self, net: &Net, mesh: Arc<dyn DataPlane>) -> DoctorService {
        DoctorService::new(
            self.identity.node(),
            self.handle.clone(),
            net.clone(),
            doctor::machine(&self.config, self.addr),
            mesh,
            self.config.publish_on,
        )
    }

    fn dashboard_sources(
        &self,
        components: &Components,
        observers: &Observers,
    ) -> DashboardSources {
        let services = &components.services;

        DashboardSources {
            agent: self.handle.clone(),
            counters: observers.counters.clone(),
            recorder: observers.metrics.clone(),
            events: observers.events.clone(),
            logs: Arc::new(services.logs.clone()),
            crashes: services.crashes.clone(),
            mesh: components.mesh.clone(),
            node_stats: components.node_stats.clone(),
            refusals: components.refusals.clone(),
            routers: Arc::new(components.probes.clone()),
            images: Arc::new(ImageResolver::new(
                self.config.api_config().engine,
                services.images.clone(),
            )),
        }
    }

    fn api_dependencies(
        &self,
        components: &Components,
        observers: &Observers,
        net: &Net,
        dashboard: Option<Dashboard>,
    ) -> ApiDependencies {
        let services = &components.services;
        let containers = Arc::new(services.containers.clone());
        let volumes = Coordinator::new(
            self.handle.clone(),
            Arc::new(services.volumes.clone()),
            self.stop.clone(),
        );
        let backups = BackupContext::new(
            volumes.clone(),
            containers.clone(),
            Some(services.images.clone()),
        );

        ApiDependencies {
            logs: Arc::new(services.logs.clone()),
            events: observers.events.clone(),
            dashboard,
            containers,
            forwards: Some(services.forwards.clone()),
            mesh: components.mesh.clone(),
            routers: Arc::new(components.probes.clone()),
            doctor: Arc::new(components.doctor.clone()),
            crashes: Some(services.crashes.clone()),
            node_stats: Some(components.node_stats.clone()),
            refusals: Some(components.refusals.clone()),
            volumes,
            backups,
            images: Some(services.images.clone()),
            net: Some(net.clone()),
            mesh_description: components.mesh_description.clone(),
            bridges: components.bridges.clone(),
        }
    }

    fn observers(&self, trace: Option<TraceWriter>) -> Observers {
        Observers {
            counters: Arc::new(NoticeCounters::default()),
            metrics: Arc::new(MetricsRecorder::default()),
            events: EventLog::default(),
            trace,
            condition: self.handle.condition().clone(),
        }
    }

    fn start_notifier(&self, data_dir: &Path) {
        let notifying =
            crate::notifier::run(self.handle.clone(), self.clock.clone(), data_dir.to_owned());
        self.spawn_until_stop(notifying);
    }

    /// Runs `work` in the background until it ends or the agent stops.
    fn spawn_until_stop(&self, work: impl Future<Output: Send + 'static> + Send + 'static) {
        task::spawn(self.stop.clone().run_until_cancelled_owned(work));
    }
}

/// Binds the configured Unix socket, and serves `api` on it in the background.
async fn serve_api(config: &AgentConfig, api: Arc<Api>) -> anyhow::Result<()> {
    let server = peer_api::bind(&config.api_config(), api).await?;
    task::spawn(async move {
        if let Err(error) = server.await {
            tracing::error!(%error, "the API server failed");
        }
    });
    Ok(())
}

/// Opens the mesh's tunnels on the transport.
struct NetTunnels(Net);

impl TunnelOpener for NetTunnels {
    fn open(&self, to: NodeId, addr: SocketAddr) -> TunnelFuture {
        let net = self.0.clone();
        Box::pin(async move { net.open_tunnel(to, addr).await.map_err(io::Error::other) })
    }
}
