//! The table of a single run: one column for each binary, and their ratio.

use super::Peer;
use super::target::Target;

pub(super) fn figure<T: Copy>(rows: &[(&str, T)], name: &str) -> Option<T> {
    rows.iter().find(|row| row.0 == name).map(|row| row.1)
}

/// All columns have the same rows.
pub(super) fn print(
    title: &str,
    peers: &[&Peer],
    columns: &[Vec<(impl AsRef<str>, f64)>],
    targets: &[(&str, Target)],
) {
    let mut heads: Vec<_> = peers.iter().map(|peer| peer.name).collect();
    heads.extend(["ratio", "target"].iter().filter(|_| peers.len() == 2));
    println!("\n| {title} | {} |", heads.join(" | "));
    println!("|---|{}", "---|".repeat(heads.len()));
    for (row, (name, _)) in columns[0].iter().enumerate() {
        let name = name.as_ref();
        let figures: Vec<f64> = columns.iter().map(|column| column[row].1).collect();
        let mut cells: Vec<_> = figures.iter().map(|figure| format!("{figure:.1}")).collect();
        if let [etcd, kelson] = figures[..] {
            let ratio = kelson / etcd;
            let checked = figure(targets, name).and_then(|target| target.check(ratio));
            cells.push(if etcd > 0.0 { format!("{ratio:.2}") } else { String::new() });
            cells.push(
                checked.map(|(text, verdict)| format!("{text}: {verdict}")).unwrap_or_default(),
            );
        }
        println!("| {name} | {} |", cells.join(" | "));
    }
}
