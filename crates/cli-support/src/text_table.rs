//! Tables with aligned columns. They have no lines, so `awk` can read them too.

use std::fmt;

use mandoline_config_values::text::printable;
use serde_json::Value;

/// A table with a heading.
#[derive(Debug)]
pub struct TextTable {
    heading: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl TextTable {
    /// Creates a table without rows.
    pub fn new(heading: &[&'static str]) -> Self {
        Self { heading: heading.to_vec(), rows: vec![] }
    }

    /// Creates a table of a JSON array. Each column has a heading and a JSON pointer to its values,
    /// such as `/from/task`.
    pub fn of(rows: &Value, columns: &[(&'static str, &str)]) -> Self {
        let heading = columns.iter().map(|(heading, _)| *heading).collect();
        let mut table = Self { heading, rows: vec![] };
        for row in rows.as_array().into_iter().flatten() {
            table.row(
                columns
                    .iter()
                    .map(|(_, pointer)| row.pointer(pointer).map_or_else(String::new, cell)),
            );
        }
        table
    }

    /// Adds a row. An empty cell becomes a dash, so each row has the same number of words. Line
    /// feeds in cells are escaped.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let escape = |cell: String| {
            if cell.is_empty() {
                return "-".to_owned();
            }
            // Escaping changes the width, so it comes first.
            printable(&cell).replace('\n', "\\n").replace('\t', "\\t")
        };
        let row: Vec<String> = cells.into_iter().map(escape).collect();
        debug_assert_eq!(row.len(), self.heading.len(), "a cell for every column");
        self.rows.push(row);
    }

    fn layout(&self, column: usize) -> ColumnLayout {
        let widths = self.rows.iter().map(|row| row[column].chars().count());
        let is_number =
            |row: &Vec<String>| row[column] == "-" || row[column].parse::<f64>().is_ok();
        ColumnLayout {
            width: widths.chain([self.heading[column].len()]).max().unwrap_or_default(),
            is_numeric: !self.rows.is_empty() && self.rows.iter().all(is_number),
        }
    }
}

struct ColumnLayout {
    width: usize,
    /// Numeric columns are aligned to the right.
    is_numeric: bool,
}

/// Writes a JSON value for people. Numbers with a fraction are loads.
fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(list) => list.iter().map(cell).collect::<Vec<_>>().join(", "),
        Value::Number(load) if load.is_f64() => format!("{:.1}", load.as_f64().unwrap_or_default()),
        value => value.to_string(),
    }
}

impl fmt::Display for TextTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns: Vec<ColumnLayout> =
            (0..self.heading.len()).map(|column| self.layout(column)).collect();
        let mut line = |cells: &mut dyn Iterator<Item = &str>| {
            let mut text = String::new();
            for (cell, ColumnLayout { width, is_numeric }) in cells.zip(&columns) {
                if !text.is_empty() {
                    text.push_str("  ");
                }
                let padded =
                    if *is_numeric { format!("{cell:>width$}") } else { format!("{cell:<width$}") };
                text.push_str(&padded);
            }
            writeln!(f, "{}", text.trim_end())
        };
        line(&mut self.heading.iter().copied())?;
        for row in &self.rows {
            line(&mut row.iter().map(String::as_str))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_numbers_stand_right() {
        let mut table = TextTable::new(&["NAME", "SLICES", "NOTE"]);
        table.row(["a".into(), "7".into(), "x".into()]);
        table.row(["longer".into(), "1234567".into(), String::new()]);
        let expected = "NAME     SLICES  NOTE\na             7  x\nlonger  1234567  -\n";
        assert_eq!(table.to_string(), expected);
    }

    #[test]
    fn a_table_shows_parts_of_json() {
        let rows = serde_json::json!([
            { "name": "a", "load": 2.0, "slices": 7, "from": { "task": "b" }, "notes": ["x", "y"] },
            { "name": null, "load": 0.25, "slices": 12, "from": null, "notes": [] },
        ]);
        let columns = [
            ("NAME", "/name"),
            ("LOAD", "/load"),
            ("SLICES", "/slices"),
            ("FROM", "/from/task"),
            ("NOTES", "/notes"),
        ];
        let expected = "\
NAME  LOAD  SLICES  FROM  NOTES
a      2.0       7  b     x, y
-      0.2      12  -     -
";
        assert_eq!(TextTable::of(&rows, &columns).to_string(), expected);
    }

    #[test]
    fn a_cell_stays_in_its_line_whatever_it_holds() {
        let mut table = TextTable::new(&["REASON", "N"]);
        table.row(["a\nb\u{202e}c".into(), "1".into()]);
        assert_eq!(table.to_string(), "REASON         N\na\\nb\\u{202e}c  1\n");
    }

    #[test]
    fn a_table_without_rows_is_its_heading() {
        assert_eq!(TextTable::new(&["A", "B"]).to_string(), "A  B\n");
    }
}
