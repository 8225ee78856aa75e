//! The table of a single run: one column for each program, and their ratio.

use super::Peer;

pub(super) fn figure(rows: &[(&str, f64)], name: &str) -> Option<f64> {
    rows.iter().find(|row| row.0 == name).map(|row| row.1)
}

/// All columns have the same rows. `targets` has the highest ratio that a row should have.
pub(super) fn print(
    title: &str,
    peers: &[&Peer],
    columns: &[Vec<(impl AsRef<str>, f64)>],
    targets: &[(&str, f64)],
) {
    let mut heads: Vec<_> = peers.iter().map(|peer| peer.name).collect();
    heads.extend(["ratio", "target"].iter().filter(|_| peers.len() == 2));
    println!("| {title} | {} |", heads.join(" | "));
    println!("|---|{}", "---|".repeat(heads.len()));
    for (row, (name, _)) in columns[0].iter().enumerate() {
        let name = name.as_ref();
        let figures: Vec<f64> = columns.iter().map(|column| column[row].1).collect();
        let mut cells: Vec<_> = figures.iter().map(|figure| format!("{figure:.1}")).collect();
        if let [etcd, kelson] = figures[..] {
            let ratio = kelson / etcd;
            let verdict =
                |most| format!("{most}: {}", if ratio <= most { "met" } else { "missed" });
            cells.push(if etcd > 0.0 { format!("{ratio:.2}") } else { String::new() });
            cells.push(figure(targets, name).map(verdict).unwrap_or_default());
        }
        println!("| {name} | {} |", cells.join(" | "));
    }
}
