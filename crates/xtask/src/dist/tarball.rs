//! The release archive with the binaries. It is laid out like etcd's archive, because installers
//! unpack the files by those names.

use super::archive::{Entry, gzip, tar, with_parents};
use super::{BINARIES, Release, size};

pub(super) fn archive(release: &Release) -> Result<Vec<u8>, String> {
    let readme = release.template("tarball/README.md")?;
    // The package for Debian has the binaries in another directory.
    let unit = release.template("etcd.service")?.replace("/usr/bin/", "/usr/local/bin/");
    let texts = [
        ("LICENSE", release.license.as_bytes()),
        ("LIBRARIES", release.libraries.as_bytes()),
        ("README.md", readme.as_bytes()),
        ("etcd.service", unit.as_bytes()),
    ];
    let folder = release.name();
    let path = |name: &str| format!("{folder}/{name}");
    let mut entries: Vec<_> =
        texts.into_iter().map(|(name, text)| Entry::file(&path(name), 0o644, text)).collect();
    // etcd's names are whole files, because many scripts unpack only one of them. A link would fail there.
    let [of_etcd @ .., own] = BINARIES;
    let binary = release.binary.bytes.as_slice();
    entries.extend(of_etcd.map(|name| Entry::file(&path(name), 0o755, binary)));
    entries.push(Entry::hard_link(&path(own), &path("etcd")));
    size::TARBALL.check(gzip(&tar("", &with_parents(entries), release.time)?)?)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_binaries_of_etcd_can_be_unpacked_alone_and_kelson_with_them() {
        let release = Release::sample();
        let folder = tempfile::tempdir().expect("a temporary directory");
        let file = folder.path().join("etcd.tar.gz");
        std::fs::write(&file, archive(&release).expect("an archive")).expect("written");
        for name in BINARIES {
            let path = format!("etcd-v3.9.1-linux-amd64/{name}");
            let mut tar = Command::new("tar");
            tar.arg("-xzf").arg(&file).arg("-C").arg(folder.path()).arg(&path);
            if name == "kelson" {
                tar.arg("etcd-v3.9.1-linux-amd64/etcd");
            }
            assert!(tar.status().expect("tar runs").success());
            let unpacked = std::fs::read(folder.path().join(path)).expect("a file");
            assert_eq!(unpacked, release.binary.bytes);
        }
    }
}
