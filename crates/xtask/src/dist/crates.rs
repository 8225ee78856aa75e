//! The crates that the binary consists of: a bill of materials in the format CycloneDX, and their
//! license texts, which have to come with the binary.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::binaries::root;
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
    uses: Vec<String>,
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
    let mut tree = cargo(&["tree", "--package", "kelson", "--edges", "normal,no-proc-macro"]);
    let tree = capture(tree.args(["--prefix", "none", "--target", triple]))?;
    let selected: BTreeSet<String> = tree
        .lines()
        .filter_map(|line| {
            let (name, rest) = line.split_once(" v")?;
            Some(Crate::reference(name, rest.split(' ').next()?))
        })
        .collect();
    let mut metadata = cargo(&["metadata", "--format-version", "1", "--filter-platform", triple]);
    let metadata: Value = serde_json::from_str(&capture(&mut metadata)?)
        .map_err(|e| format!("output of cargo metadata: {e}"))?;
    let lock = root().join("Cargo.lock");
    let lock = fs::read_to_string(&lock).map_err(|e| format!("read {}: {e}", lock.display()))?;
    let found = collect(&metadata, &selected, &checksums(&lock));
    match selected.iter().find(|reference| !found.contains_key(*reference)) {
        Some(missing) => Err(format!("cargo metadata does not know {missing}")),
        None => Ok(found),
    }
}

fn cargo(arguments: &[&str]) -> Command {
    let mut command = Command::new("cargo");
    command.args(arguments).arg("--locked").current_dir(root());
    command
}

/// The details of the selected crates from the output of `cargo metadata`.
fn collect(
    metadata: &Value,
    selected: &BTreeSet<String>,
    checksums: &BTreeMap<String, String>,
) -> Crates {
    let text = |value: &Value| value.as_str().map(str::to_string);
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut references = BTreeMap::new();
    let mut crates = BTreeMap::new();
    for package in list(&metadata["packages"]) {
        let (Some(id), Some(name), Some(version), Some(manifest)) = (
            text(&package["id"]),
            text(&package["name"]),
            text(&package["version"]),
            text(&package["manifest_path"]),
        ) else {
            continue;
        };
        let reference = Crate::reference(&name, &version);
        references.insert(id, reference.clone());
        if !selected.contains(&reference) {
            continue;
        }
        let found = Crate {
            name,
            version,
            // Old crates write a slash for "or".
            license: text(&package["license"]).map(|license| license.replace('/', " OR ")),
            directory: Path::new(&manifest).parent().map(Path::to_path_buf).unwrap_or_default(),
            is_published: !package["source"].is_null(),
            checksum: checksums.get(&reference).cloned(),
            uses: Vec::new(),
        };
        crates.insert(reference, found);
    }
    for node in list(&metadata["resolve"]["nodes"]) {
        let reference = text(&node["id"]).and_then(|id| references.get(&id).cloned());
        let Some(user) = reference.and_then(|reference| crates.get_mut(&reference)) else {
            continue;
        };
        let is_normal = |dependency: &Value| {
            list(&dependency["dep_kinds"]).iter().any(|kind| kind["kind"].is_null())
        };
        let used = list(&node["deps"]).into_iter().filter(is_normal);
        let used =
            used.filter_map(|dependency| references.get(dependency["pkg"].as_str()?).cloned());
        user.uses = used.filter(|reference| selected.contains(reference)).collect();
        user.uses.sort();
    }
    crates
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
        let texts = license_texts(&found.directory, 3)?;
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

/// The license texts in a directory, and `depth` levels below it: there are those of C libraries.
fn license_texts(directory: &Path, depth: usize) -> Result<Vec<String>, String> {
    const NAMES: [&str; 6] = ["license", "licence", "copying", "copyright", "notice", "unlicense"];
    let failed = |e| format!("read {}: {e}", directory.display());
    let mut texts = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        if path.is_dir() {
            if depth > 0 {
                texts.extend(license_texts(&path, depth - 1)?);
            }
        } else if NAMES.iter().any(|start| name.starts_with(start)) && !name.ends_with(".rs") {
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
    fn both_lists_have_the_libraries_of_the_toolchain() {
        let toolchain = Toolchain { c_library: "glibc 2.36".into(), rust: "1.90.1".into() };
        let version = env!("CARGO_PKG_VERSION");
        let kelson = json!({ "id": "", "name": "kelson", "version": version, "manifest_path": "" });
        let selected = [Crate::reference("kelson", version)].into();
        let crates = collect(&json!({ "packages": [kelson] }), &selected, &BTreeMap::new());
        let bill = bill_of_materials(&crates, &toolchain, "now").expect("a bill");
        let bill: Value = serde_json::from_str(&bill).expect("JSON");
        let components = bill["components"].as_array().expect("a list");
        for (name, version, license) in
            [("glibc", "2.36", "LGPL-2.1-or-later"), ("rust-std", "1.90.1", "MIT OR Apache-2.0")]
        {
            let found = components.iter().find(|it| it["name"] == name).expect(name);
            assert_eq!(found["version"], version);
            assert_eq!(found["licenses"][0]["expression"], license);
        }
        let page = licenses(&crates, &toolchain).expect("a page");
        assert!(
            page.contains("library of Rust 1.90.1") && page.contains("GNU C library"),
            "{page}"
        );
    }

    #[test]
    fn crates_have_their_checksums_licenses_and_dependencies() {
        let lock = "version = 4\n\n[[package]]\nname = \"a\"\nversion = \"1.0.0\"\n\
                    checksum = \"0123\"\n\n[[package]]\nname = \"kelson\"\nversion = \"0.1.0\"\n";
        let sums = checksums(lock);
        assert_eq!(sums.len(), 1);
        let package = |name: &str, version: &str, source: Value| {
            json!({ "id": name, "name": name, "version": version, "source": source,
                    "license": "MIT/Apache-2.0", "manifest_path": format!("/src/{name}/Cargo.toml") })
        };
        let dependency =
            |name: &str, kind: Value| json!({ "pkg": name, "dep_kinds": [{ "kind": kind }] });
        let metadata = json!({
            "packages": [
                package("kelson", "0.1.0", Value::Null),
                package("a", "1.0.0", "registry".into()),
                package("build-tool", "2.0.0", "registry".into()),
            ],
            "resolve": { "nodes": [{ "id": "kelson", "deps": [
                dependency("a", Value::Null), dependency("build-tool", "build".into()),
            ] }] },
        });
        let selected = ["pkg:cargo/kelson@0.1.0", "pkg:cargo/a@1.0.0"].map(str::to_string).into();
        let crates = collect(&metadata, &selected, &sums);
        assert_eq!(crates.len(), 2);
        assert_eq!(crates["pkg:cargo/kelson@0.1.0"].uses, ["pkg:cargo/a@1.0.0"]);
        let library = component("pkg:cargo/a@1.0.0", &crates["pkg:cargo/a@1.0.0"], "library");
        let expected = json!({
            "type": "library", "bom-ref": "pkg:cargo/a@1.0.0", "name": "a", "version": "1.0.0",
            "purl": "pkg:cargo/a@1.0.0", "licenses": [{ "expression": "MIT OR Apache-2.0" }],
            "hashes": [{ "alg": "SHA-256", "content": "0123" }],
        });
        assert_eq!(library, expected);
    }
}
