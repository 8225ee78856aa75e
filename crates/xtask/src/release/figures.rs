//! Demands that the pages with measurements describe the product that is released.

use crate::dist::{is_same_product, read};
use crate::programs::root;

/// Each says "commit" before the commit that it was measured on.
const PAGES: [&str; 3] = ["README.md", "docs/PERFORMANCE.md", "docs/COMPATIBILITY.md"];

/// The figures describe the server, so a change of these needs no new measurement. `kelson bench` uses the
/// client library for etcd and Kelson alike.
const TOOLS: [&str; 3] =
    [":!crates/client", ":!crates/cli/src/mirror", ":!crates/server/src/report/findings"];

pub(super) fn check() -> Result<(), String> {
    let is_current = |commit: &str| is_same_product(commit, &TOOLS);
    PAGES.into_iter().try_for_each(|page| {
        judge(&read(&root().join(page))?, is_current).map_err(|reason| format!("{page} {reason}"))
    })
}

fn judge(text: &str, is_current: impl Fn(&str) -> bool) -> Result<(), String> {
    let words: Vec<_> =
        text.split(|it: char| !it.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let is_hash = |word: &&str| word.len() >= 7 && word.chars().all(|it| it.is_ascii_hexdigit());
    let named = words.windows(2).filter(|pair| pair[0].eq_ignore_ascii_case("commit"));
    let commits: Vec<_> = named.map(|pair| pair[1]).filter(is_hash).collect();
    if commits.is_empty() {
        return Err("does not say which commit its figures are of".to_owned());
    }
    match commits.into_iter().find(|commit| !is_current(commit)) {
        Some(old) => Err(format!("has figures of {old}, whose code has changed: measure again")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_names_the_product_and_no_other() {
        let judged = |text| judge(text, |commit| commit == "aaaa111").err().unwrap_or_default();
        assert_eq!(judged("Each commit builds. Of commit aaaa111, a way back to f9b9dbb."), "");
        assert!(judged("Of commit aaaa111. Commit\n`bbbb222` was slower.").contains("of bbbb222"));
        assert!(judged("Each commit builds.").contains("which commit"));
    }
}
