//! Prints text, tables and sizes in the style of etcd's tools.

use std::io::Write;

use comfy_table::{CellAlignment, ContentLineStyle, LineStyle, Table, presets};
pub(crate) use kelson_report::text::human;

/// Writes to standard output. If its reader has exited, that is not an error.
pub(crate) fn out(text: &str) {
    let _reader_is_gone = std::io::stdout().write_all(text.as_bytes());
}

/// Rows with lines around them. The titles are printed in capitals.
pub fn table(titles: &[&str], rows: &[Vec<String>]) -> String {
    let bars = ContentLineStyle::new('│', '│', '│');
    let rule = if rows.is_empty() {
        LineStyle::none()
    } else {
        LineStyle::new('├', '─', '┼', '┤')
    };
    let style = presets::UTF8_FULL_CONDENSED.header_lines(bars).content_lines(bars);
    let mut table = Table::new();
    table.load_style(style.header_separator(rule)).add_rows(rows);
    // Of an odd padding, etcdctl puts the larger half on the right of a title, and the library would on the left.
    let widths = table.column_max_content_widths().into_iter().chain(std::iter::repeat(0));
    let center =
        |(title, width): (&&str, u16)| format!("{:^1$}", title.to_uppercase(), width.into());
    table.set_header(titles.iter().zip(widths).map(center));
    table.column_iter_mut().for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    format!("{table}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_title_is_centered_as_by_etcdctl() {
        let row = ["started", "default", "1"].map(String::from).to_vec();
        let text = table(&["status", "name", "term"], &[row]);
        assert_eq!(text.lines().nth(1), Some("│ STATUS  │  NAME   │ TERM │"));
        assert_eq!(text.lines().nth(3), Some("│ started │ default │    1 │"));
    }
}
