//! Prints results in the output formats of etcd's tools.

use std::io::Write;

use clap::ArgMatches;
use comfy_table::{CellAlignment, ContentLineStyle, LineStyle, Table, presets};
pub(crate) use kelson_report::text::human;

use super::ToolError;

/// Writes to standard output. If its reader has exited, that is not an error.
pub(crate) fn out(text: &str) {
    let _reader_is_gone = std::io::stdout().write_all(text.as_bytes());
}

/// One column of a result: its names in the formats `table`, `fields` and `json`, and its value.
pub(super) struct ResultColumn {
    pub(super) title: &'static str,
    pub(super) field: &'static str,
    pub(super) json: &'static str,
    /// The value in the formats `table` and `simple`.
    pub(super) shown: String,
    /// The value in the formats `json` and `fields`.
    pub(super) exact: serde_json::Value,
}

/// Prints a result of one row.
pub(super) fn print_row(matches: &ArgMatches, columns: &[ResultColumn]) -> Result<(), ToolError> {
    let format = matches.get_one::<String>("write-out").map_or("simple", String::as_str);
    out(&match format {
        "json" => json(columns),
        "fields" => fields(columns),
        "table" => {
            let titles: Vec<&str> = columns.iter().map(|column| column.title).collect();
            table(&titles, &[columns.iter().map(|column| column.shown.clone()).collect()])
        }
        "simple" => simple(columns),
        other => return Err(ToolError::feature(format!("{other} not supported as output format"))),
    });
    Ok(())
}

/// Checks the output format before a command does its work.
pub(super) fn check_format(matches: &ArgMatches) -> Result<(), ToolError> {
    match matches.get_one::<String>("write-out").map(String::as_str) {
        Some("protobuf") => Err(ToolError::feature("protobuf not supported as output format")),
        _ => Ok(()),
    }
}

fn simple(columns: &[ResultColumn]) -> String {
    let shown: Vec<&str> = columns.iter().map(|column| column.shown.as_str()).collect();
    format!("{}\n", shown.join(", "))
}

fn json(columns: &[ResultColumn]) -> String {
    // The order of the columns matters, and a JSON map would not keep it.
    let pairs: Vec<String> =
        columns.iter().map(|column| format!("\"{}\":{}", column.json, column.exact)).collect();
    format!("{{{}}}\n", pairs.join(","))
}

fn fields(columns: &[ResultColumn]) -> String {
    let mut text = String::new();
    for column in columns {
        let value = match &column.exact {
            serde_json::Value::String(value) => value.clone(),
            other => other.to_string(),
        };
        text += &format!("\"{}\" : {value}\n", column.field);
    }
    text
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
