//! Baseline measurements: the same container operations, sent directly to the engines.
//!
//! The baseline is the lower bound for both orchestrators.

use super::metrics;
use super::report::Report;
use super::topic::Topic;
use crate::engines::{move_on_engines, remove_containers, start_on_engines};
use anyhow::Result;
use netsim_lab::Lab;

/// Measures the baseline for the topic's steps that only start and stop containers.
pub fn measure(lab: &Lab, topic: Topic, image: &str, report: &mut Report) -> Result<()> {
    if topic == Topic::Services {
        for (metric, replicas) in [
            (metrics::CREATE_1, 1),
            (metrics::CREATE_5, 5),
            (metrics::CREATE_50, 50),
        ] {
            report.add_baseline(metric, start_on_engines(lab, image, replicas)?);
            remove_containers(lab)?;
        }

        start_on_engines(lab, image, 5)?;
        for (metric, added) in [(metrics::SCALE_20, 15), (metrics::SCALE_50, 30)] {
            report.add_baseline(metric, start_on_engines(lab, image, added)?);
        }
        remove_containers(lab)?;
    }

    if topic == Topic::Faults {
        start_on_engines(lab, image, 8 * lab.config.nodes)?;
        report.add_baseline(metrics::DRAIN, move_on_engines(lab, image)?);
        remove_containers(lab)?;
    }
    Ok(())
}
