//! The golden text of a backup with a stack. JSON has the names of fields and variants, so the
//! sample has every variant that an ended release can contain.

use super::*;
use peer_model::cluster_backup::{BackupRelease, BackupStack};
use peer_model::ids::TaskId;
use peer_model::services::progress::RolloutVerdict;
use peer_model::stacks::{
    Cause, Change, Failure, Options, Outcome, Phase, Provenance, Release, ReleaseId, SpecSource,
    Stack, Step, StepState, Verb,
};
use std::time::Duration;

fn steps(revision: RevisionId) -> Vec<Step> {
    let states = [
        StepState::Pending("waiting".into()),
        StepState::Unchanged(revision),
        StepState::Repeated(revision),
        StepState::Created(revision),
        StepState::Updated {
            revision,
            before: None,
        },
        StepState::Reverted(revision),
        StepState::NotReverted {
            before: revision,
            reason: "remains".into(),
        },
        StepState::Skipped("skipped".into()),
    ];

    let mut steps = states.map(|state| Step {
        state,
        ..Step::new("shop_web".into(), SpecSource::Manifest(0))
    });
    steps[0].source = SpecSource::Revision(revision);
    steps.into()
}

fn release(number: u64, cause: Cause, outcome: Outcome) -> BackupRelease {
    let release = Release {
        stack: "shop".into(),
        number,
        id: ReleaseId(u64::MAX - number),
        cause,
        client: Actor {
            client: "ann".into(),
            source: "192.0.2.1:4000".into(),
        },
        origin: NodeId::from_u128(9),
        provenance: Provenance {
            files: vec!["compose.yaml".into()],
            commit: "4f1c".into(),
            has_local_changes: true,
        },
        files_of: Some(1),
        options: Options {
            prunes: true,
            is_detached: false,
            rolls_back: true,
            limits_crashes: false,
            timeout: Some(Duration::from_secs(600)),
        },
        images: ["web@sha256:01".into()].into(),
        earlier_variables: Some(Sealed(b"{}".to_vec())),
        submitted: WallTime(1_000),
        ended: Some(WallTime(2_000)),
        phase: Phase::Ended(outcome),
        waited: Duration::from_secs(1),
        versions: vec!["shop_key.v2".into()],
        steps: Vec::new(),
        to_prune: Vec::new(),
        interrupted: Default::default(),
        images_from: None,
        changes: Vec::new(),
        failures: Vec::new(),
        notes: vec!["note".into()],
        grant: None,
    };
    let manifest = r#"{"Source":"files"}"#.into();
    BackupRelease {
        release,
        manifest,
        grant: None,
    }
}

fn sample_with_stack() -> Backup {
    let backup = sample(Vec::new());
    let mut releases = vec![
        release(1, Cause::Deploy, Outcome::Failed),
        release(2, Cause::Variables(vec!["A".into()]), Outcome::Succeeded),
        release(3, Cause::RollbackTo(2), Outcome::Applied),
        release(4, Cause::Undo(Some(3)), Outcome::Cancelled),
        release(5, Cause::Deploy, Outcome::RolledBack),
        release(6, Cause::Deploy, Outcome::Replaced),
        release(7, Cause::Deploy, Outcome::Overridden),
    ];

    let first = &mut releases[0].release;
    first.steps = steps(backup.services[0].service.current);
    for verb in [Verb::Create, Verb::Update, Verb::Remove, Verb::RollBack] {
        first.changes.push(Change {
            verb,
            kind: Some(ObjectKind::Secret),
            name: "shop_key".into(),
        });
    }
    first.failures.push(Failure {
        service: "shop_web".into(),
        message: "message".into(),
        hint: "hint".into(),
        verdict: Some(RolloutVerdict::Paused("paused".into())),
        task: Some(TaskId::from_u128(11)),
        hook_run: Some(12),
    });

    let stack = Stack {
        name: "shop".into(),
        last_release: 7,
        variables: Some(Sealed(br#"{"A":"1"}"#.to_vec())),
        variables_version: 2,
        expires: Some(WallTime(9_000)),
    };
    Backup {
        stacks: vec![BackupStack { stack, releases }],
        ..backup
    }
}

#[test]
fn plaintext_with_a_stack_matches_golden_text_of_version_2() {
    let backup = sample_with_stack();
    let plaintext = encode(&backup).unwrap();

    peer_golden::check("backup-stacks.txt", |golden| {
        golden.text("version-2", str::from_utf8(&plaintext).unwrap());
    });
    assert_eq!(decode(&plaintext), Ok(backup));
}
