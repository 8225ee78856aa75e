//! The crates that the binary consists of: a bill of materials in the format CycloneDX, and their
//! license texts, which have to come with the binary. cargo-cyclonedx and cargo-about would have to
//! be installed first, and the lists must also name the libraries of the toolchain.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use cargo_metadata::{DependencyKind, NodeDep, PackageId};
use serde_json::{Value, json};
use walkdir::WalkDir;

use super::read;
use crate::binaries::{cargo, metadata, root};
use crate::peers::capture;

/// All crates that are linked into the binary, by their references.
pub(super) type Crates = BTreeMap<String, Crate>;

/// A crate that is part of the binary.
pub(super) struct Crate {
    name: String,
    version: String,
    license: Option<String>,
    directory: PathBuf,
    /// Whether it comes from crates.io and not from this repository.
    is_published: bool,
    checksum: Option<String>,
    /// The references of the crates that it uses.
    uses: BTreeSet<String>,
}

/// The libraries of the binary that cargo does not know of.
pub(super) struct Toolchain {
    /// The name of the C library, with its version if that is known.
    pub(super) c_library: String,
    /// The version of Rust, and so of its standard library.
    pub(super) rust: String,
}

impl Crate {
    /// The package URL of a crate, which identifies it in a bill of materials.
    fn reference(name: &str, version: &str) -> String {
        format!("pkg:cargo/{name}@{version}")
    }
}

/// The directories that hold the sources of published crates.
pub(super) fn source_directories(crates: &Crates) -> BTreeSet<PathBuf> {
    let published = crates.values().filter(|found| found.is_published);
    published.filter_map(|found| found.directory.parent()).map(Path::to_path_buf).collect()
}

/// Finds the crates that a build for this target needs. Downloads them if they are missing.
pub(super) fn linked(triple: &str) -> Result<Crates, String> {
    // `cargo tree` knows which features this binary needs, and `cargo metadata` everything else.
    let mut tree = cargo();
    tree.args(["tree", "--locked", "--package=kelson", "--edges=normal,no-proc-macro"]);
    let tree = capture(tree.args(["--prefix=none", "--target", triple]).current_dir(root()))?;
    let selected: BTreeSet<String> = tree
        .lines()
        .filter_map(|line| {
            let (name, rest) = line.split_once(" v")?;
            Some(Crate::reference(name, rest.split(' ').next()?))
        })
        .collect();
    let metadata = metadata(&["--locked", "--filter-platform", triple])?;
    let checksums = checksums(&read(&root().join("Cargo.lock"))?);
    let reference =
        |id: &PackageId| Crate::reference(&metadata[id].name, &metadata[id].version.to_string());
    let is_normal =
        |used: &&NodeDep| used.dep_kinds.iter().any(|it| it.kind == DependencyKind::Normal);
    let mut found = Crates::new();
    let nodes = metadata.resolve.iter().flat_map(|resolve| &resolve.nodes);
    for node in nodes.filter(|node| selected.contains(&reference(&node.id))) {
        let package = &metadata[&node.id];
        let uses = node.deps.iter().filter(is_normal).map(|used| reference(&used.pkg));
        let one = Crate {
            name: package.name.to_string(),
            version: package.version.to_string(),
            // Old crates write a slash for "or".
            license: package.license.as_ref().map(|license| license.replace('/', " OR ")),
            directory: package.manifest_path.parent().map(Into::into).unwrap_or_default(),
            is_published: package.source.is_some(),
            checksum: checksums.get(&reference(&node.id)).cloned(),
            uses: uses.filter(|used| selected.contains(used)).collect(),
        };
        found.insert(reference(&node.id), one);
    }
    match selected.iter().find(|reference| !found.contains_key(*reference)) {
        Some(missing) => Err(format!("cargo metadata does not know {missing}")),
        None => Ok(found),
    }
}

/// The checksums in Cargo.lock, by the references of the crates.
fn checksums(lock: &str) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for package in lock.split("[[package]]").skip(1) {
        let value = |key: &str| {
            let line = package.lines().find_map(|line| line.strip_prefix(key))?;
            Some(line.strip_prefix(" = \"")?.trim_end_matches('"'))
        };
        if let (Some(name), Some(version), Some(sum)) =
            (value("name"), value("version"), value("checksum"))
        {
            found.insert(Crate::reference(name, version), sum.to_string());
        }
    }
    found
}

/// The bill of materials as JSON (CycloneDX 1.5). `time` is that of the commit.
pub(super) fn bill_of_materials(
    crates: &Crates,
    toolchain: &Toolchain,
    time: &str,
) -> Result<String, String> {
    let main = Crate::reference("kelson", env!("CARGO_PKG_VERSION"));
    let mut components = Vec::new();
    let mut dependencies = Vec::new();
    for (reference, found) in crates {
        dependencies.push(json!({ "ref": reference, "dependsOn": found.uses }));
        if *reference != main {
            components.push(component(reference, found, "library"));
        }
    }
    components.extend(of_toolchain(toolchain));
    let kelson = crates.get(&main).ok_or("the binary does not contain the crate kelson")?;
    let bill = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": { "timestamp": time, "component": component(&main, kelson, "application") },
        "components": components,
        "dependencies": dependencies,
    });
    serde_json::to_string_pretty(&bill).map_err(|e| format!("write the bill of materials: {e}"))
}

fn of_toolchain(Toolchain { c_library, rust }: &Toolchain) -> [Value; 2] {
    let (name, version) = c_library.split_once(' ').unwrap_or((c_library, ""));
    let license = if name == "glibc" { "LGPL-2.1-or-later" } else { "MIT" };
    let both = [(name, version, license), ("rust-std", rust, "MIT OR Apache-2.0")];
    both.map(|(name, version, license)| {
        let mut library = json!({
            "type": "library", "bom-ref": name, "name": name, "licenses": [{ "expression": license }],
        });
        if !version.is_empty() {
            library["version"] = version.into();
        }
        library
    })
}

fn component(reference: &str, found: &Crate, kind: &str) -> Value {
    let mut component = json!({
        "type": kind, "bom-ref": reference, "name": found.name, "version": found.version,
    });
    if found.is_published {
        component["purl"] = reference.into();
    }
    if let Some(license) = &found.license {
        component["licenses"] = json!([{ "expression": license }]);
    }
    if let Some(sum) = &found.checksum {
        component["hashes"] = json!([{ "alg": "SHA-256", "content": sum }]);
    }
    component
}

/// The license texts of all crates, each text once.
pub(super) fn licenses(crates: &Crates, toolchain: &Toolchain) -> Result<String, String> {
    let mut users: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut without = BTreeSet::new();
    for found in crates.values().filter(|found| found.is_published) {
        let title = format!("{} {}", found.name, found.version);
        let texts = license_texts(&found.directory)?;
        if texts.is_empty() {
            let license = found.license.as_deref().unwrap_or("unknown license");
            without.insert(format!("{title}: {license}"));
        }
        for text in texts {
            users.entry(text).or_default().insert(title.clone());
        }
    }
    let mut sections: Vec<(String, String)> = users
        .into_iter()
        .map(|(text, titles)| (titles.into_iter().collect::<Vec<_>>().join(", "), text))
        .collect();
    sections.sort();
    let mut page = format!(
        "The binary contains the libraries below, under these licenses.\n\n\
         It also contains the standard library of Rust {}, under the MIT License or the\n\
         Apache License 2.0. COPYRIGHT-library.html of that Rust names the crates in it.\n",
        toolchain.rust
    );
    if toolchain.c_library.starts_with("glibc") {
        page.push_str(
            "\nIt also contains parts of the GNU C library, under the GNU Lesser General Public\n\
             License 2.1 or later (https://www.gnu.org/licenses/old-licenses/lgpl-2.1.html). To use\n\
             another version of that library, build Kelson from its source.\n",
        );
    }
    if !without.is_empty() {
        page.push_str("\nThese libraries come without a license text:\n");
        without.iter().for_each(|line| page.push_str(&format!("{line}\n")));
    }
    for (titles, text) in sections {
        page.push_str(&format!("\n{}\n{titles}\n\n{}\n", "=".repeat(80), text.trim_matches('\n')));
    }
    Ok(page)
}

/// The license texts in a directory, and three levels below it: there are those of C libraries.
fn license_texts(directory: &Path) -> Result<Vec<String>, String> {
    const NAMES: [&str; 6] = ["license", "licence", "copying", "copyright", "notice", "unlicense"];
    let mut texts = Vec::new();
    for entry in WalkDir::new(directory).max_depth(4) {
        let path = entry.map_err(|error| error.to_string())?.into_path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        if path.is_file()
            && NAMES.iter().any(|start| name.starts_with(start))
            && !name.ends_with(".rs")
        {
            let bytes = fs::read(&path).map_err(|e| format!("read {}: {e}", path.display()))?;
            texts.push(String::from_utf8_lossy(&bytes).replace("\r\n", "\n"));
        }
    }
    Ok(texts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_lists_have_the_crates_of_the_binary_and_the_libraries_of_the_toolchain() {
        let toolchain = Toolchain { c_library: "glibc 2.36".into(), rust: "1.90.1".into() };
        let crates = linked(&super::super::Target::choose(None).expect("a target").triple);
        let crates = crates.expect("the crates");
        let bill = bill_of_materials(&crates, &toolchain, "now").expect("a bill");
        let bill: Value = serde_json::from_str(&bill).expect("JSON");
        let components = bill["components"].as_array().expect("a list");
        let named = |name: &str| components.iter().find(|it| it["name"] == name);
        for (name, version, license) in [
            ("glibc", "2.36", "LGPL-2.1-or-later"),
            ("rust-std", "1.90.1", "MIT OR Apache-2.0"),
            // Its manifest has a slash.
            ("fs2", "0.4.3", "MIT OR Apache-2.0"),
        ] {
            let found = named(name).expect(name);
            assert_eq!(found["version"], version);
            assert_eq!(found["licenses"][0]["expression"], license);
        }
        let fs2 = named("fs2").expect("sled uses it");
        assert_eq!(fs2["purl"], "pkg:cargo/fs2@0.4.3");
        assert_eq!(fs2["hashes"][0]["content"].as_str().map(str::len), Some(64));
        assert!(
            crates.values().any(|it| it.name == "sled" && it.uses.contains("pkg:cargo/fs2@0.4.3"))
        );
        assert_eq!(named("cc"), None, "only the build needs it");
        let page = licenses(&crates, &toolchain).expect("a page");
        for text in ["library of Rust 1.90.1", "GNU C library", "fs2 0.4.3"] {
            assert!(page.contains(text), "{text}");
        }
    }
}
