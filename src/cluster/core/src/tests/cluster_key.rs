//! Tests of grants and rotations of the cluster key among three full nodes.

use super::cluster::{id, secrets};
use super::*;
use crate::state::cluster::keys::ClusterKeys;
use peer_crypto::SealError;
use peer_model::trust::Role::{Full, Worker};
use peer_model::trust::sealed::Sealed;

fn seal(cluster: &mut Cluster, i: usize) -> Sealed {
    let keys = &mut cluster.cores[i].cluster.keys;
    keys.seal(b"test", b"value").unwrap()
}

fn opens(cluster: &Cluster, i: usize, sealed: &Sealed) -> bool {
    let keyring = cluster.cores[i].query().keyring();
    keyring.open(b"test", sealed).is_ok()
}

/// Opens a value with every grant for node `i` in `store`, whatever that node's role is.
fn open_with_grants(i: usize, store: &peer_store::Store, sealed: &Sealed) -> Result<(), SealError> {
    let mut keys = ClusterKeys::new(id(i), &secrets(i));
    keys.refresh(store, Full);
    keys.keyring().open(b"test", sealed).map(|_| ())
}

#[test]
fn removal_makes_a_key_current_that_the_removed_node_lacks() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let old = seal(&mut cluster, 2);
    assert_eq!(open_with_grants(2, cluster.store(0), &old), Ok(()));

    let removal = Request::RemoveNode {
        id: id(2),
        force: true,
    };
    cluster.request(1, removal).unwrap();
    let new = seal(&mut cluster, 1);

    for i in [0, 1] {
        assert!(opens(&cluster, i, &old) && opens(&cluster, i, &new));
    }
    let store = cluster.store(0);
    assert_eq!(store.cluster_keys().count(), 1);
    assert_eq!(store.key_grants().count(), 0);
    assert_eq!(open_with_grants(2, store, &new), Err(SealError::NoKey));
}

#[test]
fn demoted_node_drops_its_keys_and_gets_all_keys_when_promoted() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let old = seal(&mut cluster, 2);

    cluster.set_role(0, 2, Worker).unwrap();
    let new = seal(&mut cluster, 0);
    cluster.run_until(Cluster::has_converged);
    assert_eq!(cluster.cores[2].query().keyring().ids(), BTreeSet::new());
    assert_eq!(
        open_with_grants(2, cluster.store(0), &new),
        Err(SealError::NoKey)
    );

    cluster.set_role(0, 2, Full).unwrap();
    cluster.run_until(Cluster::has_converged);
    assert!(opens(&cluster, 2, &old) && opens(&cluster, 2, &new));
}

#[test]
fn new_key_is_not_current_without_a_majority() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let old = seal(&mut cluster, 0);

    // The recent barrier lets the isolated leader append the entry.
    cluster.request(0, create_service("web")).unwrap();
    cluster.isolate(&[0]);
    cluster.start(0, Request::RotateClusterKey, RequestOptions::default());
    cluster.request(1, Request::RotateClusterKey).unwrap();
    let new = seal(&mut cluster, 1);
    assert_eq!(cluster.cores[0].query().key_generation(), 1);

    cluster.cut.clear();
    cluster.run_until(Cluster::has_converged);
    for i in 0..3 {
        assert!(opens(&cluster, i, &old) && opens(&cluster, i, &new));
    }
}

#[test]
fn node_that_missed_several_rotations_gets_all_keys() {
    let mut cluster = Cluster::new(&[Full; 3]);
    cluster.stopped.insert(2);

    let mut values = Vec::new();
    for _ in 0..3 {
        values.push(seal(&mut cluster, 0));
        cluster.request(0, Request::RotateClusterKey).unwrap();
    }
    cluster.restart(2);
    cluster.run_until(Cluster::has_converged);

    assert!(values.iter().all(|value| opens(&cluster, 2, value)));
}

#[test]
fn replaced_encryption_key_opens_no_new_value_and_a_crash_loses_none() {
    let rotated = peer_crypto::NodeSecrets {
        encryption_key: [77; 32],
        earlier_keys: vec![secrets(2).encryption_key],
        entropy: [78; 32],
    };

    for crashes in [false, true] {
        let mut cluster = Cluster::new(&[Full; 3]);
        let old = seal(&mut cluster, 0);

        if crashes {
            let boot = Boot {
                secrets: rotated.clone(),
                ..cluster.boot_config(2)
            };
            cluster.cores[2] = Core::boot(boot, cluster.now()).unwrap();
            assert!(opens(&cluster, 2, &old));
        } else {
            cluster.handle(2, Event::EncryptionKeyChanged(rotated.clone()));
        }
        cluster.run(Duration::from_secs(30));

        let new = seal(&mut cluster, 0);
        assert_eq!(cluster.cores[0].query().key_generation(), 2);
        assert!((0..3).all(|i| opens(&cluster, i, &old) && opens(&cluster, i, &new)));
        assert_eq!(
            open_with_grants(2, cluster.store(0), &new),
            Err(SealError::NoKey)
        );
    }
}

#[test]
fn worker_requests_no_snapshot_after_a_key_rotation() {
    let mut cluster = Cluster::new(&[Full, Worker]);
    cluster.request(0, create_service("web")).unwrap();
    cluster.run(Duration::from_secs(30));

    cluster.loss = Some(|from, _, message| {
        let is_snapshot = matches!(message, Message::DeltaRequest { nonce, .. } if *nonce != 0);
        assert!(from != 1 || !is_snapshot, "the worker requests a snapshot");
        false
    });
    let rotated = peer_crypto::NodeSecrets {
        encryption_key: [77; 32],
        earlier_keys: vec![secrets(0).encryption_key],
        entropy: [78; 32],
    };
    cluster.handle(0, Event::EncryptionKeyChanged(rotated));
    cluster.run(Duration::from_secs(90));

    assert_eq!(cluster.cores[0].query().key_generation(), 2);
}
