//! Samples of stacks and their releases: the records, the requests and a stored manifest.

use super::{NODE, OTHER_NODE, TASK, hlc, wall};
use peer_api_types::{DependencyCondition, FileKind, Manifest};
use peer_core::io::{Request, StackError};
use peer_model::audit::Actor;
use peer_model::https::SecretText;
use peer_model::record::{Key, Record, RevisionId, Value};
use peer_model::secrets::ObjectKind;
use peer_model::services::progress::RolloutVerdict;
use peer_model::stacks::{
    Basis, Cause, Change, Failure, Options, Outcome, Part, PartId, Phase, PlainPart, Provenance,
    Release, ReleaseId, Section, SpecSource, Stack, StackAction, StackRequest, Step, StepState,
    Submission, Verb,
};
use peer_model::trust::sealed::Sealed;
use std::time::Duration;

const RELEASE: ReleaseId = ReleaseId(0x0102_0304_0506_0708);
const PART: PartId = PartId {
    release: RELEASE,
    section: Section::Contents,
    index: 3_070,
};
const OPTIONS: Options = Options {
    prunes: true,
    is_detached: false,
    rolls_back: true,
    limits_crashes: false,
    timeout: Some(Duration::from_millis(3_071)),
};

fn provenance() -> Provenance {
    Provenance {
        files: vec!["compose.yaml".into(), ".env".into()],
        commit: "4f1c".into(),
        has_local_changes: true,
    }
}

fn release() -> Release {
    let revision = |offset_ms| RevisionId {
        hlc: hlc(offset_ms),
        author: OTHER_NODE,
    };
    let step = Step {
        name: "shop_web".into(),
        source: SpecSource::Manifest(3),
        after: vec![1],
        route_takers: vec![2],
        displaces: vec!["shop_proxy".into()],
        state: StepState::Updated {
            revision: revision(2),
            before: Some(revision(1)),
        },
    };
    let failure = Failure {
        service: "shop_web".into(),
        message: "message".into(),
        hint: "hint".into(),
        verdict: Some(RolloutVerdict::Paused("paused".into())),
        task: Some(TASK),
        hook_run: Some(3_072),
    };

    Release {
        stack: "shop".into(),
        number: 3_073,
        id: RELEASE,
        cause: Cause::Variables(vec!["PASSWORD".into()]),
        client: Actor {
            client: "alice".into(),
            source: "192.0.2.9".into(),
        },
        origin: NODE,
        provenance: provenance(),
        files_of: Some(3_074),
        options: OPTIONS,
        images: ["web@sha256:01".into()].into(),
        earlier_variables: Some(Sealed(b"earlier".to_vec())),
        submitted: wall(3),
        ended: Some(wall(4)),
        phase: Phase::Ended(Outcome::RolledBack),
        waited: Duration::from_millis(3_075),
        versions: vec!["shop_key.v2".into()],
        steps: vec![step],
        to_prune: vec!["shop_old".into()],
        interrupted: Default::default(),
        images_from: None,
        changes: vec![Change {
            verb: Verb::Update,
            kind: Some(ObjectKind::Secret),
            name: "shop_key".into(),
        }],
        failures: vec![failure],
        notes: vec!["note".into()],
        grant: None,
    }
}

pub fn samples() -> Vec<(Key, Value)> {
    let stack = Stack {
        name: "shop".into(),
        last_release: 3_076,
        variables: Some(Sealed(b"variables".to_vec())),
        variables_version: 3_077,
        expires: Some(wall(5)),
    };
    let part = Part {
        id: PART,
        created: wall(6),
        bytes: Sealed(b"part".to_vec()),
    };

    vec![
        (Key::Stack("shop".into()), Value::Stack(Box::new(stack))),
        (release().key(), Value::Release(Box::new(release()))),
        (Key::ReleasePart(PART), Value::ReleasePart(part)),
    ]
}

/// The schema covers the other variants of these enums.
#[test]
fn request_error_and_seal_contexts_match_golden_bytes() {
    let submit = |basis| {
        let part = PlainPart {
            id: PART,
            bytes: vec![0, 255],
        };
        let action = StackAction::Submit {
            submission: Submission {
                id: RELEASE,
                basis,
                variables_version: 3_078,
                options: OPTIONS,
            },
            parts: vec![part],
            part_count: 3_079,
        };
        let stack = "shop".to_owned();
        Request::from(StackRequest { stack, action })
    };
    let files = Basis::Files {
        provenance: provenance(),
        is_forced: true,
        ttl: Some(Duration::from_secs(3_080)),
    };
    let variables = Basis::Variables {
        files_of: 3_081,
        values: [("PASSWORD".into(), SecretText("s3cret".into()))].into(),
    };
    let error = StackError::OtherFiles {
        stack: "shop".into(),
        known: "known".into(),
        given: "given".into(),
    };

    peer_golden::check("stacks.txt", |golden| {
        golden.round_trip("submit-files", &submit(files));
        golden.round_trip("submit-variables", &submit(variables));
        golden.value("error", &peer_core::io::RequestError::from(error));
        golden.bytes("variables-context", &Stack::seal_context("shop"));
        golden.bytes("part-context", &PART.seal_context());
    });
}

/// Later releases of peer must read this file, so it must not change. A manifest ignores unknown
/// keys, so a renamed field shows as a value that is missing after the round trip.
#[test]
fn golden_manifest_keeps_every_value() {
    let text = std::fs::read_to_string(peer_golden::path("manifest.json")).unwrap();
    let stored: serde_json::Value = serde_json::from_str(&text).unwrap();
    let manifest: Manifest = serde_json::from_str(&text).unwrap();

    assert_contains(&serde_json::json!(manifest), &stored, "");

    let kinds = Vec::from_iter(manifest.objects.iter().map(|object| object.kind));
    assert_eq!(kinds, [FileKind::Secret, FileKind::Config]);
    let dependencies = &manifest.services[0].depends_on;
    assert_eq!(
        ["cache", "db", "migrate"].map(|key| dependencies[key].condition),
        [
            DependencyCondition::Started,
            DependencyCondition::Healthy,
            DependencyCondition::Completed
        ]
    );
}

/// Checks that `actual` has all values of `expected`. It may have further keys.
fn assert_contains(actual: &serde_json::Value, expected: &serde_json::Value, path: &str) {
    match expected {
        serde_json::Value::Object(fields) => {
            for (key, value) in fields {
                assert_contains(&actual[key], value, &format!("{path}.{key}"));
            }
        }
        serde_json::Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                assert_contains(&actual[index], item, &format!("{path}[{index}]"));
            }
        }
        _ => assert_eq!(actual, expected, "{path}"),
    }
}

/// Returns the release and the leftover among `samples`, with the fields that version 7 appends.
pub fn extended_records(samples: &[(Key, Value)]) -> Vec<(&'static str, Record)> {
    let mut records = Vec::new();

    for (key, mut value) in samples.iter().cloned() {
        let name = match &mut value {
            Value::Release(release) => {
                release.interrupted.insert("shop_db".into());
                release.images_from = Some(peer_api_types::ImageOrigin {
                    stack: "shop-staging".into(),
                    release: 4,
                });
                "Release-with-interrupted-service"
            }
            Value::Leftover(leftover) => {
                leftover.project.remotes.insert("example.com/shop".into());
                leftover.project.first_commits.insert("4f1c".into());
                leftover.project.folder = "app/".into();
                leftover.mounts.insert(peer_model::deletion::FormerMount {
                    service: "shop_db".into(),
                    target: "/data".into(),
                });
                "Leftover-with-project"
            }
            _ => continue,
        };
        records.push((name, super::records::record(key, Some(value))));
    }
    records
}
