//! Tests of stacks in a cluster that is restored from a backup.

use super::*;
use peer_model::cluster_backup::Backup;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

impl Fixture {
    fn backup(&self) -> Backup {
        self.query().backup().unwrap()
    }

    /// Replaces the cluster with one that is restored from its backup after `delay`.
    fn restore_after(&mut self, delay: Duration) {
        let mut backup = self.backup();
        // The new node of this fixture has the id of the former one.
        backup.nodes.clear();

        let mono = self.cluster.mono + delay;
        let values = restored_values(backup).unwrap();
        self.cluster = Cluster::founded_with(&[Role::Full], values, mono);
        self.engines = Engines::new(&self.cluster);
    }

    fn password(&self) -> String {
        self.query().stack_variables(STACK).unwrap().values["PASSWORD"].clone()
    }

    fn submit_password(&mut self, manifest: &Json, value: &str) -> u64 {
        let basis = Basis::Variables {
            files_of: self.query().stack(STACK).unwrap().files_of.unwrap(),
            values: password(value),
        };
        self.submit_as(manifest, basis).unwrap()
    }
}

/// Returns a stack that has a variable, and has deployed `web:1`.
fn deployed() -> Fixture {
    let mut fixture = Fixture::new();
    let values = password("first-password");
    let action = StackAction::SetVariables { version: 0, values };

    fixture.send(action).unwrap();
    fixture.deploy(&manifest(&[service("web", "web:1")]));
    fixture
}

#[test]
fn restored_stack_keeps_its_history_and_accepts_rollbacks_and_variables() {
    let mut fixture = deployed();
    let mut second = manifest(&[service("web", "web:2")]);
    second["Source"] = json!(format!("{}é manifest-text", "x".repeat(600 * 1024)));
    fixture.deploy(&second);
    let history = fixture.query().releases(STACK);
    let stored = fixture.query().release_manifest(STACK, 2).unwrap();

    fixture.restore_after(DAY);

    assert_eq!(fixture.query().releases(STACK), history);
    assert_eq!(fixture.query().release_manifest(STACK, 2), Ok(stored));
    assert_eq!(fixture.password(), "first-password");
    assert_eq!(fixture.cluster.store(0).min_protocol(), 3);
    for plaintext in ["first-password", "manifest-text"] {
        assert!(!fixture.cluster.disk_contains(0, plaintext), "{plaintext}");
    }

    assert_eq!(fixture.undo().summary.number, 3);
    assert_eq!(fixture.image("web"), "web:1");

    let number = fixture.submit_as(&second, Basis::Rollback(2)).unwrap();
    fixture.expect(number, ReleaseState::Succeeded);
    let number = fixture.submit_password(&second, "second-password");
    fixture.expect(number, ReleaseState::Succeeded);
    assert_eq!(fixture.image("web"), "web:2");
    assert_eq!(fixture.password(), "second-password");
}

#[test]
fn active_releases_are_restored_as_failed_and_can_be_undone() {
    let mut fixture = deployed();
    let stuck = manifest(&[unschedulable(service("web", "web:2"))]);
    let running = fixture.submit(&stuck).unwrap();
    fixture.run(1);
    let waiting = fixture.submit(&manifest(&[service("web", "web:3")]));

    fixture.restore_after(DAY);

    for (number, moment) in [(running, "during this"), (waiting.unwrap(), "before this")] {
        let summary = fixture.status(number).summary;
        assert_eq!(summary.state, ReleaseState::Failed);
        assert!(summary.error.contains(moment), "{}", summary.error);
    }
    assert_eq!(fixture.image("web"), "web:2");

    fixture.undo();
    assert_eq!(fixture.image("web"), "web:1");
}

#[test]
fn release_in_its_hook_is_restored_as_rolled_back_with_the_earlier_variables() {
    let mut fixture = deployed();
    let mut web = service("web", "web:2");
    web["Spec"]["Labels"][spec::PRE_START_LABEL] = json!(r#"["migrate"]"#);
    let number = fixture.submit_password(&manifest(&[web]), "second-password");
    fixture.run(2);

    fixture.restore_after(DAY);

    fixture.expect(number, ReleaseState::RolledBack);
    assert_eq!(fixture.image("web"), "web:1");
    assert_eq!(fixture.password(), "first-password");
}

#[test]
fn restored_preview_does_not_expire() {
    let mut fixture = Fixture::new();
    let preview = files("compose.yaml", false, Some(DAY));
    let stack = manifest(&[service("web", "web:1")]);
    let number = fixture.submit_as(&stack, preview).unwrap();
    fixture.expect(number, ReleaseState::Succeeded);

    fixture.restore_after(3 * DAY);

    let expires = fixture.cluster.store(0).stack(STACK).unwrap().expires;
    assert_eq!(expires, None);
    assert_eq!(fixture.cluster.service_names(0), ["shop_web"]);
}

#[test]
fn backup_of_a_large_history_omits_the_oldest_releases() {
    let mut fixture = Fixture::new();

    // The limit is shared between the stacks, so that these leave room for one more manifest.
    let stacks = 64;
    for number in 1..stacks {
        let values = password("other");
        let request = StackRequest {
            stack: format!("z{number}"),
            action: StackAction::SetVariables { version: 0, values },
        };
        fixture.cluster.request(0, request.into()).unwrap();
    }

    let mut stack = manifest(&[service("web", "web:1")]);
    stack["Source"] = json!("x".repeat(limits::MAX_BACKUP_HISTORY_BYTES / stacks * 2 / 3));
    for _ in 0..3 {
        fixture.deploy(&stack);
    }

    let releases = &fixture.backup().stacks[0].releases;
    let numbers = Vec::from_iter(releases.iter().map(|it| it.release.number));
    assert_eq!(numbers, [2, 3]);
}

#[test]
fn backup_with_an_invalid_stack_is_refused() {
    let valid = deployed().backup();
    let edits: [fn(&mut peer_model::cluster_backup::BackupStack); 5] = [
        |it| it.stack.last_release = 0,
        |it| it.stack.variables.as_mut().unwrap().0.clear(),
        |it| it.releases[0].release.stack = "other".to_owned(),
        |it| it.releases[0].release.phase = peer_model::stacks::Phase::Running,
        |it| it.releases[0].manifest.truncate(5),
    ];

    for edit in edits {
        let mut backup = valid.clone();
        edit(&mut backup.stacks[0]);

        let error = restored_values(backup).unwrap_err();
        assert!(error.to_string().ends_with(r#"stack "shop""#), "{error}");
    }
}

#[test]
fn restored_cluster_knows_the_owner_of_data_that_a_stack_has_left() {
    let mut fixture = Fixture::new();
    let mount = json!({"Type": "bind", "Source": "/srv/db", "Target": "/d"});
    let mut stack = manifest(&[super::data::with_mounts(service("db", "db:1"), &[mount])]);
    stack["Project"] = json!({"Remotes": ["git.test/a"]});
    fixture.deploy(&stack);
    fixture
        .send(StackAction::Remove { with_data: false })
        .unwrap();
    let leftovers = |it: &Fixture| Vec::from_iter(it.cluster.store(0).leftovers().cloned());
    let before = leftovers(&fixture);

    fixture.restore_after(DAY);

    assert_eq!(before.len(), 1);
    assert_eq!(leftovers(&fixture), before);
}
