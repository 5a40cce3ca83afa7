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
        let position = self.samples.iter().position(|(known, _)| *known == metric);
        let index = match position {
            Some(index) => index,
            None => {
                self.samples.push((metric, Samples::default()));
                self.samples.len() - 1
            }
        };

        let (_, samples) = &mut self.samples[index];
        samples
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
        let mut rows = Vec::new();
        for metric in metrics::ALL {
            let measured = self.samples.iter().find(|(known, _)| known == metric);
            if let Some((_, samples)) = measured {
                rows.push(row_json(*metric, samples));
            } else if let Some(row) = find_row(previous, metric) {
                rows.push(row.clone());
            }
        }

        let mut all = Map::from_iter([("rows".to_owned(), Value::Array(rows))]);
        all.extend(environment.as_object().cloned().unwrap_or_default());
        Value::Object(all)
    }
}

/// Returns a metric's row in the output of [`Report::json`].
fn find_row<'r>(report: &'r Value, metric: &Metric) -> Option<&'r Value> {
    let rows = report["rows"].as_array()?;
    rows.iter().find(|row| row["name"] == metric.name)
}

fn row_json(metric: Metric, samples: &Samples) -> Value {
    let swarm = median_with_timeouts(&samples.swarm);
    let peer = median_with_timeouts(&samples.peer);
    let ratio = match (swarm, peer) {
        (Some(swarm), Some(peer)) if swarm > 0.0 => Some(round(peer / swarm)),
        _ => None,
    };
    let baseline = if samples.baseline.is_empty() {
        None
    } else {
        Some(round(median(samples.baseline.iter().copied())))
    };

    json!({
        "name": metric.name,
        "unit": metric.unit,
        "swarm": swarm.map(round),
        "peer": peer.map(round),
        "engines_alone": baseline,
        "ratio": ratio,
        "goal": metric.goal,
        "swarm_runs": runs_json(&samples.swarm),
        "peer_runs": runs_json(&samples.peer),
    })
}

/// Returns the range of the samples, their number, and the number of timeouts.
fn runs_json(values: &[Option<f64>]) -> Value {
    let finished = values.iter().flatten().copied();
    let min = finished.clone().fold(f64::INFINITY, f64::min);
    let max = finished.fold(f64::NEG_INFINITY, f64::max);
    let timeouts = values.iter().filter(|value| value.is_none()).count();

    json!({
        "min": min.is_finite().then(|| round(min)),
        "max": max.is_finite().then(|| round(max)),
        "runs": values.len(),
        "never": timeouts,
    })
}

/// Rounds to three decimals. More would exceed the precision of the measurement.
fn round(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

/// Returns the median, counting a timeout as infinite. Returns `None` if the median is infinite or
/// there are no samples.
fn median_with_timeouts(values: &[Option<f64>]) -> Option<f64> {
    let median = median(values.iter().map(|value| value.unwrap_or(f64::INFINITY)));
    median.is_finite().then_some(median)
}

/// Renders the output of [`Report::json`] as a Markdown table.
pub fn table(report: &Value) -> String {
    let mut text = String::from(
        "| metric | engines alone | Swarm | peer | peer / Swarm | goal for peer |\n\
         |---|---|---|---|---|---|\n",
    );

    for row in report["rows"].as_array().into_iter().flatten() {
        let name = row["name"].as_str().unwrap_or_default();
        let baseline = baseline_cell(row);
        let swarm = result_cell(row, "swarm");
        let peer = result_cell(row, "peer");
        let ratio = ratio_cell(row);
        let goal = goal_cell(row);
        text += &format!("| {name} | {baseline} | {swarm} | {peer} | {ratio} | {goal} |\n");
    }
    text
}

/// Renders the short table for the README: the rows of [`metrics::SUMMARY`], and every row in which
/// peer is behind.
pub fn summary_table(report: &Value) -> String {
    let mut text = String::from("| | Swarm | peer | peer / Swarm |\n|---|---|---|---|\n");

    for metric in metrics::ALL {
        let Some(row) = find_row(report, metric) else {
            continue;
        };
        let label = match metrics::SUMMARY.iter().find(|(listed, _)| listed == metric) {
            Some((_, label)) => (*label).to_owned(),
            None if is_behind(row) => standalone_label(metric),
            None => continue,
        };

        let swarm = summary_cell(row, "swarm", metric.unit);
        let peer = summary_cell(row, "peer", metric.unit);
        let ratio = ratio_cell(row);
        text += &format!("| {label} | {swarm} | {peer} | {ratio} |\n");
    }
    text
}

/// Returns true if peer's median is worse than Swarm's, which includes a timeout.
fn is_behind(row: &Value) -> bool {
    let median = |side: &str| row[side].as_f64().unwrap_or(f64::INFINITY);
    row["peer_runs"]["runs"] != 0 && median("peer") > median("swarm")
}

/// Returns a metric's name with a capital letter. A sub-row starts with the name of its main row.
fn standalone_label(metric: &Metric) -> String {
    let earlier = metrics::ALL.iter().take_while(|other| *other != metric);
    let main_row = earlier.filter(|other| !other.name.starts_with('-')).last();

    let mut label = match main_row.zip(metric.name.strip_prefix("- ")) {
        Some((main_row, variant)) => format!("{} (here: {variant})", main_row.name),
        None => metric.name.to_owned(),
    };
    if let Some(first) = label.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    label
}

/// Formats the median of one side, `swarm` or `peer`.
fn summary_cell(row: &Value, side: &str, unit: &str) -> String {
    match row[side].as_f64() {
        Some(median) => format!("{} {unit}", format_number(median)),
        None if row[format!("{side}_runs")]["runs"] == 0 => "not measured".to_owned(),
        None => "never".to_owned(),
    }
}

/// Formats the median, the range and the timeouts of one side, `swarm` or `peer`.
fn result_cell(row: &Value, side: &str) -> String {
    let unit = row["unit"].as_str().unwrap_or_default();
    let runs = &row[format!("{side}_runs")];
    let count = runs["runs"].as_f64().unwrap_or(0.0);
    let timeouts = runs["never"].as_f64().unwrap_or(0.0);
    if count == 0.0 {
        return "not measured".to_owned();
    }

    // There is no range if every run timed out.
    let Some((min, max)) = runs["min"].as_f64().zip(runs["max"].as_f64()) else {
        return format!("never, in {count} of {count}");
    };
    let min = format_number(min);
    let max = format_number(max);

    // There is no median if at least half of the runs timed out.
    let Some(median) = row[side].as_f64() else {
        return format!("never in {timeouts} of {count} ({min} {unit} in another)");
    };

    let timeouts = if timeouts > 0.0 {
        format!(", never in {timeouts} of {count}")
    } else {
        String::new()
    };
    format!("{} {unit} ({min}-{max}{timeouts})", format_number(median))
}

/// Formats the engine-only baseline, and peer's median as a multiple of it.
fn baseline_cell(row: &Value) -> String {
    let Some(baseline) = row["engines_alone"].as_f64() else {
        return String::new();
    };

    let unit = row["unit"].as_str().unwrap_or_default();
    let relative = match row["peer"].as_f64() {
        Some(peer) => format!("; peer {:.2} x", peer / baseline),
        None => String::new(),
    };
    format!("{} {unit}{relative}", format_number(baseline))
}

fn goal_cell(row: &Value) -> String {
    let Some(goal) = row["goal"].as_f64() else {
        return String::new();
    };

    match row["peer"].as_f64() {
        Some(peer) if peer <= goal => format!("{} reached", format_number(goal)),
        Some(_) => format!("{} MISSED", format_number(goal)),
        None => format_number(goal),
    }
}

fn ratio_cell(row: &Value) -> String {
    match row["ratio"].as_f64() {
        Some(ratio) if ratio < 0.005 => "<0.01".to_owned(),
        Some(ratio) => format!("{ratio:.2}"),
        None => "-".to_owned(),
    }
}

/// Formats a value with about three significant digits.
fn format_number(value: f64) -> String {
    match value.abs() {
        // Whole numbers are usually counts.
        _ if value.fract() == 0.0 => format!("{value:.0}"),
        magnitude if magnitude < 0.005 => "<0.01".to_owned(),
        magnitude if magnitude < 10.0 => format!("{value:.2}"),
        magnitude if magnitude < 100.0 => format!("{value:.1}"),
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
    ensure!(
        docs.is_dir(),
        "--docs {}: no such directory",
        docs.display()
    );

    let document = docs.join("benchmarks.md");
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

    let data = docs.join("benchmarks.json");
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
    fn summary_keeps_every_row_in_which_peer_is_behind() {
        let json = report(&[
            (metrics::SCALE_20, &[Some(1.0)], &[Some(2.0)]),
            (metrics::ROLLING_5_AT_ONCE, &[Some(1.0)], &[None]),
            (metrics::FAILED_DRAIN, &[Some(0.0)], &[Some(1.0)]),
        ])
        .json(&Value::Null, json!({}));

        let summary = summary_table(&json);

        for expected in [
            "| Scale 5 -> 20 | 1 s | 2 s | 2.00 |",
            "100 ms (here: with parallelism 5) | 1 s | never |",
            "| 0 failed | 1 failed |",
        ] {
            assert!(summary.contains(expected), "{summary}");
        }
    }

    #[test]
    fn metric_names_are_unique() {
        let names: std::collections::BTreeSet<&str> =
            metrics::ALL.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), metrics::ALL.len());
    }
}
