//! Assignment of internal networks' bridges to firewalld's zone `docker`.
//!
//! Docker before 25.0.3 assigns only the other bridges. firewalld then rejects all traffic within an
//! internal network. The assignment is not permanent, so it is repeated after firewalld's reload.

use super::Check;
use super::engine_rules::Bridge;
use peer_io_util::task;
use peer_linux::tool::run;
use std::collections::BTreeMap;

/// `firewall-cmd` is slow, so it runs only once in this many rounds while a probe fails.
const ROUNDS_PER_ATTEMPT: u32 = 30;

/// Starts the assignment if the `failures` of the last round suggest that it is missing.
pub fn repair(failures: &BTreeMap<Check, u32>, bridges: &[Bridge]) {
    let Some(arguments) = arguments(failures, bridges) else {
        return;
    };

    // This fails without firewalld, and for a bridge that the operator has put into another zone.
    task::spawn(async move {
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        if let Err(error) = run("firewall-cmd", &arguments, "").await {
            tracing::debug!(%error, "cannot add the internal networks to firewalld's zone docker");
        }
    });
}

/// Returns the arguments for `firewall-cmd`, if an attempt is due.
fn arguments(failures: &BTreeMap<Check, u32>, bridges: &[Bridge]) -> Option<Vec<String>> {
    let rounds = failures
        .iter()
        .filter(|(check, _)| matches!(check, Check::Container(_) | Check::Dns(_)))
        .map(|(_, rounds)| *rounds)
        .max()?;
    if rounds % ROUNDS_PER_ATTEMPT != 1 {
        return None;
    }

    let internal = bridges.iter().filter(|bridge| bridge.is_internal);
    let mut arguments: Vec<String> = internal
        .map(|bridge| format!("--add-interface={}", bridge.name))
        .collect();
    if arguments.is_empty() {
        return None;
    }

    arguments.push("--zone=docker".to_owned());
    Some(arguments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn failing_container_rarely_assigns_only_internal_bridges() {
        let bridges = [("pb-a", false), ("pb-b", true)].map(|(name, is_internal)| Bridge {
            name: name.to_owned(),
            is_internal,
        });
        let failing = |rounds| BTreeMap::from([(Check::Container(Ipv4Addr::LOCALHOST), rounds)]);

        for rounds in [1, 1 + ROUNDS_PER_ATTEMPT] {
            assert_eq!(
                arguments(&failing(rounds), &bridges).unwrap(),
                ["--add-interface=pb-b", "--zone=docker"]
            );
        }
        assert_eq!(arguments(&failing(2), &bridges), None);
        assert_eq!(arguments(&failing(1), &bridges[..1]), None);
        assert_eq!(arguments(&[(Check::Egress, 1)].into(), &bridges), None);
    }
}
