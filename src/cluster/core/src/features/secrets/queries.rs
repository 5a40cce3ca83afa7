//! Queries for secrets, configs and the other objects.

use crate::features::trust::sealing;
use crate::machinery::query::Query;
use crate::machinery::query::view::ObjectView;
use peer_model::record::Key;
use peer_model::secrets::{Object, ObjectKind};

impl Query<'_> {
    /// Returns all objects of one kind.
    pub fn objects(&self, kind: ObjectKind) -> Vec<ObjectView> {
        let objects = self.cluster.store.objects(kind);
        objects.map(|object| self.object_view(object)).collect()
    }

    fn object_view(&self, object: &Object) -> ObjectView {
        // Without the cluster key, the content stays empty.
        let data = sealing::open_content(object, self.cluster.keys.keyring()).unwrap_or_default();
        ObjectView {
            object: Object {
                data,
                ..object.clone()
            },
            index: self.index(&Key::Object(object.kind, object.id)),
        }
    }
}
