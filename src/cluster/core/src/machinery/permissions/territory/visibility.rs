//! The objects that a limited client may see, and the concealment of other stacks' names.

use super::{Resource, Territory};
use crate::state::io::RequestError;
use peer_api_types::{Condition, ConditionKind, ErrorCode, SubjectKind};
use peer_model::backups::Target;
use peer_model::https::host::HostName;
use peer_model::secrets::{Object, ObjectKind};

/// Replaces the name of a foreign service in a message.
const HIDDEN: &str = "(of another stack)";

impl Territory {
    /// Returns true if a service with this name is the client's.
    pub fn sees_service(&self, name: &str) -> bool {
        let service = Resource::Service(name.to_owned());
        self.own.contains(&service) && !self.foreign.contains(&service)
    }

    /// Returns true if the client may list a secret, config or network. That includes a foreign
    /// network which an administrator has given to one of its services.
    pub fn sees_object(&self, object: &Object) -> bool {
        let is_joined = object.kind == ObjectKind::Network && self.is_in_use(object);
        is_joined || self.may_use_object(object)
    }

    /// Returns true if the client may list a volume.
    pub fn sees_volume(&self, name: &str) -> bool {
        let volume = Resource::Volume(name.to_owned());
        !self.grant.is_limited() || (self.own.contains(&volume) && !self.foreign.contains(&volume))
    }

    /// Returns true if an operation on a repository concerns only the client's volumes.
    pub fn sees_targets(&self, targets: &[Target]) -> bool {
        let is_seen = |target: &Target| target.volume().is_some_and(|it| self.sees_volume(it));
        !targets.is_empty() && targets.iter().all(is_seen)
    }

    /// Returns true if the client may list a pushed image.
    pub fn sees_image(&self, name: &str) -> bool {
        let image = Resource::image(name);
        if self.foreign.contains(&image) {
            return false;
        }

        !self.grant.is_limited() || self.own.contains(&image) || self.has_own_image_name(name)
    }

    /// Returns true if a route of the client's services has `host`.
    pub fn sees_host(&self, host: &str) -> bool {
        let is_own = |host| self.own.contains(&Resource::Host(host));
        !self.grant.is_limited() || HostName::parse(host).is_ok_and(is_own)
    }

    /// Returns the conditions of the client's objects, and those that stop its commands.
    pub fn visible_conditions(&self, mut conditions: Vec<Condition>) -> Vec<Condition> {
        if !self.grant.is_limited() {
            return conditions;
        }

        conditions.retain(|condition| self.sees_condition(condition));
        for condition in &mut conditions {
            condition.cause = self.conceal(&condition.cause);
            condition.fix = self.conceal(&condition.fix);
        }
        conditions
    }

    fn sees_condition(&self, condition: &Condition) -> bool {
        let name = &condition.subject.name;

        match condition.subject.kind {
            SubjectKind::Stack => self.grant.covers(Some(name)),
            SubjectKind::Service => self.sees_service(name),
            SubjectKind::Volume => self.sees_volume(name),
            SubjectKind::Network => self.own.contains(&Resource::Network(name.clone())),
            SubjectKind::Certificate | SubjectKind::Host => self.sees_host(name),
            // The other conditions of the cluster and of nodes can name anything.
            _ => matches!(
                condition.kind,
                ConditionKind::QuorumLost | ConditionKind::NoLeader
            ),
        }
    }

    /// Returns a service's name, or a placeholder if the service is foreign.
    pub fn conceal_name(&self, name: &str) -> String {
        let is_foreign = self.foreign.contains(&Resource::Service(name.to_owned()));
        if is_foreign { HIDDEN } else { name }.to_owned()
    }

    /// Replaces the names of foreign services in a message about one of the client's objects.
    pub fn conceal(&self, text: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-';
        let mut concealed = String::new();
        let mut is_list_of_services = false;

        for part in text.split_inclusive(is_separator) {
            let word = part.trim_end_matches(is_separator);

            // A name such as `web` may also be an ordinary word of the message.
            let is_name = is_list_of_services || !word.bytes().all(|it| it.is_ascii_lowercase());
            let is_hidden = is_name && self.foreign.contains(&Resource::Service(word.to_owned()));
            if is_hidden {
                concealed.push_str(HIDDEN);
                concealed.push_str(&part[word.len()..]);
            } else {
                concealed.push_str(part);
            }

            if !word.is_empty() && !is_hidden && !self.sees_service(word) {
                is_list_of_services = matches!(word, "service" | "services" | "job" | "first");
            }
        }
        concealed
    }

    /// Returns `error`, or an equivalent that names no foreign service.
    pub fn conceal_error(&self, error: RequestError) -> RequestError {
        // These quote only the request. Concealing a name in them would confirm that it exists.
        if matches!(error.code(), ErrorCode::NotFound | ErrorCode::Forbidden) {
            return error;
        }

        let text = error.to_string();
        match self.conceal(&text) {
            concealed if concealed == text => error,
            concealed => RequestError::forbidden(concealed),
        }
    }
}
