//! Tests of the file format.

mod stacks;

use super::*;
use peer_model::audit::Actor;
use peer_model::cluster_backup::{
    BackupIngress, BackupObject, BackupRevision, BackupService, BackupTls, FormerNode,
};
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::https::{
    AcmeSettings, Certificate, CertificateChain, CertificateId, KeyGenerations,
};
use peer_model::ids::{ClusterId, NodeId, ServiceId};
use peer_model::networks::NetworkSettings;
use peer_model::nodes::Availability;
use peer_model::record::{Hlc, RevisionId, SwarmSettings};
use peer_model::secrets::ObjectKind;
use peer_model::services::Service;
use peer_model::services::rebalance::RebalancePolicy;
use peer_model::time::WallTime;
use peer_model::trust::sealed::Sealed;

const SPEC: &str = r#"{"Name":"web","TaskTemplate":{"ContainerSpec":{"Image":"nginx","Env":["A=1"]}},"EndpointSpec":{"Ports":[{"TargetPort":80,"PublishedPort":8080}]}}"#;

fn sample(secret: Vec<u8>) -> Backup {
    let cluster = ClusterId::from_u128(7);
    let node = NodeId::from_u128(9);
    let created = WallTime(1_000);
    let updated = WallTime(2_000);
    let object = |kind, name: &str, data| {
        let spec_json = format!(r#"{{"Name":"{name}"}}"#);
        BackupObject {
            kind,
            spec_json,
            data,
            created,
            updated,
        }
    };
    let id = RevisionId {
        hlc: Hlc::new(updated, 2),
        author: node,
    };
    let service = Service {
        id: ServiceId::from_name(cluster, "web"),
        name: "web".into(),
        created,
        updated,
        current: id,
        previous: Some(id),
        before_last_write: None,
        restored_run: None,
        owner: None,
        pre_start: None,
        restriction: None,
        blocked_revisions: Vec::new(),
        rejection: None,
        rolled_back: true,
        retired_ports: Vec::new(),
        ports: peer_model::spec::parse(SPEC).unwrap().ports,
    };
    let author = Some(Actor {
        client: "ann".into(),
        source: "192.0.2.1:4000".into(),
    });
    let revision = BackupRevision {
        id,
        spec_json: SPEC.into(),
        registry_auth: Some("auth".into()),
        created,
        author,
    };
    let former = FormerNode {
        hostname: "node1".into(),
        was_worker: true,
        name: "first".into(),
        availability: Availability::Drain,
        labels: [("zone".into(), "east".into())].into(),
        is_settled: false,
    };
    Backup {
        cluster,
        created: WallTime(3_000),
        network_settings: NetworkSettings {
            address_pools: vec!["10.1.0.0/16".parse().unwrap()],
            subnet_prefix_len: 22,
            encrypted: true,
            direct_ports: false,
        },
        swarm_settings: Some(SwarmSettings {
            spec_json: "{}".into(),
            data_path_port: 4_789,
        }),
        edge_settings: None,
        task_history: 6,
        rebalance_policy: RebalancePolicy::Even,
        ingress: BackupIngress::Custom(object(ObjectKind::Network, "edge", Vec::new())),
        objects: vec![
            object(ObjectKind::Secret, "password", secret),
            object(ObjectKind::Config, "motd", vec![0, 255]),
        ],
        services: vec![BackupService {
            service,
            revisions: vec![revision],
        }],
        nodes: [(node, former)].into(),
        volumes: [("data".into(), node)].into(),
        tls: BackupTls::default(),
        repositories: Vec::new(),
        receivers: Vec::new(),
        last_backups: Vec::new(),
        stacks: Vec::new(),
        leftovers: Vec::new(),
        api_port: None,
        maintenances: Vec::new(),
        had_autolock: false,
        images: Vec::new(),
    }
}

fn sample_with_certificate() -> Backup {
    let certificate = Certificate {
        id: CertificateId::Added("shop".into()),
        chain: CertificateChain {
            pem: "chain".into(),
            hosts: [HostName::parse("*.example.com").unwrap()].into(),
            serial: "0a".into(),
            not_before: WallTime(4_000),
            not_after: WallTime(5_000),
        },
        key: Sealed(b"key".to_vec()),
        key_generation: 1,
        stored: WallTime(4_500),
        issuance: None,
    };
    let settings = AcmeSettings {
        email: Some("ops@example.com".into()),
        directory: "https://ca.example".into(),
        ..AcmeSettings::default()
    };

    Backup {
        tls: BackupTls {
            settings: Some(settings),
            key_generations: KeyGenerations {
                site: 3,
                account: 2,
            },
            accounts: Vec::new(),
            certificates: vec![certificate],
        },
        ..sample(Vec::new())
    }
}

#[test]
fn plaintext_matches_golden_text() {
    let backup = sample(b"s3cret".to_vec());
    let plaintext = encode(&backup).unwrap();
    let with_tls = encode(&sample_with_certificate()).unwrap();
    peer_golden::check("backup.txt", |golden| {
        golden.text("version-1", str::from_utf8(&plaintext).unwrap());
        golden.text("version-1-tls", str::from_utf8(&with_tls).unwrap());
    });
    assert_eq!(decode(&plaintext), Ok(backup));
    assert_eq!(decode(&with_tls), Ok(sample_with_certificate()));
}

#[test]
fn plaintext_keeps_edge_settings() {
    let settings = EdgeSettings {
        trusted_proxies: vec!["2001:db8::/32".parse().unwrap()],
        ..EdgeSettings::default()
    };
    let backup = Backup {
        edge_settings: Some(settings),
        ..sample(Vec::new())
    };

    assert_eq!(decode(&encode(&backup).unwrap()), Ok(backup));
}

#[test]
fn each_recipient_decrypts_and_other_key_does_not() {
    let backup = sample(vec![1]);
    let [first, second, other] = [(); 3].map(|()| DecryptionKey::generate());
    let file = encrypt(&backup, &[first.1, second.1]).unwrap();
    assert_eq!(needs_passphrase(&file), Ok(false));
    assert_eq!(decrypt(&file, &first.0), Ok(backup.clone()));
    assert_eq!(decrypt(&file, &second.0), Ok(backup.clone()));
    assert_eq!(decrypt(&file, &other.0), Err(BackupError::WrongKey));
    assert_eq!(encrypt(&backup, &[]), Err(BackupError::RecipientCount));
}

#[test]
fn truncated_or_changed_file_is_rejected() {
    /// The size of a chunk of age with its tag.
    const CHUNK_BYTES: usize = 64 * 1024 + 16;
    let backup = sample(vec![7; 60_000]);
    let (key, recipient) = DecryptionKey::generate();
    let file = encrypt(&backup, &[recipient]).unwrap();
    let end_of_header = file.len() - encode(&backup).unwrap().len() - 2 * 16;
    for length in [
        0,
        10,
        end_of_header - 20,
        end_of_header,
        end_of_header + CHUNK_BYTES,
        file.len() - 1,
    ] {
        let error = decrypt(&file[..length], &key).unwrap_err();
        assert!(error.to_string().contains("truncated"), "{length}: {error}");
    }
    let mut changed = file.clone();
    changed[file.len() / 2] ^= 1;
    assert_eq!(decrypt(&changed, &key), Err(BackupError::Damaged));
}

#[test]
fn later_version_and_other_content_are_rejected_without_quoting_them() {
    let later = br#"{"format":"peer backup","version":5,"backup":{"new":1}}"#;
    assert_eq!(decode(later), Err(BackupError::UnsupportedVersion(5)));
    for plaintext in [
        "s3cret",
        r#"{"format":"peer backup","version":1,"backup":"s3cret"}"#,
    ] {
        let error = decode(plaintext.as_bytes()).unwrap_err();
        assert!(
            matches!(error, BackupError::Malformed { .. }) && !error.to_string().contains("s3cret"),
            "{error}"
        );
    }
}
