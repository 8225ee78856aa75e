//! Finds the files of the product whose code has changed. Comments, tests and docs are no code.

use std::path::Path;
use std::process::Command;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::peers::capture;

/// What the binary is made of, for git.
pub(crate) const PRODUCT: [&str; 10] = [
    "Cargo.toml",
    "Cargo.lock",
    "crates",
    ":!crates/xtask",
    ":!crates/testkit",
    ":!crates/workspace-hack",
    ":!crates/*/tests/*",
    ":!crates/*tests.rs",
    ":!crates/raft/src/storage/log_suite.rs",
    ":!crates/cli/dist",
];

/// The paths whose code differs between `commit` and HEAD of a repository.
pub(crate) fn since(repository: &Path, commit: &str) -> Result<Vec<String>, String> {
    let git = |words: &[&str]| capture(Command::new("git").args(words).current_dir(repository));
    let diff = ["diff", "--name-status", "--no-renames", "-z", commit, "HEAD", "--"];
    let listed = git(&[&diff[..], &PRODUCT].concat())?;
    let mut words = listed.split_terminator('\0');
    let mut changed = Vec::new();
    while let (Some(status), Some(path)) = (words.next(), words.next()) {
        let code_at = |commit: &str| code(path, &git(&["show", &format!("{commit}:{path}")]).ok()?);
        let is_same =
            status == "M" && code_at(commit).is_some_and(|old| Some(old) == code_at("HEAD"));
        if !is_same && !path.ends_with(".md") {
            changed.push(path.to_owned());
        }
    }
    Ok(changed)
}

/// What the compiler makes use of; `None` for a file of which every byte may count.
fn code(path: &str, text: &str) -> Option<Vec<String>> {
    let is_setting = |line: &&str| !line.is_empty() && !line.starts_with('#');
    match path.rsplit('.').next()? {
        "rs" => Some(tokens(text.parse().ok()?)),
        "toml" => Some(text.lines().map(str::trim).filter(is_setting).map(Into::into).collect()),
        _ => None,
    }
}

/// The tokens without doc comments and test modules. The lexer has dropped the other comments.
fn tokens(stream: TokenStream) -> Vec<String> {
    let mut trees = stream.into_iter().peekable();
    let mut kept = Vec::<String>::new();
    while let Some(tree) = trees.next() {
        let TokenTree::Group(group) = tree else {
            kept.push(tree.to_string());
            continue;
        };
        let inner = tokens(group.stream());
        let attribute = kept.iter().rposition(|token| token != "!");
        let attribute =
            attribute.filter(|at| kept[*at] == "#" && group.delimiter() == Delimiter::Bracket);
        let is_test_module = inner == ["cfg", "<Parenthesis", "test", ">"]
            && matches!(trees.peek(), Some(TokenTree::Ident(word)) if word == "mod");
        match attribute {
            Some(at) if inner.first().is_some_and(|name| name == "doc") => kept.truncate(at),
            Some(at) if is_test_module => {
                kept.truncate(at);
                // `mod`, its name, and its body or semicolon.
                trees.nth(2);
            }
            _ => {
                kept.push(format!("<{:?}", group.delimiter()));
                kept.extend(inner);
                kept.push(">".to_owned());
            }
        }
    }
    kept
}
