//! A table that explains its own columns. Each column is declared with its meaning, so no table of
//! the simulator can lack a legend.

use std::fmt;

use mandoline_cli_support::text_table::TextTable;

/// The heading of a column, and what its figures mean.
pub(crate) type Column = (&'static str, &'static str);

/// A table with a legend below it.
#[derive(Debug)]
pub(crate) struct ExplainedTable {
    columns: Vec<Column>,
    table: TextTable,
}

impl ExplainedTable {
    pub(crate) fn new(columns: &[Column]) -> Self {
        let headings: Vec<&str> = columns.iter().map(|(heading, _)| *heading).collect();
        Self { columns: columns.to_vec(), table: TextTable::new(&headings) }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.table.row(cells);
    }
}

impl fmt::Display for ExplainedTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.table)?;
        let width = self.columns.iter().map(|(heading, _)| heading.len()).max().unwrap_or(0);
        for (heading, meaning) in &self.columns {
            // Further lines of a meaning begin below its first line.
            let headings = std::iter::once(*heading).chain(std::iter::repeat(""));
            for (heading, line) in headings.zip(meaning.lines()) {
                writeln!(f, "  {heading:<width$}  {line}")?;
            }
        }
        Ok(())
    }
}
