//! Limits and protections that the agent sets on its own process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the open file limit to its maximum. Each proxied connection uses two descriptors, and the
/// usual default is 1,024.
pub(super) fn raise_descriptor_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: maximum,
        maximum,
    };

    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "cannot raise the open file limit");
    }
}

/// Disables core dumps and non-root access to this process's memory, which holds the node's keys
/// and plaintext secrets.
pub(super) fn keep_memory_private() {
    #[cfg(target_os = "linux")]
    if let Err(error) =
        rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)
    {
        tracing::warn!(%error, "cannot disable core dumps");
    }

    let zero = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    if let Err(error) = setrlimit(Resource::Core, zero) {
        tracing::warn!(%error, "cannot disable core dumps");
    }
}
