//! Tests of the specs that one-off tasks derive from their service.

use super::*;
use crate::spec::{Mode, parse};

const OWNER: PublicId = PublicId::from_u128(7);
const JOB: PublicId = PublicId::from_u128(8);

fn owner(replicas: u32, volume: &str) -> Value {
    json!({
        "Name": "web",
        "Labels": {"team": "shop", "peer.pre-start": "migrate"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "web:2",
                "Command": ["entrypoint"],
                "Args": ["serve"],
                "Env": ["A=1", "B=2"],
                "Mounts": [
                    {"Type": "volume", "Source": volume, "Target": "/data"},
                    {"Type": "tmpfs", "Target": "/tmp"},
                ],
            },
        },
        "Mode": {"Replicated": {"Replicas": replicas}},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]},
    })
}

fn derive(one_off: &OneOff, owner: &Value) -> ServiceSpec {
    let text = owner.to_string();
    parse(&one_off.job_spec(&text, &parse(&text).unwrap(), OWNER)).unwrap()
}

#[test]
fn job_runs_command_once_without_ports_or_hook() {
    let one_off = OneOff {
        command: vec!["migrate".into()],
        environment: vec!["A=3".into()],
        ..OneOff::default()
    };
    let job = derive(&one_off, &owner(3, "data"));

    assert!(matches!(job.mode, Mode::ReplicatedJob { total: 1, .. }));
    assert!(job.task.restart.never_restarts());
    assert!(job.ports.is_empty());
    assert_eq!(job.pre_start, None);
    assert_eq!(job.labels["team"], "shop");

    let container = &job.task.container;
    assert_eq!(container.image, "web:2");
    assert_eq!(container.command, ["entrypoint"]);
    assert_eq!(container.args, ["migrate"]);
    assert_eq!(container.env, ["B=2", "A=3"]);
}

#[test]
fn other_image_gets_neither_entrypoint_nor_credentials_of_owner() {
    let one_off = OneOff {
        image: Some("registry.example.com/tool".into()),
        ..OneOff::default()
    };
    let owner = owner(1, "data");

    assert!(derive(&one_off, &owner).task.container.command.is_empty());
    assert!(!one_off.uses_registry_of(&parse(&owner.to_string()).unwrap()));
}

#[test]
fn job_binds_same_volumes_as_first_replica() {
    let unbound = std::collections::BTreeSet::new();
    for (replicas, volume, count) in [
        (1, "data", 1),
        (3, "data", 0),
        (3, "data-{{.Task.Slot}}", 1),
        (1, "data-{{.Service.ID}}", 1),
    ] {
        let owner = owner(replicas, volume);
        let owner_spec = parse(&owner.to_string()).unwrap();
        let expected = owner_spec.exclusive_volumes(OWNER, Slot::Replica(1), &unbound);
        assert_eq!(expected.len(), count, "{replicas} with {volume}");

        let job = derive(&OneOff::default(), &owner);
        assert_eq!(job.exclusive_volumes(JOB, ONE_OFF_SLOT, &unbound), expected);
    }
}

#[test]
fn job_has_anonymous_volumes_of_owner_unless_it_runs_another_program() {
    let other_image = OneOff {
        image: Some("tool".into()),
        ..OneOff::default()
    };
    let keeps =
        |one_off, replicas| derive(one_off, &owner(replicas, "data")).keeps_anonymous_volumes();

    let same_image = OneOff::default();
    assert!(keeps(&same_image, 1));
    assert!(!keeps(&same_image, 2));
    assert!(!keeps(&other_image, 1));
}

#[test]
fn job_without_volumes_keeps_other_mounts() {
    let one_off = OneOff {
        without_volumes: true,
        ..OneOff::default()
    };
    let mounts = derive(&one_off, &owner(1, "data")).task.container.mounts;

    assert_eq!(mounts.len(), 1);
    assert_eq!(mounts[0].target, "/tmp");
}
