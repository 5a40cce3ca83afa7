//! Table layout of the docker CLI. Columns are at least three spaces apart, and at least ten
//! characters wide including that gap. The last column is not padded.

use crate::escape;
use std::cmp::Ordering;

const GAP: usize = 3;
const MIN_WIDTH: usize = 10;

/// Formats a table. Every row must have as many cells as the header.
pub fn format_table(header: &[&str], rows: &[Vec<String>]) -> String {
    let escape_row = |row: &Vec<String>| row.iter().map(|cell| escape::one_line(cell)).collect();
    let rows: &[Vec<String>] = &rows.iter().map(escape_row).collect::<Vec<_>>();

    let widths: Vec<usize> = header
        .iter()
        .enumerate()
        .map(|(column, title)| column_width(title, rows, column))
        .collect();
    let header: Vec<String> = header.iter().map(ToString::to_string).collect();

    let mut out = String::new();
    for row in std::iter::once(&header).chain(rows) {
        for (column, cell) in row.iter().enumerate() {
            out.push_str(cell);

            let is_last = column + 1 == row.len();
            if !is_last {
                let width = widths.get(column).copied().unwrap_or(0);
                let padding = width.saturating_sub(cell.chars().count());
                out.push_str(&" ".repeat(padding));
            }
        }
        out.push('\n');
    }

    out
}

/// Returns the width of a column in characters, including the gap that follows it.
fn column_width(title: &str, rows: &[Vec<String>], column: usize) -> usize {
    let widest_cell = rows
        .iter()
        .filter_map(|row| row.get(column))
        .map(|cell| cell.chars().count())
        .max()
        .unwrap_or(0);
    let widest = widest_cell.max(title.chars().count());
    (widest + GAP).max(MIN_WIDTH)
}

/// Compares strings in natural order: digits are compared as numbers, so web.2 sorts before web.10.
pub fn natural_cmp(mut a: &str, mut b: &str) -> Ordering {
    loop {
        // If both strings continue with a number, compare the whole numbers.
        let digits_a = leading_digits(a);
        let digits_b = leading_digits(b);
        if !digits_a.is_empty() && !digits_b.is_empty() {
            let order = compare_numbers(digits_a, digits_b);
            if order.is_ne() {
                return order;
            }

            a = a.strip_prefix(digits_a).unwrap_or_default();
            b = b.strip_prefix(digits_b).unwrap_or_default();
            continue;
        }

        // Otherwise compare one character.
        let mut chars_a = a.chars();
        let mut chars_b = b.chars();
        let next_a = chars_a.next();
        let next_b = chars_b.next();
        if next_a != next_b || next_a.is_none() {
            return next_a.cmp(&next_b);
        }

        a = chars_a.as_str();
        b = chars_b.as_str();
    }
}

/// Compares two decimal numbers of any length. Of two equal numbers, the one with fewer leading
/// zeros sorts first.
fn compare_numbers(a: &str, b: &str) -> Ordering {
    let trimmed_a = a.trim_start_matches('0');
    let trimmed_b = b.trim_start_matches('0');

    trimmed_a
        .len()
        .cmp(&trimmed_b.len())
        .then_with(|| trimmed_a.cmp(trimmed_b))
        .then_with(|| a.len().cmp(&b.len()))
}

fn leading_digits(text: &str) -> &str {
    let end = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    text.get(..end).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_padded_except_the_last() {
        let rows = vec![
            vec!["a".to_owned(), "b".to_owned(), String::new()],
            vec!["abcdefghij".to_owned(), String::new(), "x".to_owned()],
        ];
        let text = format_table(&["ID", "ERROR", "PORTS"], &rows);
        assert_eq!(
            text,
            "ID           ERROR     PORTS\na            b         \nabcdefghij             x\n"
        );
    }

    #[test]
    fn natural_order_compares_digits_as_numbers() {
        let mut names = ["web.10", "web.2", "web", "a9", "a010", "a10"];
        names.sort_by(|a, b| natural_cmp(a, b));
        assert_eq!(names, ["a9", "a10", "a010", "web", "web.2", "web.10"]);
    }
}
