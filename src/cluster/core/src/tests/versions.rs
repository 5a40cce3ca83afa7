//! Tests of the cluster's minimum protocol version.

use super::*;
use crate::state::io::Candidate;
use peer_model::trust::{NodeKeys, PublicKey, Role};
use peer_model::wire::envelope::{RawKey, RawValue};

const NEXT: VersionRange = VersionRange {
    max: VersionRange::CURRENT.max + 1,
    ..VersionRange::CURRENT
};

fn restart(node: &mut SingleNode, protocol: VersionRange) -> Result<(), BootError> {
    let boot = Boot {
        protocol,
        durable: node.disk.clone(),
        first_boot: None,
        ..SingleNode::boot_config()
    };
    node.core = Core::boot(boot, node.now())?;
    node.drain();
    (0..100).for_each(|_| node.advance(Duration::from_millis(100)));
    Ok(())
}

fn use_next_feature(node: &mut SingleNode) -> Reply {
    let value = Some(RawValue {
        version: NEXT.max,
        bytes: Vec::new(),
    });
    node.request(Request::WriteUnknown {
        key: RawKey {
            kind: 99,
            bytes: Vec::new(),
        },
        value,
    })
}

fn admit(node: &mut SingleNode, protocol: VersionRange) -> Reply {
    let secret = peer_crypto::TokenSecret([1; 16]);
    node.request(Request::CreateToken {
        secret,
        role: Role::Worker,
        lifetime: Duration::from_secs(60),
        max_uses: None,
    })
    .unwrap();

    let cluster = &node.core.cluster;
    let candidate = Candidate {
        node: NodeId::from_u128(2),
        keys: NodeKeys {
            signing: PublicKey([1; 32]),
            encryption: PublicKey([2; 32]),
        },
        token: secret.public_key(cluster.id),
        hostname: "two".into(),
        source: [10, 0, 0, 2].into(),
        protocol,
        availability: Availability::Active,
        labels: BTreeMap::new(),
    };
    node.request(Request::Admit(Box::new(candidate)))
}

#[test]
fn older_agent_can_neither_start_nor_join_after_a_feature_was_used() {
    let mut node = SingleNode::new_leader();
    assert!(matches!(
        use_next_feature(&mut node),
        Err(RequestError::UpgradeRequired { .. })
    ));
    restart(&mut node, NEXT).unwrap();
    restart(&mut node, VersionRange::CURRENT)
        .expect("an unused feature does not prevent a downgrade");
    restart(&mut node, NEXT).unwrap();
    use_next_feature(&mut node).unwrap();

    let error = restart(&mut node, VersionRange::CURRENT).unwrap_err();
    assert!(
        error.to_string().ends_with("upgrade peer on this node"),
        "{error}"
    );
    assert!(matches!(
        admit(&mut node, VersionRange::CURRENT),
        Err(RequestError::OutdatedAgent(_))
    ));
    admit(&mut node, NEXT).unwrap();
}

#[test]
fn admitted_node_that_never_started_blocks_no_feature() {
    let mut node = SingleNode::new_leader();
    restart(&mut node, NEXT).unwrap();
    admit(&mut node, NEXT).unwrap();

    use_next_feature(&mut node).unwrap();
}

#[test]
fn running_agent_stops_when_the_minimum_exceeds_its_version() {
    let mut node = SingleNode::new_leader();
    let record = (Key::MinProtocol(NEXT.max), Some(Value::MinProtocol(())));
    node.commit(vec![record]);
    (0..2).for_each(|_| node.advance(Duration::from_secs(1)));
    assert!(node.stopped && node.ops.is_empty());
    assert!(
        node.warnings
            .iter()
            .any(|text| text.ends_with("upgrade peer on this node")),
        "{:?}",
        node.warnings
    );
}

#[test]
fn node_checks_a_network_only_for_a_leader_of_the_previous_release() {
    let spec = r#"{"Name": "net", "Driver": "overlay", "Options": {"unknown": "1"}}"#;

    for (max, warnings) in [(VersionRange::CURRENT.max, 0), (6, 1)] {
        let mut node = SingleNode::new_leader();
        restart(&mut node, VersionRange { min: 1, max }).unwrap();

        let checked = node.core.query().check_network_for_older_leader(spec);
        assert_eq!(checked.unwrap().len(), warnings);
    }
}
