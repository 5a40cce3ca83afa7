//! The results of the scale benchmark.

use netsim_lab::bench::results::Table;
use std::collections::BTreeMap;

/// A measured quantity.
#[derive(Debug, Clone, Copy)]
pub struct Column {
    /// The name in the progress report.
    pub key: &'static str,
    /// The heading in the Markdown table, with the unit.
    pub title: &'static str,
    /// The number of decimal places in the Markdown table.
    pub decimals: usize,
}

/// The measurements for one size.
#[derive(Debug)]
pub struct Row {
    /// The number of nodes, tasks or services.
    pub size: usize,
    /// The measured values by [`Column::key`].
    pub values: BTreeMap<&'static str, f64>,
    /// The reason why the row was not finished. It may still have some values.
    pub error: Option<String>,
}

impl Row {
    /// Creates a row without values.
    pub fn new(size: usize) -> Self {
        Self {
            size,
            values: BTreeMap::new(),
            error: None,
        }
    }

    /// Records a measured value.
    pub fn set(&mut self, column: Column, value: f64) {
        self.values.insert(column.key, value);
    }
}

/// The rows of one benchmark.
#[derive(Debug)]
pub struct Series {
    /// The title of the table.
    pub title: &'static str,
    /// What [`Row::size`] counts.
    pub unit: &'static str,
    /// The columns, in order.
    pub columns: &'static [Column],
    /// One row per size.
    pub rows: Vec<Row>,
}

impl Series {
    /// Formats the values that were measured, and marks the others.
    pub fn table(&self) -> Table {
        let mut titles = vec![self.unit];
        titles.extend(self.columns.iter().map(|column| column.title));
        let mut table = Table::new(self.title, &titles);

        for row in &self.rows {
            let mut cells = vec![row.size.to_string()];
            for Column { key, decimals, .. } in self.columns {
                cells.push(match row.values.get(key) {
                    Some(value) => format!("{value:.decimals$}"),
                    None => "not finished".to_owned(),
                });
            }
            table.rows.push(cells);
        }
        table
    }
}
