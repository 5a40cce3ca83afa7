use super::VolumeAccess::{Exclusive, Follower, Shared};
use super::*;
use crate::spec::SpecError;
use crate::spec::parse_with_warnings;
use peer_api_types::Warning;
use serde_json::Value;
use serde_json::json;

const DIRECTORY: &str = "host-directory.srv.db";

fn try_parse(
    replicas: u32,
    mounts: &[Value],
    labels: &[&str],
) -> Result<(ServiceSpec, Vec<Warning>), SpecError> {
    let labels = labels.iter().map(|label| label.split_once('=').unwrap());
    let spec = json!({
        "Name": "db",
        "Labels": Value::from_iter(labels),
        "Mode": {"Replicated": {"Replicas": replicas}},
        "TaskTemplate": {"ContainerSpec": {"Image": "db", "Mounts": mounts}},
        "UpdateConfig": {"Order": "start-first"},
    });
    parse_with_warnings(&spec.to_string())
}

fn parse(replicas: u32, mounts: &[Value], labels: &[&str]) -> ServiceSpec {
    try_parse(replicas, mounts, labels).unwrap().0
}

fn volume(source: &str) -> Value {
    json!({"Type": "volume", "Source": source, "Target": "/d"})
}

fn with_options(options: Value) -> Value {
    let mut mount = volume("data");
    mount["VolumeOptions"] = options;
    mount
}

fn driver(options: Value) -> Value {
    with_options(json!({"DriverConfig": {"Name": "local", "Options": options}}))
}

fn bind(path: &str) -> Value {
    json!({"Type": "bind", "Source": path, "Target": format!("/d{path}")})
}

fn read_only(mut mount: Value) -> Value {
    mount["ReadOnly"] = json!(true);
    mount
}

fn bound(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn mount_is_claimed_by_its_storage_the_replicas_and_the_labels() {
    let none: &[&str] = &[];
    let shared: &[&str] = &["peer.volume.shared=true"];
    let stateless: &[&str] = &["peer.stateless=true"];
    let host_path = driver(json!({"type": "none", "o": "bind", "device": "/srv"}));
    let cache = with_options(json!({"Labels": {STATELESS_LABEL: "true"}}));
    let plugin = with_options(json!({"DriverConfig": {"Name": "rexray/ebs"}}));

    for (replicas, mount, labels, expected) in [
        (1, volume("data"), none, Some(("data", Exclusive))),
        (
            0,
            volume("{{.Service.Name}}-a"),
            none,
            Some(("db-a", Exclusive)),
        ),
        (
            3,
            volume("a-{{.Task.Slot}}"),
            none,
            Some(("a-2", Exclusive)),
        ),
        (1, host_path, none, Some(("data", Exclusive))),
        (1, bind("/srv/db/"), none, Some((DIRECTORY, Exclusive))),
        (3, volume("data"), shared, Some(("data", Shared))),
        (1, bind("/srv/db"), shared, Some((DIRECTORY, Shared))),
        (3, read_only(volume("data")), none, Some(("data", Follower))),
        (1, bind("/srv/db"), stateless, Some((DIRECTORY, Follower))),
        (3, volume("data"), none, None),
        (1, volume("a-{{.Node.Hostname}}"), none, None),
        (1, volume("a-{{.Task.ID}}"), none, None),
        (1, cache, none, None),
        (1, plugin, none, None),
        (
            1,
            driver(json!({"type": "nfs4", "device": "nas:/a"})),
            none,
            None,
        ),
        (
            1,
            driver(json!({"type": "other", "o": "addr=nas"})),
            none,
            None,
        ),
        (
            1,
            driver(json!({"type": "tmpfs", "device": "tmpfs"})),
            none,
            None,
        ),
        (1, bind("/var/run/docker.sock"), none, None),
        (1, bind("/etc/localtime"), none, None),
    ] {
        let spec = parse(replicas, std::slice::from_ref(&mount), labels);
        let claims = spec.volume_claims(&spec, PublicId::from_u128(1), Slot::Replica(2));

        let found = claims
            .first()
            .map(|claim| (claim.name.as_str(), claim.access));
        assert_eq!(found, expected, "{replicas} replicas, {mount}, {labels:?}");
    }
}

#[test]
fn directory_inside_a_claimed_directory_is_not_claimed_again() {
    let mounts = [bind("/srv/db/wal"), bind("/srv/db"), bind("/srv/db2")];
    let claims = parse(1, &mounts, &[]).sample_volume_claims();

    let names = Vec::from_iter(claims.iter().map(|claim| claim.name.as_str()));
    assert_eq!(names, [DIRECTORY, "host-directory.srv.db2"]);
}

#[test]
fn anonymous_volumes_are_claimed_only_by_one_task_whose_data_matters() {
    let bindings = bound(&["db.anonymous.d", "db.anonymous.old", "db2.anonymous.d"]);
    let names = |replicas, mounts: &[Value], labels: &[&str]| {
        let spec = parse(replicas, mounts, labels);
        let reported = ["/new".to_owned()];
        let service = PublicId::from_u128(1);

        let claims = spec.all_claims(&spec, service, Slot::Replica(1), &bindings, &reported);
        Vec::from_iter(claims.into_iter().map(|claim| claim.name)).join(" ")
    };

    let all = "db.anonymous.d db.anonymous.new db.anonymous.old";
    assert_eq!(names(1, &[], &[]), all);
    assert_eq!(names(1, &[volume("")], &[]), all);
    assert_eq!(
        names(1, &[volume("data")], &[]),
        "data db.anonymous.new db.anonymous.old"
    );

    assert_eq!(names(2, &[], &[]), "");
    assert_eq!(names(1, &[], &["peer.stateless=true"]), "");
    assert_eq!(names(1, &[], &["peer.canary=10"]), "");
}

#[test]
fn only_writer_of_a_remote_volume_runs_at_most_once_and_stops_first() {
    let nfs = driver(json!({"type": "nfs", "o": "addr=nas"}));

    for (mount, labels, expected) in [
        (nfs.clone(), &[][..], true),
        (nfs.clone(), &["peer.volume.shared=true"], false),
        (read_only(nfs), &[], false),
    ] {
        let (spec, warnings) = try_parse(1, &[mount], labels).unwrap();

        assert_eq!(
            spec.task.container.stop_after_disconnect.is_some(),
            expected
        );
        assert_eq!(warnings.len(), usize::from(expected), "{warnings:?}");
    }
}

/// The leader refuses a change to these specs, but an earlier release has stored them.
#[test]
fn specs_with_several_writers_still_parse() {
    let spec = parse(2, &[bind("/srv/db")], &[]);
    assert_eq!(spec.unbound_data(), Some("/srv/db"));

    for mount in [bind("/srv/db"), driver(json!({"type": "nfs"}))] {
        let spec = parse(1, &[mount], &["peer.canary=10"]);
        assert!(spec.canary_obstacle().is_some());
    }
}

#[test]
fn service_is_stateless_by_its_mounts_or_its_label_unless_it_follows_a_binding() {
    let none: &[&str] = &[];
    let stateless: &[&str] = &["peer.stateless=true"];
    let socket = bind("/var/run/docker.sock");

    for (replicas, mount, labels, expected) in [
        (2, socket.clone(), none, true),
        (2, socket.clone(), &["peer.stateless=false"], false),
        (1, socket, none, false),
        (2, bind("/srv/db"), none, false),
        (1, bind("/srv/db"), stateless, true),
        (2, read_only(bind("/srv/db")), none, true),
        (2, driver(json!({"type": "nfs"})), none, false),
        (2, volume(""), none, false),
        (2, json!({"Type": "tmpfs", "Target": "/d"}), none, true),
        (2, read_only(volume("bound")), none, false),
        (1, volume("bound"), stateless, false),
    ] {
        let spec = parse(replicas, std::slice::from_ref(&mount), labels);
        assert_eq!(
            spec.is_stateless(&bound(&["bound"])),
            expected,
            "{replicas} replicas, {mount}, {labels:?}"
        );
    }
}

#[test]
fn label_that_is_not_a_boolean_is_rejected() {
    let error = try_parse(1, &[], &["peer.stateless=yes"]).unwrap_err();
    assert_eq!(
        error.to_string(),
        r#"Labels.peer.stateless: "yes": expected true or false"#
    );
}
