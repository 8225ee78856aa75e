//! What a user feels through a real kube-apiserver. tests/kube/feel_test.go takes the measurements.

use std::error::Error;

use super::target::Target::{self, AtMost};
use super::{Options, columns};
use crate::binaries::run_command;
use crate::kube;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "kube";

const TARGETS: [(&str, Target); 4] = [
    ("one member: consistent list, median, ms", AtMost(0.1)),
    ("three members: consistent list, median, ms", AtMost(0.1)),
    ("one member: consistent get, median, ms", AtMost(0.1)),
    ("three members: consistent get, median, ms", AtMost(0.1)),
];

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let peers = options.chosen_peers();
    let file = tempfile::NamedTempFile::new()?;
    let mut columns: Vec<Vec<(String, f64)>> = Vec::new();
    for peer in &peers {
        let mut test = kube::command(&std::path::absolute(&peer.binary)?, "^TestFeel$")?;
        run_command(test.env("KELSON_FIGURES", file.path()).stdout(std::io::stderr()))?;
        columns.push(serde_json::from_slice(&std::fs::read(file.path())?)?);
    }
    columns::print("through kube-apiserver", &peers, &columns, &TARGETS);
    Ok(())
}
