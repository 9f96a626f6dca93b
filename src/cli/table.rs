//! Formats rows as a text table with a header and aligned columns.

/// A text table. Cells are printed as given, so callers escape users' text with `printable`.
pub(super) struct Table {
    /// The header, followed by the rows.
    rows: Vec<Vec<String>>,
    right_aligned: Vec<usize>,
}

impl Table {
    pub fn new(headers: &[&str]) -> Self {
        let header = headers.iter().map(|&header| header.to_owned()).collect();
        Self { rows: vec![header], right_aligned: Vec::new() }
    }

    /// Aligns these columns, counted from 0, to the right.
    pub fn right_align(mut self, columns: &[usize]) -> Self {
        debug_assert!(
            columns.iter().all(|column| *column < self.rows[0].len()),
            "an aligned column has no header"
        );
        self.right_aligned = columns.to_vec();
        self
    }

    /// Appends a row.
    pub fn row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Returns the header line and one line per row, without trailing spaces.
    pub fn lines(&self) -> Vec<String> {
        let mut widths = vec![0; self.rows.iter().map(Vec::len).max().unwrap_or(0)];
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        self.rows.iter().map(|row| self.line(row, &widths)).collect()
    }

    fn line(&self, row: &[String], widths: &[usize]) -> String {
        let cells = row.iter().zip(widths).enumerate().map(|(column, (cell, width))| {
            // Padded by hand: `format!` panics on a width above 65,535.
            let padding = " ".repeat(width - cell.chars().count());
            if self.right_aligned.contains(&column) {
                padding + cell
            } else {
                format!("{cell}{padding}")
            }
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_line_up_under_their_headers() {
        let mut table = Table::new(&["NAME", "COPIES", "STATE"]).right_align(&[1]);
        table.row(vec!["größer".into(), "3".into(), "ok".into()]);
        table.row(vec!["b".into(), "12".into()]);
        assert_eq!(
            table.lines(),
            ["NAME    COPIES  STATE", "größer       3  ok", "b           12"]
        );
    }
}
