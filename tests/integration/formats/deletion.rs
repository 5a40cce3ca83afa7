//! Samples of the records for the deletion of data.

use super::{EPOCH, NODE, OTHER_NODE, hlc, wall};
use peer_model::deletion::{Data, Deletion, Leftover};
use peer_model::record::{Key, Value};

pub fn samples() -> Vec<(Key, Value)> {
    let deletion = Deletion {
        id: hlc(1),
        epoch: EPOCH,
        stack: Some("shop".into()),
        volumes: ["shop_db".into()].into(),
        images: ["app:1@sha256:4f1c".into()].into(),
        nodes: [NODE, OTHER_NODE].into(),
    };
    let leftover = Leftover {
        data: Data::Volume("shop_db".into()),
        stack: "shop".into(),
        files: vec!["compose.yaml".into()],
        since: wall(2),
        project: Default::default(),
        mounts: Default::default(),
        is_external: false,
    };

    vec![
        (Key::Deletion(hlc(1)), Value::Deletion(Box::new(deletion))),
        (
            Key::Leftover(leftover.data.clone()),
            Value::Leftover(Box::new(leftover)),
        ),
    ]
}
