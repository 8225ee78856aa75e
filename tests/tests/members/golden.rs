//! Every golden script was recorded from a real etcd, and Kelson must give the same answers, with
//! TLS and without.

use kelson_tests::binaries::kelson_binary;
use kelson_tests::script::{self, Transport};

fn scripts_equal_the_recorded_answers(transport: Transport) {
    let outcomes = script::run_all(script::all(), &kelson_binary(), transport);
    let pairs: usize = outcomes.iter().map(|outcome| outcome.pairs).sum();
    assert!(pairs >= 300, "only {pairs} request/response pairs");
    let differences: Vec<_> =
        outcomes.into_iter().filter_map(|outcome| outcome.verdict.err()).collect();
    assert!(
        differences.is_empty(),
        "{} scripts differ\n{}",
        differences.len(),
        differences.join("\n")
    );
}

#[test]
fn scripts_equal_the_recorded_answers_without_tls() {
    scripts_equal_the_recorded_answers(Transport::Plain);
}

mod nightly {
    use super::*;

    #[test]
    fn scripts_equal_the_recorded_answers_with_tls() {
        scripts_equal_the_recorded_answers(Transport::Tls);
    }
}
