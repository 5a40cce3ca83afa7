//! The simulated client of the commands for a stack. Like the CLI, it reads the stack's variables
//! and files through one node, and submits a release to that node.

pub mod manifest;

use super::cluster::Cluster;
use super::context::Context;
use super::plan::{StackCommand, StackFiles};
use super::spec::PLAINTEXT_MARKER;
use manifest::VARIABLE;
use peer_api_types::{Manifest, StackVariables, StringMap};
use peer_core::Core;
use peer_core::io::{Request, RequestId};
use peer_core::stacks::draft::Draft;
use peer_model::https::SecretText;
use peer_model::stacks::{
    Basis, Options, Provenance, ReleaseId, StackAction, StackRequest, Submission, Variables,
};
use std::collections::VecDeque;
use std::time::Duration;

/// The options of a release that is no deploy.
const DEFAULT_OPTIONS: Options = Options {
    prunes: false,
    is_detached: false,
    rolls_back: true,
    limits_crashes: true,
    timeout: Some(Duration::from_secs(30)),
};

/// What a client expects a release to deploy.
#[derive(Debug)]
pub struct Intent {
    /// The release's id.
    pub id: ReleaseId,
    /// The whole manifest.
    pub manifest: Manifest,
    /// The content of the stack's secret.
    pub secret: Vec<u8>,
    /// The variables with which the manifest was interpolated.
    pub variables: StringMap,
}

/// The requests of one command.
pub struct Prepared {
    /// The requests in order. All but the last upload a part of a release.
    pub requests: VecDeque<Request>,
    /// The intent, if the requests submit a manifest.
    pub intent: Option<Intent>,
}

/// The state from which a client builds its requests.
pub struct Client<'a> {
    /// The core of the node that receives the requests.
    pub core: &'a Core,
    /// The stack's name.
    pub stack: &'a str,
    /// The id for a new release.
    pub id: ReleaseId,
}

impl Client<'_> {
    /// Builds the requests of a command. Returns `None` if the node lacks what the client reads.
    pub fn prepare(&self, command: &StackCommand) -> Option<Prepared> {
        let action = match command {
            StackCommand::Deploy(files) => return self.deploy(files),
            StackCommand::SetVariable(value) => return self.set_variable(value),
            StackCommand::RollBackTo(number) => return self.roll_back_to(*number),
            StackCommand::Cancel => StackAction::Cancel(None),
            StackCommand::Undo => StackAction::Undo(DEFAULT_OPTIONS),
            StackCommand::Remove => StackAction::Remove { with_data: false },
            StackCommand::RemoveWithData => StackAction::Remove { with_data: true },
        };
        Some(self.single_request(action))
    }

    fn single_request(&self, action: StackAction) -> Prepared {
        let stack = self.stack.to_owned();
        Prepared {
            requests: [StackRequest { stack, action }.into()].into(),
            intent: None,
        }
    }

    fn variables(&self) -> Option<StackVariables> {
        self.core.query().stack_variables(self.stack).ok()
    }

    fn intent(&self, files: &StackFiles, variables: StringMap) -> Intent {
        Intent {
            id: self.id,
            manifest: manifest::build(self.stack, files, &variables),
            secret: manifest::secret_content(self.stack, files),
            variables,
        }
    }

    fn deploy(&self, files: &StackFiles) -> Option<Prepared> {
        let variables = self.variables()?;
        let submission = Submission {
            id: self.id,
            basis: Basis::Files {
                provenance: Provenance::default(),
                is_forced: false,
                ttl: files.ttl_s.map(Duration::from_secs),
            },
            variables_version: variables.version,
            options: Options {
                prunes: files.prunes,
                is_detached: files.is_detached,
                rolls_back: !files.keeps_failure,
                limits_crashes: true,
                timeout: files.timeout_s.map(Duration::from_secs),
            },
        };

        let intent = self.intent(files, variables.values);
        self.submit(intent.manifest.clone(), submission, intent)
    }

    /// Unlike the CLI, it does not wait for an active release, so the leader must refuse it then.
    fn set_variable(&self, value: &str) -> Option<Prepared> {
        let mut variables = self.variables()?;
        let value = format!("{PLAINTEXT_MARKER}{value}");
        variables.values.insert(VARIABLE.to_owned(), value.clone());
        let values = Variables::from([(VARIABLE.to_owned(), SecretText(value))]);

        let status = self.core.query().stack(self.stack);
        let Some(files_of) = status.and_then(|status| status.files_of) else {
            let version = variables.version;
            return Some(self.single_request(StackAction::SetVariables { version, values }));
        };
        self.derive(files_of, Basis::Variables { files_of, values }, variables)
    }

    fn roll_back_to(&self, number: u64) -> Option<Prepared> {
        let target = self.core.query().release(self.stack, number).ok()?;
        let files_of = target.summary.files_of?;
        self.derive(files_of, Basis::Rollback(number), self.variables()?)
    }

    /// Submits the files of the release `number` again, interpolated with `variables`.
    fn derive(&self, number: u64, basis: Basis, variables: StackVariables) -> Option<Prepared> {
        let stored = self
            .core
            .query()
            .release_manifest(self.stack, number)
            .ok()?;
        let submission = Submission {
            id: self.id,
            basis,
            variables_version: variables.version,
            options: DEFAULT_OPTIONS,
        };

        // The client has no folder, so it names the secret's version in place of its content.
        let intent = self.intent(&manifest::files_of(&stored)?, variables.values);
        let manifest = Manifest {
            objects: stored.objects,
            ..intent.manifest.clone()
        };
        self.submit(manifest, submission, intent)
    }

    fn submit(&self, sent: Manifest, submission: Submission, intent: Intent) -> Option<Prepared> {
        let requests = Draft::new(sent).ok()?.requests(self.stack, submission);
        Some(Prepared {
            requests: requests.ok()?.into(),
            intent: Some(intent),
        })
    }
}

/// A client that sends the requests of a command one after another.
pub struct Sender {
    /// Index of the command's operation in the plan.
    pub op_index: usize,
    /// Index of the node that receives the requests.
    pub node: usize,
    requests: VecDeque<Request>,
    /// The latest upload.
    upload: Option<RequestId>,
}

/// The state of a [`Sender`].
pub enum Sending {
    /// An upload has no reply yet.
    Waiting,
    /// All uploads have succeeded, and this request remains.
    Last(Box<Request>),
    /// An upload has failed, or the node has stopped.
    Abandoned,
}

impl Sender {
    /// Returns a client that has sent none of its `requests`.
    pub fn new(op_index: usize, node: usize, requests: VecDeque<Request>) -> Self {
        Self {
            op_index,
            node,
            requests,
            upload: None,
        }
    }

    /// Sends the next upload if the previous one has succeeded.
    pub fn advance(&mut self, ctx: &mut Context, cluster: &mut Cluster) -> Sending {
        if let Some(id) = self.upload {
            let node = &cluster.nodes[self.node];
            if cluster.requests.is_open(id) || node.is_paused(ctx.now) {
                return Sending::Waiting;
            }
            if node.core.is_none() || !matches!(cluster.requests.reply(id), Some(Ok(_))) {
                return Sending::Abandoned;
            }
        }

        match self.requests.pop_front() {
            Some(request) if self.requests.is_empty() => Sending::Last(Box::new(request)),
            Some(request) => {
                self.upload = Some(cluster.request(ctx, self.node, request));
                Sending::Waiting
            }
            None => Sending::Abandoned,
        }
    }
}
