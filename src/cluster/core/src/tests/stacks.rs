//! Tests of releases on a cluster whose engines start every container. The simulator tests them
//! under faults, and with tasks that fail.

mod backup;
mod conditions;
mod data;
mod order;
mod restarts;
mod rollbacks;

use super::*;
use crate::features::stacks::draft::Draft;
use crate::state::io::StackError;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{ReleaseState, ReleaseStatus};
use peer_model::https::SecretText;
use peer_model::stacks::{
    Basis, Options, Provenance, ROTATED_LABEL, ReleaseId, StackAction, StackRequest, Submission,
    Variables,
};
use peer_model::trust::Role;
use serde_json::{Value as Json, json};

const STACK: &str = "shop";

/// Returns the entry of a manifest for the service `shop_KEY`.
fn service(key: &str, image: &str) -> Json {
    json!({
        "Key": key,
        "Spec": {
            "Name": format!("{STACK}_{key}"),
            "Labels": {spec::STACK_LABEL: STACK},
            "TaskTemplate": {"ContainerSpec": {"Image": image}},
            "UpdateConfig": {"Monitor": 1_000_000_000},
            "RollbackConfig": {"Monitor": 1_000_000_000},
        },
    })
}

fn with_port(mut service: Json, port: u16) -> Json {
    service["Spec"]["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": port}]});
    service
}

/// Makes a service's update last until its release has timed out.
fn unschedulable(mut service: Json) -> Json {
    service["Spec"]["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.labels.a == b"]});
    service
}

fn object(kind: &str, key: &str, content: &[u8]) -> Json {
    json!({
        "Kind": kind,
        "Key": key,
        "Name": format!("{STACK}_{key}"),
        "Spec": {"Labels": {spec::STACK_LABEL: STACK}, "Data": STANDARD.encode(content)},
    })
}

fn manifest(services: &[Json]) -> Json {
    json!({"Services": services})
}

/// Returns a stack whose service `web` mounts a secret with this content.
fn with_secret(content: &str) -> Json {
    let mut web = service("web", "web:1");
    web["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"] = json!([{
        "SecretName": "shop_key",
        "File": {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o444},
    }]);
    json!({"Services": [web], "Objects": [object("secret", "key", content.as_bytes())]})
}

fn files(name: &str, is_forced: bool, ttl: Option<Duration>) -> Basis {
    let provenance = Provenance {
        files: vec![name.to_owned()],
        ..Provenance::default()
    };
    Basis::Files {
        provenance,
        is_forced,
        ttl,
    }
}

fn password(value: &str) -> Variables {
    Variables::from([("PASSWORD".to_owned(), SecretText(value.to_owned()))])
}

struct Fixture {
    cluster: Cluster,
    engines: Engines,
    options: Options,
    last_id: u64,
}

impl Fixture {
    fn new() -> Self {
        let cluster = Cluster::new(&[Role::Full]);
        Self {
            engines: Engines::new(&cluster),
            cluster,
            options: Options {
                rolls_back: true,
                timeout: Some(Duration::from_secs(30)),
                ..Options::default()
            },
            last_id: 0,
        }
    }

    fn query(&self) -> Query<'_> {
        self.cluster.cores[0].query()
    }

    fn send(&mut self, action: StackAction) -> Reply {
        let stack = STACK.to_owned();
        self.cluster
            .request(0, StackRequest { stack, action }.into())
    }

    /// Returns the number of the release.
    fn submit_as(&mut self, manifest: &Json, basis: Basis) -> Result<u64, RequestError> {
        self.last_id += 1;
        let submission = Submission {
            id: ReleaseId(self.last_id),
            basis,
            variables_version: self.query().stack_variables(STACK)?.version,
            options: self.options,
        };
        let draft = Draft::new(serde_json::from_value(manifest.clone()).unwrap())?;

        let mut id = String::new();
        for request in draft.requests(STACK, submission)? {
            id = self.cluster.request(0, request)?.id;
        }
        Ok(id.split_once('.').unwrap().0.parse().unwrap())
    }

    fn submit(&mut self, manifest: &Json) -> Result<u64, RequestError> {
        self.submit_as(manifest, files("compose.yaml", false, None))
    }

    #[track_caller]
    fn deploy(&mut self, manifest: &Json) -> ReleaseStatus {
        let number = self.submit(manifest).unwrap();
        self.expect(number, ReleaseState::Succeeded)
    }

    #[track_caller]
    fn undo(&mut self) -> ReleaseStatus {
        let id = self.send(StackAction::Undo(self.options)).unwrap().id;
        let number = id.split_once('.').unwrap().0.parse().unwrap();
        self.expect(number, ReleaseState::Succeeded)
    }

    fn run(&mut self, seconds: u64) {
        self.engines
            .run(&mut self.cluster, Duration::from_secs(seconds));
    }

    /// Waits until a release has ended in `state`.
    #[track_caller]
    fn expect(&mut self, number: u64, state: ReleaseState) -> ReleaseStatus {
        for _ in 0..120 {
            if !self.status(number).summary.state.is_active() {
                break;
            }
            self.run(1);
        }

        let status = self.status(number);
        assert_eq!(status.summary.state, state, "{status:#?}");
        status
    }

    fn status(&self, number: u64) -> ReleaseStatus {
        self.query().release(STACK, number).unwrap()
    }

    fn id(&self, key: &str) -> ServiceId {
        ServiceId::from_name(self.cluster.cores[0].cluster.id, &format!("{STACK}_{key}"))
    }

    fn spec(&self, key: &str) -> &spec::ServiceSpec {
        let state = &self.cluster.cores[0].cluster;
        state.specs.current(self.id(key), &state.store).unwrap()
    }

    fn image(&self, key: &str) -> &str {
        &self.spec(key).task.container.image
    }

    fn mounted_secret(&self) -> &str {
        &self.spec("web").task.container.files[0].name
    }

    /// Edits the stored spec of a service, as `peer service update` does.
    fn update(&mut self, key: &str, edit: impl FnOnce(&str) -> String) {
        let id = self.id(key);
        let store = self.cluster.store(0);
        let revision = store.revision(id, store.service(id).unwrap().current);

        let request = Request::UpdateService {
            id,
            version: None,
            spec_json: edit(&revision.unwrap().spec_json),
            auth: None,
        };
        self.cluster.request(0, request).unwrap();
    }

    /// Replaces the first version of the secret, as `peer secret update` does.
    fn rotate_secret(&mut self) {
        let kind = ObjectKind::Secret;
        let cluster = self.cluster.cores[0].cluster.id;
        let labels = json!({peer_api_types::VERSION_OF_LABEL: "shop_key", ROTATED_LABEL: "true", spec::STACK_LABEL: STACK});

        let request = Request::RotateObject {
            kind,
            old: BTreeSet::from([ObjectId::from_name(cluster, kind, "shop_key")]),
            spec_json: json!({"Name": "shop_key.v2", "Labels": labels}).to_string(),
            data: b"rotated".to_vec(),
        };
        self.cluster.request(0, request).unwrap();
    }

    fn ordered_records(&self) -> Vec<peer_model::record::Record> {
        self.cluster.store(0).ordered_records().cloned().collect()
    }
}

#[test]
fn release_with_a_taken_port_is_refused_and_changes_nothing() {
    let mut fixture = Fixture::new();
    let other = Request::CreateService {
        spec_json: with_port(
            json!({"Spec": serde_json::from_str::<Json>(SPEC).unwrap()}),
            8080,
        )["Spec"]
            .to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };
    fixture.cluster.request(0, other).unwrap();
    let before = fixture.ordered_records();

    let mut stack = with_secret("one");
    let services = stack["Services"].as_array_mut().unwrap();
    services.push(with_port(service("api", "api:1"), 8080));
    let error = fixture.submit(&stack).unwrap_err().to_string();

    assert!(
        error.starts_with("services.api: ") && error.contains("8080"),
        "{error}"
    );
    assert_eq!(fixture.ordered_records(), before);
    assert_eq!(fixture.cluster.cores[0].cluster.specs.all().len(), 1);
}

#[test]
fn port_that_moves_between_services_is_released_first() {
    let mut fixture = Fixture::new();
    fixture.deploy(&manifest(&[
        service("a", "a:1"),
        with_port(service("b", "b:1"), 8080),
    ]));

    fixture.options.is_detached = true;
    let moved = manifest(&[with_port(service("a", "a:1"), 8080), service("b", "b:1")]);
    let number = fixture.submit(&moved).unwrap();

    let changes = fixture.expect(number, ReleaseState::Applied).changes;
    assert_eq!(
        Vec::from_iter(changes.iter().map(|it| &it.name)),
        ["shop_b", "shop_a"]
    );
}

#[test]
fn newer_release_waits_and_replaces_one_that_has_not_started() {
    let mut fixture = Fixture::new();
    let version = |web, api| manifest(&[service("web", web), service("api", api)]);
    fixture.deploy(&version("web:0", "api:0"));

    let running = fixture.submit(&version("web:1", "api:1")).unwrap();
    let replaced = fixture.submit(&version("web:2", "api:2")).unwrap();
    let last = fixture.submit(&version("web:3", "api:1")).unwrap();
    assert_eq!(fixture.status(last).waits_for, Some(running));

    fixture.expect(last, ReleaseState::Succeeded);
    fixture.expect(running, ReleaseState::Succeeded);
    assert!(
        fixture
            .expect(replaced, ReleaseState::Replaced)
            .changes
            .is_empty()
    );
    assert_eq!(
        [fixture.image("web"), fixture.image("api")],
        ["web:3", "api:1"]
    );
}

#[test]
fn stuck_release_without_timeout_ends_when_another_one_waits() {
    let mut fixture = Fixture::new();
    fixture.options.timeout = None;
    let stuck = fixture.submit(&manifest(&[unschedulable(service("web", "web:1"))]));
    fixture.run(60);
    assert_eq!(fixture.status(1).summary.state, ReleaseState::Running);

    fixture.deploy(&manifest(&[service("web", "web:1")]));

    let error = fixture
        .expect(stuck.unwrap(), ReleaseState::Failed)
        .summary
        .error;
    assert!(error.contains("release 2 waits"), "{error}");
}

#[test]
fn release_that_times_out_rolls_back_its_updates_and_prunes_nothing() {
    let mut fixture = Fixture::new();
    fixture.deploy(&manifest(&[
        service("web", "web:1"),
        service("old", "old:1"),
    ]));

    fixture.options.prunes = true;
    let stuck = manifest(&[
        service("web", "web:2"),
        unschedulable(service("new", "new:1")),
    ]);
    let number = fixture.submit(&stuck).unwrap();

    fixture.expect(number, ReleaseState::RolledBack);
    assert_eq!(
        [fixture.image("web"), fixture.image("old")],
        ["web:1", "old:1"]
    );
}

#[test]
fn cancelled_release_is_rolled_back() {
    let mut fixture = Fixture::new();
    fixture.deploy(&manifest(&[service("web", "web:1")]));
    let number = fixture
        .submit(&manifest(&[service("web", "web:2")]))
        .unwrap();

    fixture.send(StackAction::Cancel(Some(number))).unwrap();

    fixture.expect(number, ReleaseState::Cancelled);
    assert_eq!(fixture.image("web"), "web:1");
}

#[test]
fn release_outlasts_scaling_but_ends_after_another_update() {
    let mut fixture = Fixture::new();
    let number = fixture
        .submit(&manifest(&[service("web", "web:1")]))
        .unwrap();
    fixture.update("web", |json| spec::with_replicas(json, 2));
    fixture.expect(number, ReleaseState::Succeeded);

    let number = fixture
        .submit(&manifest(&[service("web", "web:2")]))
        .unwrap();
    fixture.update("web", |json| spec::with_image(json, "hotfix"));

    fixture.expect(number, ReleaseState::Overridden);
    assert_eq!(fixture.image("web"), "hotfix");
}

#[test]
fn undo_skips_an_unchanged_deploy_and_does_not_go_further_back_when_repeated() {
    let mut fixture = Fixture::new();
    for image in ["web:1", "web:2", "web:3", "web:3"] {
        fixture.deploy(&manifest(&[service("web", image)]));
    }

    fixture.undo();
    assert_eq!(fixture.image("web"), "web:2");
    assert_eq!(fixture.query().stack(STACK).unwrap().files_of, Some(2));

    assert!(fixture.undo().changes.is_empty());
    assert_eq!(fixture.image("web"), "web:2");
}

#[test]
fn undo_stops_the_running_release() {
    let mut fixture = Fixture::new();
    fixture.deploy(&manifest(&[service("web", "web:1")]));
    let stuck = fixture.submit(&manifest(&[unschedulable(service("web", "web:2"))]));

    fixture.undo();

    fixture.expect(stuck.unwrap(), ReleaseState::Cancelled);
    assert_eq!(fixture.image("web"), "web:1");
}

#[test]
fn rotated_secret_outlasts_its_unchanged_file_and_a_rollback_but_not_a_changed_file() {
    let mut fixture = Fixture::new();
    fixture.deploy(&with_secret("leaked"));
    let mut second = with_secret("leaked");
    second["Services"][0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = json!("web:2");
    fixture.deploy(&second);
    fixture.rotate_secret();

    assert!(fixture.deploy(&second).changes.is_empty());
    fixture.undo();
    assert_eq!(
        [fixture.image("web"), fixture.mounted_secret()],
        ["web:1", "shop_key.v2"]
    );

    fixture.deploy(&with_secret("new"));
    assert_eq!(fixture.mounted_secret(), "shop_key.v3");
}

#[test]
fn secret_of_a_rolled_back_release_is_not_used_by_the_next_one() {
    let mut fixture = Fixture::new();
    fixture.deploy(&with_secret("one"));
    let number = fixture.submit(&with_secret("two")).unwrap();
    fixture.send(StackAction::Cancel(None)).unwrap();
    fixture.expect(number, ReleaseState::Cancelled);

    assert!(fixture.deploy(&with_secret("one")).changes.is_empty());
    assert_eq!(fixture.mounted_secret(), "shop_key");
}

#[test]
fn deploy_from_other_files_needs_force() {
    let mut fixture = Fixture::new();
    let stack = manifest(&[service("web", "web:1")]);
    fixture.deploy(&stack);

    let error = fixture.submit_as(&stack, files("dev.yaml", false, None));
    assert!(
        error
            .unwrap_err()
            .to_string()
            .contains("deployed from compose.yaml")
    );
    fixture
        .submit_as(&stack, files("dev.yaml", true, None))
        .unwrap();
}

#[test]
fn removed_stack_with_a_volume_remembers_its_files() {
    let mut fixture = Fixture::new();
    let options = json!({ "Labels": { "com.docker.stack.namespace": STACK } });
    let mut db = service("db", "db:1");
    db["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([
        { "Type": "volume", "Source": "shop_db", "Target": "/data", "VolumeOptions": options }
    ]);
    let stack = manifest(&[db]);
    fixture.submit(&stack).unwrap();
    fixture.run(5);
    let with_data = false;
    fixture.send(StackAction::Remove { with_data }).unwrap();

    let error = fixture.submit_as(&stack, files("dev.yaml", false, None));

    let message = error.unwrap_err().to_string();
    assert!(message.contains("deployed from compose.yaml"), "{message}");
}

#[test]
fn removed_stack_with_variables_gets_no_lifetime() {
    let mut fixture = Fixture::new();
    let values = password("first-password");
    let action = StackAction::SetVariables { version: 0, values };
    fixture.send(action).unwrap();
    let stack = manifest(&[service("web", "web:1")]);
    fixture.deploy(&stack);
    let with_data = false;
    fixture.send(StackAction::Remove { with_data }).unwrap();

    let preview = files("compose.yaml", false, Some(Duration::from_secs(20)));

    let refusal = StackError::NoPreview(STACK.to_owned());
    assert_eq!(fixture.submit_as(&stack, preview), Err(refusal.into()));
}

#[test]
fn failed_change_of_variables_restores_them_and_stores_no_plaintext() {
    let mut fixture = Fixture::new();
    let values = password("first-password");
    fixture
        .send(StackAction::SetVariables { version: 0, values })
        .unwrap();
    fixture.deploy(&manifest(&[service("web", "web:1")]));

    let mut web = unschedulable(service("web", "web:1"));
    web["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["PASSWORD=second-password"]);
    let values = password("second-password");
    let number = fixture.submit_as(
        &manifest(&[web]),
        Basis::Variables {
            files_of: 1,
            values,
        },
    );
    assert!(!fixture.cluster.disk_contains(0, "-password"));

    fixture.expect(number.unwrap(), ReleaseState::RolledBack);
    let variables = fixture.query().stack_variables(STACK).unwrap();
    assert_eq!(variables.values["PASSWORD"], "first-password");
}

#[test]
fn failed_change_of_variables_restores_them_and_ends_the_waiting_deploy() {
    let mut fixture = Fixture::new();
    let values = password("good");
    let action = StackAction::SetVariables { version: 0, values };
    fixture.send(action).unwrap();
    fixture.deploy(&manifest(&[service("web", "web:1")]));

    let broken = manifest(&[unschedulable(service("web", "web:2"))]);
    let basis = Basis::Variables {
        files_of: 1,
        values: password("bad"),
    };
    let change = fixture.submit_as(&broken, basis).unwrap();
    let waiting = fixture.submit(&broken).unwrap();

    fixture.expect(change, ReleaseState::RolledBack);
    fixture.expect(waiting, ReleaseState::Failed);
    let variables = fixture.query().stack_variables(STACK).unwrap();
    assert_eq!(variables.values["PASSWORD"], "good");
}

#[test]
fn variables_stay_until_the_stack_is_removed_with_its_data() {
    let mut fixture = Fixture::new();
    let values = password("only copy");
    fixture
        .send(StackAction::SetVariables { version: 0, values })
        .unwrap();
    fixture.deploy(&with_secret("one"));

    fixture
        .send(StackAction::Remove { with_data: false })
        .unwrap();
    assert_eq!(
        fixture.query().stack_variables(STACK).unwrap().values.len(),
        1
    );
    assert_eq!(fixture.cluster.store(0).all_parts().count(), 0);
    assert_eq!(
        fixture.cluster.store(0).objects(ObjectKind::Secret).count(),
        0
    );

    fixture
        .send(StackAction::Remove { with_data: true })
        .unwrap();
    assert_eq!(fixture.query().stacks(), []);
}

#[test]
fn preview_expires_but_an_existing_stack_gets_no_lifetime() {
    let mut fixture = Fixture::new();
    let stack = manifest(&[service("web", "web:1")]);
    let preview = || files("compose.yaml", false, Some(Duration::from_secs(20)));

    fixture.submit_as(&stack, preview()).unwrap();
    fixture.run(19);
    assert_eq!(fixture.cluster.service_names(0), ["shop_web"]);
    fixture.run(2);
    assert_eq!(fixture.query().stacks(), []);

    fixture.run(10);
    fixture.deploy(&stack);
    let refusal = StackError::NoPreview(STACK.to_owned());
    assert_eq!(fixture.submit_as(&stack, preview()), Err(refusal.into()));
}

#[test]
fn history_keeps_the_last_success_however_many_releases_follow() {
    let mut fixture = Fixture::new();
    fixture.deploy(&manifest(&[service("web", "web:1")]));
    for _ in 0..limits::MAX_RELEASES + 5 {
        fixture
            .submit(&manifest(&[service("web", "web:2")]))
            .unwrap();
    }

    let releases = fixture.query().releases(STACK);
    assert_eq!(
        Vec::from_iter(releases.iter().take(3).map(|it| it.number)),
        [1, 2, 7]
    );
}

/// A usual stack has ten services and ten secrets or configs.
#[test]
fn stack_of_ten_times_the_usual_size_may_exceed_one_entry() {
    let mut fixture = Fixture::new();
    let content = vec![b'x'; 40 * 1024];
    let stack = json!({
        "Services": Vec::from_iter((0..100).map(|n| service(&format!("s{n}"), "web:1"))),
        "Objects": Vec::from_iter((0..100).map(|n| object("config", &format!("c{n}"), &content))),
    });
    assert!(100 * content.len() > limits::MAX_ENTRY_BYTES);

    assert_eq!(fixture.deploy(&stack).changes.len(), 200);
    assert_eq!(fixture.deploy(&stack).changes.len(), 0);

    // Only the two manifests remain.
    assert_eq!(fixture.cluster.store(0).all_parts().count(), 2);
}
