//! The name of the person behind a process on this machine, for the audit log.

use nix::unistd::{Uid, User};
use tokio::net::unix::UCred;

/// The login id of a process that no login has started.
const NO_LOGIN: u32 = u32::MAX;

/// Returns the name with which the owner of a process has logged in, or else that of its user.
///
/// The kernel keeps the id of a login, such as one over SSH, across `sudo`.
pub fn name_of(process: UCred) -> String {
    let uid = login_id(process).unwrap_or(process.uid());

    match User::from_uid(Uid::from_raw(uid)) {
        Ok(Some(user)) => user.name,
        _ => format!("uid {uid}"),
    }
}

fn login_id(process: UCred) -> Option<u32> {
    let text = std::fs::read_to_string(format!("/proc/{}/loginuid", process.pid()?)).ok()?;
    text.parse().ok().filter(|id| *id != NO_LOGIN)
}
