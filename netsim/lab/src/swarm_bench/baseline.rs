//! Baseline measurements: the same container operations, sent directly to the engines.
//!
//! The baseline is the lower bound for both orchestrators.

use super::metrics;
use super::report::Report;
use super::steps::Step;
use crate::Lab;
use crate::bench::{move_on_engines, remove_containers, start_on_engines};
use anyhow::Result;

/// Measures the baseline for each selected step that only starts and stops containers.
pub fn measure(lab: &Lab, steps: &[&Step], image: &str, report: &mut Report) -> Result<()> {
    let is_selected = |name: &str| steps.iter().any(|step| step.name == name);

    if is_selected("create") {
        for (metric, replicas) in [
            (metrics::CREATE_1, 1),
            (metrics::CREATE_5, 5),
            (metrics::CREATE_50, 50),
        ] {
            report.add_baseline(metric, start_on_engines(lab, image, replicas)?);
            remove_containers(lab)?;
        }
    }

    if is_selected("scale") {
        start_on_engines(lab, image, 5)?;
        for (metric, added) in [(metrics::SCALE_20, 15), (metrics::SCALE_50, 30)] {
            report.add_baseline(metric, start_on_engines(lab, image, added)?);
        }
        remove_containers(lab)?;
    }

    if is_selected("drain") {
        start_on_engines(lab, image, 8 * lab.config.nodes)?;
        report.add_baseline(metrics::DRAIN, move_on_engines(lab, image)?);
        remove_containers(lab)?;
    }
    Ok(())
}
