//! Demands that the pages with measurements name their commit, and warns if that is an old one.

use std::collections::BTreeSet;

use crate::binaries::root;
use crate::changes;
use crate::dist::read;

/// Each says "commit" before the commit that it was measured on.
const PAGES: [&str; 2] = ["README.md", "docs/PERFORMANCE.md"];

pub(super) fn check() -> Result<(), String> {
    for page in PAGES {
        let text = read(&root().join(page))?;
        for commit in commits(&text).map_err(|reason| format!("{page} {reason}"))? {
            if changes::since(&root(), commit) != Ok(Vec::new()) {
                println!("warning: {page} has figures of {commit}, and the code has changed since");
            }
        }
    }
    Ok(())
}

fn commits(text: &str) -> Result<BTreeSet<&str>, String> {
    let words: Vec<_> =
        text.split(|it: char| !it.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let is_hash = |word: &&str| word.len() >= 7 && word.chars().all(|it| it.is_ascii_hexdigit());
    let named = words.windows(2).filter(|pair| pair[0].eq_ignore_ascii_case("commit"));
    let commits: BTreeSet<_> = named.map(|pair| pair[1]).filter(is_hash).collect();
    if commits.is_empty() {
        return Err("does not say which commit its figures are of".to_owned());
    }
    Ok(commits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_names_the_commits_of_its_figures() {
        let text =
            "Each commit builds. Of commit aaaa111, not f9b9dbb. Commit\n`bbbb222` was slower.";
        assert_eq!(commits(text), Ok(["aaaa111", "bbbb222"].into()));
        assert!(commits("Each commit builds.").is_err());
    }
}
