//! The package for Debian and Ubuntu. It takes the place of Debian's packages of etcd, with the
//! same paths, user and service; `crates/cli/dist/debian` has its scripts.

use md5::{Digest, Md5};

use super::archive::{Content, Entry, ar, gzip, tar, with_parents};
use super::{BINARIES, Release, manual, size};

pub(super) fn file_name(release: &Release) -> String {
    let version = &release.binary.kelson_version;
    format!("kelson_{version}_{}.deb", release.binary.target.architecture)
}

pub(super) fn package(release: &Release) -> Result<Vec<u8>, String> {
    let files = files(release)?;
    // Hard links take no space.
    let kilobytes: usize = files.iter().map(|file| file.bytes().len().div_ceil(1024)).sum();
    let control = release.template("debian/control")?.replace("@SIZE@", &kilobytes.to_string());
    let mut controls = vec![
        Entry::file("control", 0o644, control.into_bytes()),
        Entry::file("md5sums", 0o644, md5sums(&files).into_bytes()),
    ];
    for script in ["postinst", "postrm", "prerm"] {
        let text = release.template(&format!("debian/{script}"))?;
        controls.push(Entry::file(script, 0o755, text.into_bytes()));
    }
    let controls = gzip(&tar("./", &controls, release.time)?)?;
    let files = gzip(&tar("./", &files, release.time)?)?;
    // dpkg expects these files in this order.
    let members =
        [("debian-binary", &b"2.0\n"[..]), ("control.tar.gz", &controls), ("data.tar.gz", &files)];
    size::DEB.check(ar(&members, release.time))
}

fn files(release: &Release) -> Result<Vec<Entry<'_>>, String> {
    let documents = "usr/share/doc/kelson";
    let text = |path: &str, text: String| Entry::file(path, 0o644, text.into_bytes());
    let compressed = |path: &str, text: &str| {
        Ok::<_, String>(Entry::file(&format!("{path}.gz"), 0o644, gzip(text.as_bytes())?))
    };
    let mut files = vec![
        text("lib/systemd/system/etcd.service", release.template("etcd.service")?),
        text("usr/share/kelson/etcd.default", release.template("debian/etcd.default")?),
        text(&format!("{documents}/README.Debian"), release.template("debian/README.Debian")?),
        text(&format!("{documents}/copyright"), release.template("debian/copyright")?),
        compressed(&format!("{documents}/changelog"), &release.template("debian/changelog")?)?,
        compressed(&format!("{documents}/LIBRARIES"), &release.libraries)?,
    ];
    for (name, page) in manual::pages(release)? {
        files.push(compressed(&format!("usr/share/man/man1/{name}.1"), &page)?);
    }
    let [first, others @ ..] = BINARIES;
    let path = |name: &str| format!("usr/bin/{name}");
    files.push(Entry::file(&path(first), 0o755, release.binary.bytes.as_slice()));
    files.extend(others.map(|name| Entry::hard_link(&path(name), &path(first))));
    Ok(with_parents(files))
}

/// The checksums by which `dpkg --verify` finds changed files.
fn md5sums(files: &[Entry<'_>]) -> String {
    let mut lines = String::new();
    for file in files {
        let bytes = match &file.content {
            Content::Directory => continue,
            Content::File(bytes) => bytes.as_ref(),
            Content::HardLink(target) => {
                files.iter().find(|file| file.path == *target).map_or(&[][..], Entry::bytes)
            }
        };
        let sum = hex::encode(Md5::digest(bytes));
        lines.push_str(&format!("{sum}  {}\n", file.path));
    }
    lines
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_package_has_its_three_parts_and_the_sums_of_its_files() {
        let release = Release::sample();
        let package = package(&release).expect("a package");
        let folder = tempfile::tempdir().expect("a temporary directory");
        let file = folder.path().join("kelson.deb");
        std::fs::write(&file, package).expect("written");
        let unpack = "ar t kelson.deb && ar p kelson.deb control.tar.gz | tar -xz && \
                      ar p kelson.deb data.tar.gz | tar -xz && md5sum --quiet -c md5sums && \
                      grep -x 'Version: 0.4.2' control";
        let output = Command::new("sh").args(["-ec", unpack]).current_dir(folder.path()).output();
        let output = output.expect("sh runs");
        let expected = "debian-binary\ncontrol.tar.gz\ndata.tar.gz\nVersion: 0.4.2\n";
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{output:?}");
    }
}
