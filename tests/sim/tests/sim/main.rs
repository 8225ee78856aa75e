//! The tests of the simulations.

mod nightly {
    mod clusters;
    mod crash_points;
    mod failed_calls;
}

/// The README lists every transition of the table.
#[test]
fn the_table_of_transitions_is_documented() {
    let readme = include_str!("../../README.md");
    for row in kelson_sim::cluster::walk::table::TABLE {
        assert!(readme.contains(&format!("| `{}` |", row.name)), "README.md lacks {}", row.name);
    }
}
