//! Benchmark results as JSON and as Markdown tables.
//!
//! A metric that the current run did not measure keeps its result from the previous run.

use super::metrics::{self, Metric};
use super::orchestrator::Orchestrator;
use crate::bench::median;
use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};
use std::fs;
use std::path::Path;

const BEGIN_MARKER: &str = "<!-- lab bench --against swarm writes from here -->";
const END_MARKER: &str = "<!-- to here -->";

/// The samples of one metric, one per round. `None` is a timeout.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Samples {
    /// Samples of the engine-only baseline. Empty if the metric has no baseline.
    pub baseline: Vec<f64>,
    /// Samples of Docker Swarm.
    pub swarm: Vec<Option<f64>>,
    /// Samples of peer.
    pub peer: Vec<Option<f64>>,
}

/// The samples and failures of one benchmark run.
#[derive(Default)]
pub struct Report {
    samples: Vec<(Metric, Samples)>,
    /// One error message for each step that failed.
    pub failures: Vec<String>,
}

impl Report {
    /// Records a sample of the engine-only baseline.
    pub fn add_baseline(&mut self, metric: Metric, value: f64) {
        self.samples_mut(metric).baseline.push(value);
    }

    fn samples_mut(&mut self, metric: Metric) -> &mut Samples {
        let index = self
            .samples
            .iter()
            .position(|(known, _)| *known == metric)
            .unwrap_or_else(|| {
                self.samples.push((metric, Samples::default()));
                self.samples.len() - 1
            });
        &mut self.samples[index].1
    }

    /// Records a sample of an orchestrator. `None` is a timeout.
    pub fn add(&mut self, orchestrator: Orchestrator, metric: Metric, value: Option<f64>) {
        let samples = self.samples_mut(metric);
        match orchestrator {
            Orchestrator::Swarm => samples.swarm.push(value),
            Orchestrator::Peer => samples.peer.push(value),
        }
    }

    /// Builds the JSON report. Metrics that this run did not measure are copied from `previous`.
    pub fn json(&self, previous: &Value, environment: Value) -> Value {
        let measured = |row: &Metric| self.samples.iter().find(|(known, _)| known == row);
        let previous_row = |row: &Metric| {
            previous["rows"]
                .as_array()?
                .iter()
                .find(|old| old["name"] == row.name)
                .cloned()
        };
        let row = |row: &Metric| {
            measured(row)
                .map(|(row, samples)| row_json(*row, samples))
                .or_else(|| previous_row(row))
        };
        let rows: Vec<Value> = metrics::ALL.iter().filter_map(row).collect();
        let mut all = Map::from_iter([("rows".to_owned(), Value::Array(rows))]);
        all.extend(environment.as_object().cloned().unwrap_or_default());
        Value::Object(all)
    }
}

fn row_json(metric: Metric, samples: &Samples) -> Value {
    let [swarm, peer] = [&samples.swarm, &samples.peer].map(|values| median_with_timeouts(values));
    // More than three decimals would exceed the precision of the measurement.
    let round = |value: f64| (value * 1e3).round() / 1e3;
    let ratio = swarm
        .zip(peer)
        .filter(|(swarm, _)| *swarm > 0.0)
        .map(|(swarm, peer)| round(peer / swarm));
    let baseline =
        (!samples.baseline.is_empty()).then(|| round(median(samples.baseline.iter().copied())));
    let spread = |values: &[Option<f64>]| {
        let known = || values.iter().flatten().copied();
        let (min, max) = (
            known().fold(f64::INFINITY, f64::min),
            known().fold(f64::NEG_INFINITY, f64::max),
        );
        let timeouts = values.iter().filter(|value| value.is_none()).count();
        json!({"min": min.is_finite().then(|| round(min)), "max": max.is_finite().then(|| round(max)),
            "runs": values.len(), "never": timeouts})
    };
    json!({
        "name": metric.name,
        "unit": metric.unit,
        "swarm": swarm.map(round),
        "peer": peer.map(round),
        "engines_alone": baseline,
        "ratio": ratio,
        "goal": metric.goal,
        "swarm_runs": spread(&samples.swarm),
        "peer_runs": spread(&samples.peer),
    })
}

/// Returns the median, counting a timeout as infinite. Returns `None` if the median is infinite or
/// there are no samples.
fn median_with_timeouts(values: &[Option<f64>]) -> Option<f64> {
    Some(median(
        values.iter().map(|value| value.unwrap_or(f64::INFINITY)),
    ))
    .filter(|median| median.is_finite())
}

/// Renders the output of [`Report::json`] as a Markdown table.
pub fn table(report: &Value) -> String {
    let mut text = String::from(
        "| metric | engines alone | Swarm | peer | peer / Swarm | goal for peer |\n|---|---|---|---|---|---|\n",
    );
    for row in report["rows"].as_array().into_iter().flatten() {
        let side = |side: &str| cell(&row[side], &row[format!("{side}_runs")], &row["unit"]);
        let ratio = row["ratio"].as_f64().map_or("-".to_owned(), ratio_text);
        let goal = match (row["goal"].as_f64(), row["peer"].as_f64()) {
            (Some(goal), Some(peer)) => {
                format!(
                    "{} {}",
                    format_number(goal),
                    if peer <= goal { "reached" } else { "MISSED" }
                )
            }
            (Some(goal), None) => format_number(goal),
            (None, _) => String::new(),
        };
        let name = row["name"].as_str().unwrap_or_default();
        let baseline = row["engines_alone"]
            .as_f64()
            .map_or(String::new(), |baseline| {
                let relative = row["peer"].as_f64().map_or(String::new(), |peer| {
                    format!("; peer {:.2} x", peer / baseline)
                });
                format!(
                    "{} {}{relative}",
                    format_number(baseline),
                    row["unit"].as_str().unwrap_or_default()
                )
            });
        text += &format!(
            "| {name} | {baseline} | {} | {} | {ratio} | {goal} |\n",
            side("swarm"),
            side("peer")
        );
    }
    text
}

/// Renders the short table for the README: the rows of [`metrics::SUMMARY`] that `report` contains.
pub fn summary_table(report: &Value) -> String {
    let mut text = String::from("| | Swarm | peer | peer / Swarm |\n|---|---|---|---|\n");
    for (metric, label) in metrics::SUMMARY {
        let Some(row) = report["rows"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|row| row["name"] == metric.name)
        else {
            continue;
        };
        let side = |side: &str| match row[side].as_f64() {
            Some(median) => format!("{} {}", format_number(median), metric.unit),
            None if row[format!("{side}_runs")]["runs"] == 0 => "not measured".to_owned(),
            None => "never".to_owned(),
        };
        let ratio = row["ratio"].as_f64().map_or("-".to_owned(), ratio_text);
        text += &format!(
            "| {label} | {} | {} | {ratio} |\n",
            side("swarm"),
            side("peer")
        );
    }
    text
}

fn cell(median: &Value, runs: &Value, unit: &Value) -> String {
    let number = |name: &str| runs[name].as_f64();
    let (count, timeouts) = (
        number("runs").unwrap_or(0.0),
        number("never").unwrap_or(0.0),
    );
    let unit = unit.as_str().unwrap_or_default();
    match (median.as_f64(), number("min").zip(number("max"))) {
        _ if count == 0.0 => "not measured".to_owned(),
        (Some(median), Some((min, max))) => {
            let timeouts = if timeouts > 0.0 {
                format!(", never in {timeouts} of {count}")
            } else {
                String::new()
            };
            format!(
                "{} {unit} ({}-{}{timeouts})",
                format_number(median),
                format_number(min),
                format_number(max)
            )
        }
        (_, Some((min, _))) => format!(
            "never in {timeouts} of {count} ({} {unit} in another)",
            format_number(min)
        ),
        _ => format!("never, in {count} of {count}"),
    }
}

fn ratio_text(ratio: f64) -> String {
    if ratio < 0.005 {
        "<0.01".to_owned()
    } else {
        format!("{ratio:.2}")
    }
}

/// Formats a value with about three significant digits.
fn format_number(value: f64) -> String {
    match value.abs() {
        // Whole numbers are usually counts.
        _ if value.fract() == 0.0 => format!("{value:.0}"),
        v if v < 0.005 => "<0.01".to_owned(),
        v if v < 10.0 => format!("{value:.2}"),
        v if v < 100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}

/// Replaces the generated section of `document`, or appends the section if there is none.
pub fn replace_section(document: &str, section: &str) -> String {
    let section = format!("{BEGIN_MARKER}\n{}\n{END_MARKER}", section.trim_end());
    match (document.find(BEGIN_MARKER), document.find(END_MARKER)) {
        (Some(begin), Some(end)) if begin < end => {
            format!(
                "{}{section}{}",
                &document[..begin],
                &document[end + END_MARKER.len()..]
            )
        }
        _ => format!("{}\n\n{section}\n", document.trim_end()),
    }
}

/// Loads the previous run's `benchmarks.json`. Returns `Null` if the file does not exist.
pub fn load_previous(docs: &Path) -> Result<Value> {
    let file = docs.join("benchmarks.json");
    if !file.exists() {
        return Ok(Value::Null);
    }
    let text = fs::read_to_string(&file).with_context(|| file.display().to_string())?;
    serde_json::from_str(&text)
        .with_context(|| format!("{} is not valid JSON: fix it or delete it", file.display()))
}

/// Writes `benchmarks.json` and the generated section of `benchmarks.md`. Also updates the README
/// in the parent directory, if it has the section markers.
pub fn write(docs: &Path, report: &Value, section: &str) -> Result<()> {
    let (document, data) = (docs.join("benchmarks.md"), docs.join("benchmarks.json"));
    ensure!(
        docs.is_dir(),
        "--docs {}: no such directory",
        docs.display()
    );
    let old = if document.exists() {
        fs::read_to_string(&document)?
    } else {
        "# Benchmarks\n".to_owned()
    };
    fs::write(&document, replace_section(&old, section))
        .with_context(|| document.display().to_string())?;
    let readme = docs.join("../README.md");
    if let Ok(old) = fs::read_to_string(&readme)
        && old.contains(BEGIN_MARKER)
    {
        fs::write(&readme, replace_section(&old, &summary_table(report)))
            .with_context(|| readme.display().to_string())?;
    }
    fs::write(&data, format!("{report:#}\n")).with_context(|| data.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    type Values<'v> = &'v [Option<f64>];

    fn report(samples: &[(Metric, Values, Values)]) -> Report {
        let mut report = Report::default();
        for (metric, swarm, peer) in samples {
            swarm
                .iter()
                .for_each(|value| report.add(Orchestrator::Swarm, *metric, *value));
            peer.iter()
                .for_each(|value| report.add(Orchestrator::Peer, *metric, *value));
        }
        report
    }

    #[test]
    fn row_has_both_medians_and_their_ratio() {
        let seconds = [Some(3.0), Some(1.0), Some(2.0)];
        let json = report(&[(
            metrics::CREATE_1,
            &seconds,
            &[Some(0.5), Some(0.4), Some(9.0)],
        )])
        .json(&Value::Null, json!({}));
        let row = &json["rows"][0];
        assert_eq!(
            (&row["name"], &row["swarm"], &row["peer"]),
            (&json!(metrics::CREATE_1.name), &json!(2.0), &json!(0.5))
        );
        assert_eq!(row["ratio"], json!(0.25));
        let table = table(&json);
        let line = table.lines().last().unwrap();
        assert!(
            line.ends_with("| 2 s (1-3) | 0.50 s (0.40-9) | 0.25 | 0.60 reached |"),
            "{line}"
        );
    }

    #[test]
    fn row_shows_baseline_only_if_measured() {
        let mut report = report(&[
            (metrics::CREATE_1, &[Some(3.0)], &[Some(0.6)]),
            (metrics::ROLLBACK, &[Some(3.0)], &[None]),
        ]);
        for value in [0.5, 0.4, 9.0] {
            report.add_baseline(metrics::CREATE_1, value);
        }
        let table = table(&report.json(&Value::Null, json!({})));
        let rows: Vec<&str> = table
            .lines()
            .skip(2)
            .map(|line| line.split('|').nth(2).unwrap().trim())
            .collect();
        assert_eq!(rows, ["0.50 s; peer 1.20 x", ""]);
    }

    #[test]
    fn timeouts_are_reported_as_never() {
        let json = report(&[(
            metrics::CREATE_1,
            &[None, None, Some(4.0)],
            &[Some(0.7), None, Some(0.9)],
        )])
        .json(&Value::Null, json!({}));
        let row = &json["rows"][0];
        assert_eq!(
            (&row["swarm"], &row["peer"], &row["ratio"]),
            (&Value::Null, &json!(0.9), &Value::Null)
        );
        let table = table(&json);
        assert!(
            table.contains(
                "| never in 2 of 3 (4 s in another) | 0.90 s (0.70-0.90, never in 1 of 3) | - | 0.60 MISSED |"
            ),
            "{table}"
        );
    }

    #[test]
    fn previous_rows_are_kept_in_table_order() {
        let first = report(&[
            (metrics::CREATE_5, &[Some(1.0)], &[Some(1.0)]),
            (metrics::CREATE_50, &[Some(8.0)], &[Some(6.0)]),
        ]);
        let first = first.json(&Value::Null, json!({"machine": "old"}));
        let second = report(&[
            (metrics::CREATE_1, &[Some(1.0)], &[]),
            (metrics::CREATE_50, &[Some(4.0)], &[Some(1.0)]),
        ]);
        let second = second.json(&first, json!({"machine": "new"}));
        let names: Vec<&Value> = second["rows"]
            .as_array()
            .unwrap()
            .iter()
            .map(|row| &row["name"])
            .collect();
        assert_eq!(
            names,
            [
                metrics::CREATE_1.name,
                metrics::CREATE_5.name,
                metrics::CREATE_50.name
            ]
        );
        assert_eq!(
            (&second["rows"][2]["swarm"], &second["machine"]),
            (&json!(4.0), &json!("new"))
        );
        assert!(
            table(&second).contains("| 1 s (1-1) | not measured | - | 0.60 |"),
            "{}",
            table(&second)
        );
    }

    #[test]
    fn replace_section_keeps_surrounding_text() {
        let document = replace_section("# Page\n\nold words\n", "first");
        assert!(
            document.starts_with("# Page\n\nold words\n\n") && document.contains("first"),
            "{document}"
        );
        let document = replace_section(&format!("{document}\n## Next\n"), "second\n");
        assert!(
            !document.contains("first")
                && document.contains("second")
                && document.ends_with("\n## Next\n"),
            "{document}"
        );
        assert_eq!(document.matches(BEGIN_MARKER).count(), 1);
    }

    #[test]
    fn readme_table_matches_measured_data() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let readme = fs::read_to_string(root.join("README.md")).unwrap();
        let report = load_previous(&root.join("docs")).unwrap();
        assert!(readme.contains(BEGIN_MARKER));
        assert_eq!(
            replace_section(&readme, &summary_table(&report)),
            readme,
            "the README's table differs from benchmarks.json; lab bench --against swarm writes both"
        );
    }

    #[test]
    fn summary_has_only_selected_rows_with_their_labels() {
        let json = report(&[
            (metrics::CREATE_1, &[Some(2.0)], &[Some(1.0)]),
            (metrics::CREATE_50, &[], &[Some(1.0)]),
        ])
        .json(&Value::Null, json!({}));
        let summary = summary_table(&json);
        let rows: Vec<&str> = summary.lines().skip(2).collect();
        assert_eq!(rows, ["| Start 50 replicas | not measured | 1 s | - |"]);
    }

    #[test]
    fn metric_names_are_unique() {
        let names: std::collections::BTreeSet<&str> =
            metrics::ALL.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), metrics::ALL.len());
    }
}
