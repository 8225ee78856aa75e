//! Prints results in the output formats of etcd's tools.

use clap::ArgMatches;

use super::ToolError;
use crate::common::print::{out, table};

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
