//! The results of the scale benchmark, as Markdown and as JSON.

use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// A measured quantity.
#[derive(Debug, Clone, Copy)]
pub struct Column {
    /// The key in the JSON output.
    pub key: &'static str,
    /// The heading in the Markdown table, with the unit.
    pub title: &'static str,
    /// The number of decimal places in the Markdown table.
    pub decimals: usize,
}

/// The measurements for one size.
#[derive(Debug, Serialize)]
pub struct Row {
    /// The number of nodes, tasks or services.
    pub size: usize,
    /// The measured values by [`Column::key`].
    pub values: BTreeMap<&'static str, f64>,
    /// The simulator's figures for some of the values.
    pub simulated: BTreeMap<&'static str, f64>,
    /// The reason why the row was not finished. It may still have some values.
    pub error: Option<String>,
}

impl Row {
    /// Creates a row without values.
    pub fn new(size: usize) -> Self {
        Self {
            size,
            values: BTreeMap::new(),
            simulated: BTreeMap::new(),
            error: None,
        }
    }

    /// Records a measured value.
    pub fn set(&mut self, column: Column, value: f64) {
        self.values.insert(column.key, value);
    }
}

/// The rows of one benchmark.
#[derive(Debug, Serialize)]
pub struct Table {
    /// The name of the benchmark.
    pub name: &'static str,
    /// What [`Row::size`] counts.
    pub unit: &'static str,
    /// The columns, in order.
    #[serde(skip)]
    pub columns: &'static [Column],
    /// One row per size.
    pub rows: Vec<Row>,
}

impl Table {
    /// Appends the heading, the table, and the reason for each unfinished row.
    fn write_markdown(&self, text: &mut String) {
        let Self {
            name,
            unit,
            columns,
            rows,
        } = self;
        let titles: Vec<&str> = columns.iter().map(|column| column.title).collect();
        let _ = writeln!(text, "\n### {name}\n\n| {unit} | {} |", titles.join(" | "));
        let _ = writeln!(text, "|---|{}", "---|".repeat(columns.len()));

        for row in rows {
            let _ = write!(text, "| {} |", row.size);
            for Column { key, decimals, .. } in *columns {
                match row.values.get(key) {
                    Some(real) => *text += &format!(" {real:.decimals$} |"),
                    None => text.push_str(" not finished |"),
                }
            }
            text.push('\n');
        }

        for row in rows {
            if let Some(error) = &row.error {
                let _ = writeln!(text, "\nSize {} was not finished: {error}", row.size);
            }
        }
    }

    /// Appends a Markdown row for each value that was both measured and simulated.
    fn write_comparison_rows(&self, text: &mut String) {
        let name = self.name;
        for row in &self.rows {
            for Column {
                key,
                title,
                decimals,
            } in self.columns
            {
                let Some((real, simulated)) = row.values.get(key).zip(row.simulated.get(key))
                else {
                    continue;
                };

                let size = row.size;
                let ratio = real / simulated;
                let figures = format!("{real:.decimals$} | {simulated:.decimals$} | {ratio:.1}");
                let _ = writeln!(text, "| {name}: {title} | {size} | {figures} |");
            }
        }
    }
}

/// All results of a run.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The number of CPUs that all agents shared.
    pub cpus: usize,
    /// False if the traffic figures include the loopback traffic of other programs.
    pub traffic_is_isolated: bool,
    /// One table per benchmark.
    pub tables: Vec<Table>,
}

impl Report {
    /// Returns the number of rows that were not finished.
    pub fn unfinished(&self) -> usize {
        self.tables
            .iter()
            .flat_map(|table| &table.rows)
            .filter(|row| row.error.is_some())
            .count()
    }

    /// Formats the report as Markdown.
    pub fn markdown(&self) -> String {
        let mut text = format!(
            "Real agents with the built-in engine, on loopback, sharing {} CPUs.\n",
            self.cpus
        );
        if !self.traffic_is_isolated {
            text.push_str(
                "No network namespace was available, \
                 so the traffic includes that of other programs.\n",
            );
        }

        let mut comparison = String::new();
        for table in &self.tables {
            table.write_markdown(&mut text);
            table.write_comparison_rows(&mut comparison);
        }

        if !comparison.is_empty() {
            text.push_str(
                "\n### Real and simulated\n\n| | Nodes | Real | Simulated | Real / simulated |\n",
            );
            let _ = write!(text, "|---|---|---|---|---|\n{comparison}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_row_shows_partial_values_and_reason() {
        const COLUMNS: &[Column] = &[
            Column {
                key: "a",
                title: "A",
                decimals: 1,
            },
            Column {
                key: "b",
                title: "B",
                decimals: 0,
            },
        ];
        let mut row = Row {
            error: Some("too slow".to_owned()),
            simulated: [("a", 0.5)].into(),
            ..Row::new(5)
        };
        row.set(COLUMNS[0], 2.0);
        let table = Table {
            name: "idle",
            unit: "Nodes",
            columns: COLUMNS,
            rows: vec![row],
        };
        let report = Report {
            cpus: 2,
            traffic_is_isolated: true,
            tables: vec![table],
        };
        let text = report.markdown();
        for line in [
            "| 5 | 2.0 | not finished |",
            "Size 5 was not finished: too slow",
            "| 5 | 2.0 | 0.5 | 4.0 |",
        ] {
            assert!(text.contains(line), "{text}");
        }
        assert_eq!(report.unfinished(), 1);
    }
}
