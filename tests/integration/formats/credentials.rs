//! Samples of the fields that version 5 appends to records.

use super::records::record;
use super::wall;
use peer_model::record::{Key, Record, Value};
use peer_model::trust::access::{ClientRole, Credential};
use peer_model::trust::grant::{Grant, Pattern};

fn grant() -> Grant {
    Grant {
        role: ClientRole::Deploy,
        stacks: vec![Pattern::for_stacks("pr-*").unwrap()],
        hosts: vec![Pattern::for_hosts("*.example.com").unwrap()],
        ports: vec!["6001-6002".parse().unwrap()],
        networks: vec!["shared".into()],
    }
}

/// Returns the client, the release and the audit entry among `samples`, with their appended fields.
pub fn extended_records(samples: &[(Key, Value)]) -> Vec<(&'static str, Record)> {
    let mut records = Vec::new();

    for (key, mut value) in samples.iter().cloned() {
        let name = match &mut value {
            Value::ApiClient(client) => {
                client.restricted.push(Credential {
                    fingerprint: [6; 32],
                    grant: grant(),
                    expires: wall(6_003),
                });
                "ApiClient-with-limits"
            }
            Value::Release(release) => {
                release.grant = Some(grant());
                "Release-with-grant"
            }
            Value::Audit(entry) => {
                entry.stack = Some("shop".into());
                "Audit-with-stack"
            }
            _ => continue,
        };
        records.push((name, record(key, Some(value))));
    }
    records
}
