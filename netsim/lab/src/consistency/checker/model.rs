//! The sequential specification of one group: a service, a secret and a config.

use crate::consistency::history::{
    Action, Kind, Operation, OperationId, Outcome, References, Refusal, Version,
};

/// The objects of a group at one instant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Objects {
    /// The current versions, in the order of [`Kind::ALL`].
    versions: [Option<Version>; 3],
    /// What the service uses. Empty if there is no service.
    references: References,
}

impl Objects {
    /// Returns the next state if the operation can happen now and have its outcome. An operation
    /// with an unknown outcome can happen only if it takes effect.
    pub fn step(self, operation: &Operation) -> Option<Self> {
        let kind = operation.key.kind;
        match operation.outcome {
            Outcome::Applied | Outcome::Unknown => self.write(operation),
            Outcome::Refused(reason) => {
                self.refuses(kind, operation.action, reason).then_some(self)
            }
            Outcome::Current(version) => (self.version(kind) == version).then_some(self),
            Outcome::Failed | Outcome::Stale(_) => Some(self),
        }
    }

    /// Applies a write. Returns `None` if this state refuses it.
    fn write(mut self, operation: &Operation) -> Option<Self> {
        let kind = operation.key.kind;
        let reasons = [
            Refusal::AlreadyExists,
            Refusal::NotFound,
            Refusal::OutOfSequence,
            Refusal::InUse,
        ];
        for reason in reasons {
            if self.refuses(kind, operation.action, reason) {
                return None;
            }
        }

        self.versions[kind as usize] = written_version(operation);
        if kind == Kind::Service {
            match operation.action {
                Action::Create(references) => self.references = references,
                Action::Remove { .. } => self.references = References::default(),
                _ => {}
            }
        }
        Some(self)
    }

    /// Returns true if `reason` is a true reason to refuse the write. Several reasons may be true.
    fn refuses(self, kind: Kind, action: Action, reason: Refusal) -> bool {
        match (action, reason) {
            (Action::Create(_), Refusal::AlreadyExists) => self.version(kind).is_some(),
            (Action::Create(references), Refusal::NotFound) => !self.resolves(references),
            (Action::Update(version), Refusal::NotFound) => !self.has(kind, version.created_by),
            (Action::Update(version), Refusal::OutOfSequence) => {
                self.version(kind) != Some(version)
            }
            (Action::Remove { created_by }, Refusal::NotFound) => !self.has(kind, created_by),
            (Action::Remove { created_by }, Refusal::InUse) => {
                [self.references.secret, self.references.config].contains(&Some(created_by))
            }
            _ => false,
        }
    }

    fn resolves(self, references: References) -> bool {
        let References { secret, config } = references;
        secret.is_none_or(|secret| self.has(Kind::Secret, secret))
            && config.is_none_or(|config| self.has(Kind::Config, config))
    }

    fn has(self, kind: Kind, created_by: OperationId) -> bool {
        self.version(kind)
            .is_some_and(|version| version.created_by == created_by)
    }

    fn version(self, kind: Kind) -> Option<Version> {
        self.versions[kind as usize]
    }
}

/// Returns the version that an operation writes if it takes effect.
pub fn written_version(operation: &Operation) -> Option<Version> {
    let created_by = match operation.action {
        Action::Create(_) => operation.id,
        Action::Update(previous) => previous.created_by,
        Action::Remove { .. } | Action::Read | Action::FinalRead => return None,
    };

    Some(Version {
        created_by,
        written_by: operation.id,
    })
}
