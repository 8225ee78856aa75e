//! `cargo xtask layers`: checks which modules of a crate use which. The documentation at the top of
//! a crate's lib.rs lists its modules, and each may use only those above it in this list. Besides,
//! no files of a crate may use each other in a cycle, except a module and those inside it. Among
//! the crates, it checks the order of [`CRATES`], and which crates refer to openraft.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use cargo_metadata::{DependencyKind, Metadata};
use kelson_testkit::tree::files_below;
use syn::visit::{self, Visit};

use crate::binaries::{metadata, root};

/// The path of a module or an item inside its crate.
type Name = Vec<String>;

/// The main line of the packages. Each may depend only on those before it.
const CRATES: [&str; 8] = [
    "kelson-api",
    "kelson-storage",
    "kelson-etcd-files",
    "kelson-raft",
    "kelson-migration",
    "kelson-member",
    "kelson-server",
    "kelson",
];

/// Consensus must be readable without etcd's files, although they come before it in [`CRATES`].
const APART: (&str, &str) = ("kelson-raft", "kelson-etcd-files");

/// The packages that may depend on openraft.
const OPENRAFT_USERS: [&str; 3] = ["kelson-raft", "kelson-migration", "workspace-hack"];

pub(crate) fn run() -> Result<(), String> {
    let metadata = metadata(&["--no-deps"])?;
    let mut wrong = Vec::new();
    for package in &metadata.packages {
        // The dependencies of tests are free.
        let used = package.dependencies.iter().filter(|it| it.kind != DependencyKind::Development);
        let forbidden = used.filter(|used| !may_depend(&package.name, &used.name));
        wrong.extend(forbidden.map(|used| format!("{} depends on {}", package.name, used.name)));
    }
    for source in sources(&metadata) {
        let name = source.strip_prefix(root()).unwrap_or(&source).display();
        wrong.extend(check(&source)?.into_iter().map(|line| format!("{name}: {line}")));
    }
    if wrong.is_empty() { Ok(()) } else { Err(format!("\n  {}", wrong.join("\n  "))) }
}

/// Whether the order of the crates allows this dependency.
fn may_depend(name: &str, used: &str) -> bool {
    let place = |name: &str| CRATES.iter().position(|listed| *listed == name);
    place(name).zip(place(used)).is_none_or(|(own, other)| other <= own)
        && (name, used) != APART
        && (!used.starts_with("openraft") || OPENRAFT_USERS.contains(&name))
}

/// The folders of all libraries and binaries of the workspace.
fn sources(metadata: &Metadata) -> BTreeSet<PathBuf> {
    let targets = metadata.packages.iter().flat_map(|package| &package.targets);
    let tops = targets.map(|target| PathBuf::from(&target.src_path));
    let is_source = |top: &PathBuf| top.ends_with("src/lib.rs") || top.ends_with("src/main.rs");
    let is_binary = |top: &PathBuf| top.ends_with("main.rs") && top.iter().any(|it| it == "bin");
    let tops = tops.filter(|top| is_source(top) || is_binary(top));
    tops.filter_map(|top| top.parent().map(Path::to_owned)).collect()
}

/// Returns a line for each import that the order of the modules forbids, and for each circle.
fn check(source: &Path) -> Result<Vec<String>, String> {
    let mut files = BTreeMap::new();
    // The binaries in `bin`, and one beside a library, are crates of their own.
    let has_library = source.join("lib.rs").exists();
    let is_own = |path: &PathBuf| {
        let is_binary =
            path.starts_with(source.join("bin")) || has_library && *path == source.join("main.rs");
        !is_binary && path.extension().is_some_and(|extension| extension == "rs")
    };
    for path in files_below(source).into_iter().filter(is_own) {
        files.insert(module_of(&path, source), parse(&path)?);
    }
    let top = files.get(&Name::new()).ok_or(format!("{}: no lib.rs", source.display()))?;
    let order = listed(top);
    let mut wrong: Vec<String> = declared(top)
        .filter(|module| !order.contains(module))
        .map(|module| format!("lib.rs does not list `{module}` in its documentation"))
        .collect();
    let exported = exports(top);

    let mut uses: BTreeMap<&Name, BTreeSet<&Name>> = BTreeMap::new();
    for (module, file) in files.iter().filter(|(module, _)| !module.is_empty()) {
        let own = order.iter().position(|listed| *listed == module[0]);
        for mut used in paths(file, module) {
            if let Some(from) = used.first().and_then(|first| exported.get(first)) {
                used.splice(..1, from.iter().cloned());
            }
            let layer = order.iter().position(|listed| used.first() == Some(listed));
            if layer.is_none() || layer > own {
                wrong.push(format!("{} uses {}", module.join("::"), used.join("::")));
            }
            let file =
                (0..=used.len()).rev().find_map(|length| files.get_key_value(&used[..length]));
            if let Some((other, _)) = file
                && !other.starts_with(module)
                && !module.starts_with(other)
            {
                uses.entry(module).or_default().insert(other);
            }
        }
    }
    wrong.extend(circles(uses));
    Ok(wrong)
}

fn parse(path: &Path) -> Result<syn::File, String> {
    let text = fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
    syn::parse_file(&text).map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns the module path of a file: `a/b.rs` and `a/b/mod.rs` are both `a::b`. The path of the
/// crate root is empty.
fn module_of(path: &Path, source: &Path) -> Name {
    let inside = path.strip_prefix(source).expect("the file lies in the crate").with_extension("");
    let mut name: Name = inside.iter().map(|part| part.to_string_lossy().into_owned()).collect();
    if name.last().is_some_and(|last| last == "mod") || name == ["lib"] || name == ["main"] {
        name.pop();
    }
    name
}

/// The modules in the documentation of a crate: lines that begin with "- `name`:".
fn listed(top: &syn::File) -> Vec<String> {
    let lines = top.attrs.iter().filter_map(|attribute| {
        let syn::Meta::NameValue(pair) = &attribute.meta else { return None };
        let syn::Expr::Lit(value) = &pair.value else { return None };
        let syn::Lit::Str(text) = &value.lit else { return None };
        pair.path.is_ident("doc").then(|| text.value())
    });
    let name = |line: String| Some(line.trim().strip_prefix("- `")?.split_once("`:")?.0.to_owned());
    lines.filter_map(name).collect()
}

/// The modules that have a file of their own.
fn declared(top: &syn::File) -> impl Iterator<Item = String> {
    top.items.iter().filter_map(|item| match item {
        syn::Item::Mod(module) if module.content.is_none() => Some(module.ident.to_string()),
        _ => None,
    })
}

/// The items that the crate root imports or re-exports, each with its path in the crate.
fn exports(top: &syn::File) -> BTreeMap<String, Name> {
    let mut exported = BTreeMap::new();
    for item in &top.items {
        let syn::Item::Use(item) = item else { continue };
        for path in leaves(&item.tree) {
            let path: Name =
                path.into_iter().filter(|part| part != "self" && part != "crate").collect();
            if let Some(last) = path.last().filter(|_| path.len() > 1) {
                exported.insert(last.clone(), path);
            }
        }
    }
    exported
}

/// All paths of a `use`, under their original names.
fn leaves(tree: &syn::UseTree) -> Vec<Name> {
    let below = |first: &syn::Ident, rest: Vec<Name>| {
        rest.into_iter().map(|path| [vec![first.to_string()], path].concat()).collect()
    };
    match tree {
        syn::UseTree::Path(path) => below(&path.ident, leaves(&path.tree)),
        syn::UseTree::Group(group) => group.items.iter().flat_map(leaves).collect(),
        syn::UseTree::Name(name) => vec![vec![name.ident.to_string()]],
        syn::UseTree::Rename(name) => vec![vec![name.ident.to_string()]],
        syn::UseTree::Glob(_) => vec![vec![]],
    }
}

/// All paths inside the crate that a file uses, from the top of the crate.
fn paths(file: &syn::File, module: &Name) -> BTreeSet<Name> {
    let mut uses = Uses { module: module.clone(), found: BTreeSet::new() };
    uses.visit_file(file);
    uses.found
}

struct Uses {
    module: Name,
    found: BTreeSet<Name>,
}

impl Uses {
    fn add(&mut self, path: Name) {
        let mut from = match path.first().map(String::as_str) {
            Some("crate") => Name::new(),
            Some("super" | "self") => self.module.clone(),
            _ => return,
        };
        for part in path {
            match part.as_str() {
                "crate" | "self" => {}
                "super" => drop(from.pop()),
                _ => from.push(part),
            }
        }
        if !from.is_empty() {
            self.found.insert(from);
        }
    }
}

impl<'ast> Visit<'ast> for Uses {
    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        self.module.push(module.ident.to_string());
        visit::visit_item_mod(self, module);
        self.module.pop();
    }

    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        for path in leaves(&item.tree) {
            self.add(path);
        }
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        self.add(path.segments.iter().map(|segment| segment.ident.to_string()).collect());
        visit::visit_path(self, path);
    }

    /// The arguments of a macro are not parsed into a syntax tree, so this searches their text for
    /// paths.
    fn visit_macro(&mut self, call: &'ast syn::Macro) {
        let text = call.tokens.to_string().replace(" :: ", "::");
        let is_part = |letter: char| letter.is_alphanumeric() || letter == '_' || letter == ':';
        // Every second part is the content of a string.
        let text = text.replace("\\\\", "").replace("\\\"", "").replace("'\"'", "");
        for word in text.split('"').step_by(2).flat_map(|code| code.split(|it| !is_part(it))) {
            if word.starts_with("crate::") || word.starts_with("super::") {
                self.add(word.split("::").map(str::to_owned).collect());
            }
        }
        visit::visit_macro(self, call);
    }
}

/// Removes files that use no other remaining file, until there are none. The files that are left
/// are part of a circle, or use one that is.
fn circles(mut uses: BTreeMap<&Name, BTreeSet<&Name>>) -> Vec<String> {
    loop {
        let before = uses.len();
        let left: BTreeSet<&Name> = uses.keys().copied().collect();
        uses.retain(|_, used| {
            used.retain(|other| left.contains(other));
            !used.is_empty()
        });
        if uses.len() == before {
            break;
        }
    }
    let name = |module: &Name| module.join("::");
    let line = |(module, used): (&Name, BTreeSet<&Name>)| {
        let used: Vec<String> = used.into_iter().map(name).collect();
        format!("in a circle, or beside one: {} uses {}", name(module), used.join(", "))
    };
    uses.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOP: &str =
        "//! - `low`: first.\n//! - `high`: second.\nmod high;\nmod low;\npub use high::Roof;";

    fn found(files: &[(&str, &str)]) -> Vec<String> {
        let source = tempfile::tempdir().expect("a directory");
        for (name, text) in [&[("lib.rs", TOP)], files].concat() {
            let path = source.path().join(name);
            fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
            fs::write(path, text).expect("writes");
        }
        check(source.path()).expect("readable")
    }

    #[test]
    fn an_import_may_run_down_only() {
        let low = ("low.rs", "pub struct Floor;");
        assert_eq!(found(&[low, ("high.rs", "use crate::low::Floor; struct Roof;")]), [""; 0]);
        let high = ("high.rs", "pub struct Roof;");
        for text in [
            "use crate::high::Roof;",
            "use crate::{Roof};",
            "fn build() { let _ = super::high::Roof; }",
            "fn build() { println!(\"{:?}\", crate::high::Roof); }",
            "mod tests { use super::super::high::Roof; }",
        ] {
            assert_eq!(found(&[("low.rs", text), high]), ["low uses high::Roof"], "{text}");
        }
    }

    #[test]
    fn a_crate_may_depend_on_earlier_ones_only() {
        assert!(may_depend("kelson-migration", "kelson-raft"));
        assert!(may_depend("kelson-migration", "openraft"));
        assert!(!may_depend("kelson-raft", "kelson-migration"));
        assert!(!may_depend("kelson-raft", "kelson-etcd-files"));
        assert!(!may_depend("kelson-member", "openraft"));
    }

    #[test]
    fn two_files_may_not_use_each_other() {
        let low = ("low.rs", "");
        let one = ("high/one.rs", "use super::two::Two; use super::Roof; struct One;");
        let parent = ("high/mod.rs", "mod one; mod two; use one::One; struct Roof;");
        assert_eq!(found(&[low, parent, one, ("high/two.rs", "struct Two;")]), [""; 0]);
        let circle = found(&[low, parent, one, ("high/two.rs", "use super::one::One;")]);
        assert_eq!(circle.len(), 2, "{circle:?}");
    }
}
