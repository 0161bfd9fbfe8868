//! The table printer shared by all CLI commands.

use std::fmt::{self, Display};

/// A table with auto-sized columns, displayed in kubectl's style.
#[derive(Debug)]
pub struct Table {
    /// The first row holds the titles.
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table with these column titles.
    pub fn new(titles: &[&str]) -> Self {
        Self::with_rows(titles, Vec::new())
    }

    pub(crate) fn with_rows(titles: &[&str], mut rows: Vec<Vec<String>>) -> Self {
        rows.insert(0, titles.iter().map(ToString::to_string).collect());
        Self { rows }
    }

    /// Appends a row.
    pub fn row(&mut self, cells: &[&dyn Display]) {
        self.rows.push(cells.iter().map(ToString::to_string).collect());
    }

    /// Renders a header line followed by one line per row.
    pub fn lines(&self) -> Vec<String> {
        let lines = self.render(|_, cell, width| format!("{cell:<width$}   "));
        lines.iter().map(|line| line.trim_end().to_owned()).collect()
    }

    /// The format of `etcdctl --write-out table`, which scripts depend on.
    pub(crate) fn bordered(&self) -> String {
        let border = &self.render(|_, _, width| format!("+-{:-<width$}-", ""))[0];
        let lines = self.render(|row, cell, width| match row {
            0 => format!("| {cell:^width$} "),
            _ => format!("| {cell:>width$} "),
        });
        let body: String = lines[1..].iter().flat_map(|line| [line.as_str(), "|\n"]).collect();
        format!("{border}+\n{}|\n{border}+\n{body}{border}+\n", lines[0])
    }

    /// Renders each row. `pad` receives the row index, the cell and the column width.
    fn render(&self, pad: fn(usize, &str, usize) -> String) -> Vec<String> {
        let width =
            |column: usize| self.rows.iter().filter_map(|row| Some(row.get(column)?.chars().count())).max();
        let widths: Vec<usize> = (0..self.rows[0].len()).filter_map(width).collect();
        let rows = self.rows.iter().enumerate();
        rows.map(|(n, row)| row.iter().zip(&widths).map(|(cell, width)| pad(n, cell, *width)).collect())
            .collect()
    }
}

impl Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.lines().join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_their_widest_cell_in_both_styles() {
        let mut table = Table::new(&["A", "BB"]);
        table.row(&[&"één", &1]);
        assert_eq!(table.to_string(), "A     BB\néén   1");
        assert_eq!(
            table.bordered(),
            "+-----+----+\n|  A  | BB |\n+-----+----+\n| één |  1 |\n+-----+----+\n"
        );
    }
}
