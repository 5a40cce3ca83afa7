//! Adds jobs, schedules, pre-start hooks and one-off commands to a plan. Uses its own random stream,
//! so the rest of the plan does not change.

use super::operations::{create, remove, update};
use super::{choose, stream};
use crate::rng::Rng;
use crate::sim::plan::{Change, JobParams, Op, Plan, ServiceParams};
use peer_model::spec::{
    PRE_START_LABEL, PRE_START_TIMEOUT_LABEL, SCHEDULE_LABEL, SCHEDULE_OVERLAP_LABEL,
};
use std::collections::BTreeMap;

const PLAIN_JOB: &str = "import";
const SCHEDULED_JOB: &str = "report";
const HOOKED_SERVICE: &str = "blog";

/// Adds a plain job, a scheduled job and a service with a hook to a fifth of the plans.
pub fn add_jobs(plan: &mut Plan) {
    // The seed decides, so that the lowest seeds, which detect the injected bugs, are not affected.
    if !matches!(plan.seed % 20, 10 | 11 | 13 | 16) {
        return;
    }

    let mut rng = stream(plan, "jobs");
    let service = ServiceParams {
        labels: random_hook(&mut rng),
        on_failure: choose(&mut rng, &["pause", "rollback"]).to_owned(),
        ..ServiceParams::plain(rng.between(1, 3), 0)
    };
    let creations = [
        create_job(PLAIN_JOB, random_job(&mut rng)),
        create_job(SCHEDULED_JOB, random_scheduled_job(&mut rng)),
        create(HOOKED_SERVICE, service),
    ];
    for op in creations {
        plan.add_op(7_000, rng.index(plan.nodes), op);
    }

    let mut at_ms = 15_000;
    while at_ms + 2_000 < plan.secs * 1_000 {
        let node = rng.index(plan.nodes);
        for (delay_ms, op) in (0..).step_by(1_500).zip(random_operations(&mut rng, at_ms)) {
            plan.add_op(at_ms + delay_ms, node, op);
        }
        at_ms += rng.between(3_000, 30_000);
    }
}

/// Returns one operation, or two that belong together.
fn random_operations(rng: &mut Rng, at_ms: u64) -> Vec<Op> {
    let new_image = || update(HOOKED_SERVICE, Change::Image(format!("blog:{at_ms}")));
    let cancel = |job: String| Op::CancelRun { job };

    match rng.below(10) {
        0 | 1 => vec![new_image()],
        2 => {
            let key = PRE_START_LABEL.to_owned();
            let value = random_command(rng);
            vec![
                update(HOOKED_SERVICE, Change::Label { key, value }),
                new_image(),
            ]
        }
        3 => vec![new_image(), cancel(format!("{HOOKED_SERVICE}.pre-start"))],
        4 => vec![Op::RunCommand {
            service: HOOKED_SERVICE.to_owned(),
            command: random_command(rng),
            timeout_s: 30,
            detached: true,
        }],
        5 => vec![update(PLAIN_JOB, Change::Force)],
        6 => vec![remove(PLAIN_JOB), create_job(PLAIN_JOB, random_job(rng))],
        7 => vec![Op::Trigger {
            service: SCHEDULED_JOB.to_owned(),
        }],
        8 => vec![update(SCHEDULED_JOB, Change::Image(format!("job:{at_ms}")))],
        _ => vec![cancel(SCHEDULED_JOB.to_owned())],
    }
}

fn create_job(name: &str, spec: JobParams) -> Op {
    Op::CreateJob {
        service: name.to_owned(),
        spec,
    }
}

/// Returns a command that ends within seconds. One in eight fails.
fn random_command(rng: &mut Rng) -> String {
    let code = u8::from(rng.permille(125));
    format!("exit {code} {}", rng.between(100, 7_000))
}

/// Returns a job without a schedule. One that is restarted always succeeds.
pub fn random_job(rng: &mut Rng) -> JobParams {
    let command = random_command(rng);
    JobParams {
        replicas: choose(rng, &[Some(1), Some(1), Some(2), None]),
        restarts: command.starts_with("exit 0") && rng.permille(400),
        command,
        labels: BTreeMap::new(),
    }
}

/// Returns a job that is due every few seconds, so that its runs can overlap.
pub fn random_scheduled_job(rng: &mut Rng) -> JobParams {
    let mut job = random_job(rng);

    let schedule = format!("*/{} * * * * *", choose(rng, &[5, 15, 30]));
    job.labels.insert(SCHEDULE_LABEL.to_owned(), schedule);
    if rng.permille(300) {
        let key = SCHEDULE_OVERLAP_LABEL.to_owned();
        job.labels.insert(key, "replace".to_owned());
    }
    job
}

/// Returns the labels of a hook with one or two steps.
pub fn random_hook(rng: &mut Rng) -> BTreeMap<String, String> {
    let steps = Vec::from_iter((0..rng.between(1, 2)).map(|_| random_command(rng)));

    BTreeMap::from([
        (PRE_START_LABEL.to_owned(), format!("{steps:?}")),
        (PRE_START_TIMEOUT_LABEL.to_owned(), "20s".to_owned()),
    ])
}
