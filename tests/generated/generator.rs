//! Random projects, and random edits of them.
//!
//! Each choice is independent of the others, so the generator also writes files that peer must
//! refuse. The weights keep those a minority.

use super::SECRET_PREFIX;
use super::project::{
    Environment, EnvironmentKind, Image, Mode, Mount, Project, Service, ServiceOption, Sharing,
    Source, SourceKind,
};
use super::rng::Rng;

const TARGETS: [&str; 3] = ["/data", "/files", "/uploads"];
const PRIVATE_FILES: [&str; 5] = [".env", ".env.staging", ".env.preview", "key.txt", "notes"];

/// The options, each with the chance in 1000 that a new service has it.
const OPTIONS: [(ServiceOption, u32); 17] = [
    (ServiceOption::Stateless, 80),
    (ServiceOption::SharedVolumes, 350),
    (ServiceOption::StartFirst, 80),
    (ServiceOption::NoRestart, 50),
    (ServiceOption::Route, 500),
    (ServiceOption::RouteGuard, 300),
    (ServiceOption::Hook, 150),
    (ServiceOption::Dump, 200),
    (ServiceOption::DumpVolume, 700),
    (ServiceOption::Secret, 250),
    (ServiceOption::EnvFile, 200),
    (ServiceOption::PasswordInEnvironment, 400),
    (ServiceOption::TokenInEnvironment, 600),
    (ServiceOption::TokenInCommand, 120),
    (ServiceOption::TokenInHealthCheck, 80),
    (ServiceOption::TokenInHook, 400),
    (ServiceOption::TokenInLabel, 40),
];

#[derive(Debug, Clone, Copy)]
enum Edit {
    ChangeCommand,
    ChangeImage,
    Scale,
    ToggleOption,
    ToggleGuard,
    AddService,
    RemoveService,
    RestoreService,
    RenameService,
    AddMount,
    RemoveMount,
    ReplaceSource,
    MoveMount,
    ToggleReadOnly,
    RotateSecrets,
}

const EDITS: [(Edit, u64); 15] = [
    (Edit::ChangeCommand, 5),
    (Edit::ChangeImage, 6),
    (Edit::Scale, 2),
    (Edit::ToggleOption, 4),
    (Edit::ToggleGuard, 3),
    (Edit::AddService, 2),
    (Edit::RemoveService, 2),
    (Edit::RestoreService, 2),
    (Edit::RenameService, 2),
    (Edit::AddMount, 2),
    (Edit::RemoveMount, 1),
    (Edit::ReplaceSource, 2),
    (Edit::MoveMount, 1),
    (Edit::ToggleReadOnly, 1),
    (Edit::RotateSecrets, 2),
];

/// The source of all random choices of one sequence.
pub struct Generator {
    pub rng: Rng,
    seed: u64,
    has_real_engines: bool,
    last_number: u64,
    /// All sources that a mount has had.
    sources: Vec<Source>,
    removed_services: Vec<Service>,
}

impl Generator {
    pub fn new(seed: u64, has_real_engines: bool) -> Self {
        Self {
            rng: Rng::for_purpose(seed, "projects"),
            seed,
            has_real_engines,
            last_number: 0,
            sources: Vec::new(),
            removed_services: Vec::new(),
        }
    }

    /// Returns one of `choices`, each with a probability in proportion to its weight.
    pub fn choose<T: Copy>(&mut self, choices: &[(T, u64)]) -> T {
        let total = choices.iter().map(|(_, weight)| weight).sum();
        let mut rest = self.rng.below(total);

        for (choice, weight) in choices {
            if rest < *weight {
                return *choice;
            }
            rest -= weight;
        }
        unreachable!("all weights are 0")
    }

    /// Returns a secret value that no sequence has had.
    pub fn secret_value(&mut self) -> String {
        let number = self.next_number();
        format!("{SECRET_PREFIX}{}x{number}z", self.seed)
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn project(&mut self) -> Project {
        let name = format!("p{}", self.seed);
        let environments = vec![
            self.environment(EnvironmentKind::Production, name.clone()),
            self.environment(EnvironmentKind::Staging, format!("{name}-staging")),
            self.environment(EnvironmentKind::Preview, format!("{name}-pr-1")),
        ];

        let count = self.choose(&[(1, 3), (2, 4), (3, 1)]);
        let mut services = Vec::from_iter((0..count).map(|_| self.service()));
        if self.rng.permille(150) {
            services.push(self.job());
        }

        let mut unbuilt_files = PRIVATE_FILES.to_vec();
        if self.rng.permille(300) {
            unbuilt_files.remove(self.rng.index(PRIVATE_FILES.len()));
        }

        Project {
            name,
            services,
            environments,
            key: self.secret_value(),
            private_note: self.secret_value(),
            unbuilt_files,
            version: 0,
        }
    }

    fn environment(&mut self, kind: EnvironmentKind, stack: String) -> Environment {
        let sharing = match kind {
            EnvironmentKind::Production => Sharing::Unstated,
            _ => self.choose(&[
                (Sharing::Unstated, 3),
                (Sharing::Separate, 3),
                (Sharing::Declared, 1),
            ]),
        };

        Environment {
            kind,
            stack,
            sharing,
            password: self.secret_value(),
        }
    }

    fn service(&mut self) -> Service {
        let mut service = Service {
            name: format!("app{}", self.next_number()),
            image: self.image(),
            mode: Mode::Replicated(1),
            mounts: Vec::new(),
            options: Vec::new(),
            revision: self.next_number(),
        };

        for (option, chance) in OPTIONS {
            if self.rng.permille(chance) {
                service.options.push(option);
            }
        }
        for _ in 0..self.choose(&[(0, 2), (1, 5), (2, 3)]) {
            self.add_mount(&mut service);
        }

        let allows_replicas = service.mounts.is_empty()
            || service.has(ServiceOption::SharedVolumes)
            || service.has(ServiceOption::Stateless);
        if self.rng.permille(if allows_replicas { 300 } else { 50 }) {
            service.mode = Mode::Replicated(2);
        }
        service
    }

    fn job(&mut self) -> Service {
        Service {
            name: format!("job{}", self.next_number()),
            image: Image::Script,
            mode: Mode::Job,
            mounts: Vec::new(),
            options: Vec::new(),
            revision: self.next_number(),
        }
    }

    fn image(&mut self) -> Image {
        self.choose(&[
            (Image::First, 3),
            (Image::Second, 3),
            (Image::WithVolume, 2),
            (Image::Built, 4 * u64::from(self.has_real_engines)),
        ])
    }

    fn add_mount(&mut self, service: &mut Service) {
        let source = self.source(service);
        let target = match source.kind {
            SourceKind::WholeProject => "/app",
            _ => TARGETS[self.rng.index(TARGETS.len())],
        };
        let is_read_only = match source.kind {
            SourceKind::AnonymousVolume => false,
            kind if kind.has_local_files() => self.rng.permille(400),
            _ => self.rng.permille(60),
        };

        if service.mounts.iter().all(|mount| mount.target != target) {
            service.mounts.push(Mount {
                source,
                target,
                is_read_only,
            });
        }
    }

    /// Returns a new source, or sometimes one that a mount has had.
    fn source(&mut self, service: &Service) -> Source {
        if self.rng.permille(150)
            && let Some(source) = self.rng.pick(&self.sources)
        {
            return *source;
        }

        let folder_weight = 2 * u64::from(self.has_real_engines);
        let project_weight = 12 * u64::from(service.image == Image::Built);
        let kind = self.choose(&[
            (SourceKind::Volume, 6),
            (SourceKind::NamedVolume, 2),
            (SourceKind::ExternalVolume, 1),
            (SourceKind::AnonymousVolume, 3),
            (SourceKind::HostDirectory, 3),
            (SourceKind::MissingFolder, 2),
            (SourceKind::TrackedFolder, folder_weight),
            (SourceKind::IgnoredFolder, folder_weight),
            (SourceKind::WholeProject, project_weight),
        ]);

        let number = self.next_number();
        let source = Source { kind, number };
        self.sources.push(source);
        source
    }

    /// Makes up to three edits. An edit that does not apply to the project changes nothing.
    pub fn edit(&mut self, project: &mut Project) {
        for _ in 0..self.choose(&[(0, 1), (1, 5), (2, 4), (3, 2)]) {
            let edit = self.choose(&EDITS);
            self.edit_project(edit, project);
        }
    }

    fn edit_project(&mut self, edit: Edit, project: &mut Project) {
        let services = &mut project.services;
        let index = self.rng.index(services.len());

        match edit {
            Edit::AddService => services.push(self.service()),
            Edit::RemoveService if services.len() > 1 => {
                self.removed_services.push(services.remove(index));
            }
            Edit::RestoreService => {
                // The removal may have been refused.
                if let Some(service) = self.removed_services.pop()
                    && services.iter().all(|other| other.name != service.name)
                {
                    services.push(service);
                }
            }
            Edit::RotateSecrets => {
                project.key = self.secret_value();
                for environment in &mut project.environments {
                    environment.password = self.secret_value();
                }
            }
            Edit::ChangeImage if services[index].image == Image::Built => project.version += 1,
            _ if services[index].mode == Mode::Job => services[index].revision = self.next_number(),
            _ => self.edit_service(edit, &mut services[index]),
        }
    }

    fn edit_service(&mut self, edit: Edit, service: &mut Service) {
        match edit {
            Edit::ChangeCommand => service.revision = self.next_number(),
            Edit::ChangeImage => service.image = self.image(),
            Edit::Scale if service.mode == Mode::Replicated(1) => {
                service.mode = Mode::Replicated(2);
            }
            Edit::Scale => service.mode = Mode::Replicated(1),
            Edit::ToggleGuard => toggle(service, ServiceOption::RouteGuard),
            Edit::ToggleOption => {
                // A service that becomes stateless gives up its data, so no oracle could check it.
                let (option, _) = OPTIONS[self.rng.index(OPTIONS.len())];
                if option != ServiceOption::Stateless {
                    toggle(service, option);
                }
            }
            Edit::RenameService => {
                service.name = format!("app{}", self.next_number());
                if self.rng.permille(500) {
                    service.image = self.image();
                }
            }
            Edit::AddMount => self.add_mount(service),
            _ if service.mounts.is_empty() => {}
            _ => self.edit_mount(edit, service),
        }
    }

    fn edit_mount(&mut self, edit: Edit, service: &mut Service) {
        let index = self.rng.index(service.mounts.len());

        match edit {
            Edit::RemoveMount => {
                service.mounts.remove(index);
            }
            Edit::ReplaceSource => service.mounts[index].source = self.source(service),
            Edit::MoveMount => {
                let target = TARGETS[self.rng.index(TARGETS.len())];
                if service.mounts.iter().all(|mount| mount.target != target) {
                    service.mounts[index].target = target;
                }
            }
            Edit::ToggleReadOnly => service.mounts[index].is_read_only ^= true,
            _ => {}
        }
    }
}

fn toggle(service: &mut Service, option: ServiceOption) {
    if service.has(option) {
        service.options.retain(|other| *other != option);
    } else {
        service.options.push(option);
    }
}
