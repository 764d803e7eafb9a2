//! Tables for people.

use std::fmt;

/// A table with a header. Cells are right-aligned, headers are centred.
#[derive(Debug)]
pub(crate) struct TextTable {
    rows: Vec<Vec<String>>,
}

impl TextTable {
    pub(crate) fn new(header: &[&str]) -> TextTable {
        TextTable {
            rows: vec![header.iter().map(|h| h.to_uppercase()).collect()],
        }
    }

    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.rows
            .push(cells.into_iter().map(|c| c.trim().to_owned()).collect());
    }

    /// Adds a first column, with one cell for each row.
    pub(crate) fn prepend_column(&mut self, header: &str, cells: impl Iterator<Item = String>) {
        let column = [header.to_uppercase()].into_iter().chain(cells);
        for (row, cell) in self.rows.iter_mut().zip(column) {
            row.insert(0, cell);
        }
    }

    /// Formats the table without borders, with two spaces between columns. `left_aligned` contains the indexes of the
    /// left-aligned columns.
    pub(crate) fn without_borders(&self, left_aligned: &[usize]) -> String {
        let widths = self.widths();
        let mut out = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (column, (cell, &width)) in row.iter().zip(&widths).enumerate() {
                line += &if left_aligned.contains(&column) {
                    format!("{cell:<width$}  ")
                } else {
                    format!("{cell:>width$}  ")
                };
            }
            out.push_str(line.trim_end());
            out.push('\n');
        }
        out
    }

    fn widths(&self) -> Vec<usize> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        (0..columns).map(|column| self.width(column)).collect()
    }

    /// Returns the number of characters in the longest cell of a column.
    fn width(&self, column: usize) -> usize {
        let cells = self.rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    }
}

impl fmt::Display for TextTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let widths = self.widths();
        let bars: Vec<_> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        let Some((header, body)) = self.rows.split_first() else {
            unreachable!("a table is created with its header")
        };

        writeln!(f, "┌{}┐", bars.join("┬"))?;
        for (cell, &width) in header.iter().zip(&widths) {
            write!(f, "│ {cell:^width$} ")?;
        }
        writeln!(f, "│")?;
        writeln!(f, "├{}┤", bars.join("┼"))?;

        for row in body {
            for (cell, &width) in row.iter().zip(&widths) {
                write!(f, "│ {cell:>width$} ")?;
            }
            writeln!(f, "│")?;
        }
        writeln!(f, "└{}┘", bars.join("┴"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_columns_are_aligned_and_end_without_spaces() {
        let mut table = TextTable::new(&["id", "name"]);
        table.row(vec!["7".into(), "é".into()]);
        table.row(vec!["123".into(), "four".into()]);
        assert_eq!(
            table.without_borders(&[1]),
            " ID  NAME\n  7  é\n123  four\n"
        );
    }

    #[test]
    fn headers_are_centered_and_cells_right_aligned() {
        let mut table = TextTable::new(&["id", "status", "name"]);
        table.row(vec!["ac7c".into(), "started".into(), "é".into()]);
        let expected = "\
┌──────┬─────────┬──────┐
│  ID  │ STATUS  │ NAME │
├──────┼─────────┼──────┤
│ ac7c │ started │    é │
└──────┴─────────┴──────┘
";
        assert_eq!(table.to_string(), expected);
    }
}
