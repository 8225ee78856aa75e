//! Writes the archives that packages and images consist of: tar, ar and gzip. The same input gives
//! the same bytes: all files belong to root and have the time of the commit.

use std::borrow::Cow;
use std::io::{self, Write};

use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, EntryType, Header};

/// One file, directory or hard link. Directories come before their content.
pub(super) struct Entry<'a> {
    /// The path without a slash at either end.
    pub(super) path: String,
    pub(super) mode: u32,
    pub(super) content: Content<'a>,
}

pub(super) enum Content<'a> {
    Directory,
    File(Cow<'a, [u8]>),
    /// Another name for the file at this path, which comes earlier in the archive.
    HardLink(String),
}

impl<'a> Entry<'a> {
    pub(super) fn directory(path: &str, mode: u32) -> Self {
        Self { path: path.to_string(), mode, content: Content::Directory }
    }

    pub(super) fn file(path: &str, mode: u32, bytes: impl Into<Cow<'a, [u8]>>) -> Self {
        Self { path: path.to_string(), mode, content: Content::File(bytes.into()) }
    }

    pub(super) fn hard_link(path: &str, target: &str) -> Self {
        Self { path: path.to_string(), mode: 0o755, content: Content::HardLink(target.to_string()) }
    }

    /// The content of a file; empty for all others.
    pub(super) fn bytes(&self) -> &[u8] {
        match &self.content {
            Content::File(bytes) => bytes,
            _ => &[],
        }
    }
}

/// Adds the directories that the entries need and that are not among them, and sorts by path. The
/// target of a hard link must therefore have a smaller name than the link.
pub(super) fn with_parents(mut entries: Vec<Entry<'_>>) -> Vec<Entry<'_>> {
    let mut known: Vec<String> = entries.iter().map(|entry| entry.path.clone()).collect();
    for path in known.clone() {
        let parents = path.match_indices('/').map(|(end, _)| path[..end].to_string());
        for parent in parents {
            if !known.contains(&parent) {
                entries.push(Entry::directory(&parent, 0o755));
                known.push(parent);
            }
        }
    }
    entries.sort_by(|a, b| a.path.cmp(&b.path));
    entries
}

/// A tar archive in the format ustar. `prefix` comes before each path; it is `./` in Debian
/// packages.
pub(super) fn tar(prefix: &str, entries: &[Entry<'_>], time: u64) -> Result<Vec<u8>, String> {
    let mut archive = Builder::new(Vec::new());
    for entry in entries {
        let written = header(prefix, entry, time).and_then(|it| archive.append(&it, entry.bytes()));
        written.map_err(|error| format!("pack {}: {error}", entry.path))?;
    }
    archive.into_inner().map_err(|error| format!("end the archive: {error}"))
}

fn header(prefix: &str, entry: &Entry<'_>, time: u64) -> io::Result<Header> {
    let (kind, suffix, target) = match &entry.content {
        Content::Directory => (EntryType::Directory, "/", String::new()),
        Content::File(_) => (EntryType::Regular, "", String::new()),
        Content::HardLink(target) => (EntryType::Link, "", format!("{prefix}{target}")),
    };
    let mut header = Header::new_ustar();
    // `set_path` would remove the `./` that Debian's tools expect.
    let path = format!("{prefix}{}{suffix}", entry.path);
    let name = header.as_old_mut().name.get_mut(..path.len());
    name.ok_or_else(|| io::Error::other("the name is too long"))?.copy_from_slice(path.as_bytes());
    header.set_link_name_literal(target)?;
    header.set_entry_type(kind);
    header.set_mode(entry.mode);
    header.set_size(entry.bytes().len() as u64);
    header.set_mtime(time);
    header.set_uid(0);
    header.set_gid(0);
    header.set_username("root")?;
    header.set_groupname("root")?;
    header.set_cksum();
    Ok(header)
}

/// The archive format of Debian packages: a text line before each file.
pub(super) fn ar(files: &[(&str, &[u8])], time: u64) -> Vec<u8> {
    let mut archive = b"!<arch>\n".to_vec();
    for (name, bytes) in files {
        let size = bytes.len();
        let header = format!("{name:<16}{time:<12}{:<6}{:<6}{:<8}{size:<10}`\n", 0, 0, "100644");
        archive.extend_from_slice(header.as_bytes());
        archive.extend_from_slice(bytes);
        if size % 2 == 1 {
            archive.push(b'\n');
        }
    }
    archive
}

/// Compresses, without a file name or a time in the header.
pub(super) fn gzip(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder
        .write_all(bytes)
        .and_then(|()| encoder.finish())
        .map_err(|error| format!("gzip: {error}"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn sample() -> Vec<Entry<'static>> {
        with_parents(vec![
            Entry::hard_link("usr/bin/etcdctl", "usr/bin/etcd"),
            Entry::file("usr/bin/etcd", 0o755, b"program".to_vec()),
            Entry::directory("tmp", 0o1777),
        ])
    }

    #[test]
    fn parents_come_before_their_content() {
        let paths: Vec<String> = sample().into_iter().map(|entry| entry.path).collect();
        assert_eq!(paths, ["tmp", "usr", "usr/bin", "usr/bin/etcd", "usr/bin/etcdctl"]);
    }

    #[test]
    fn tar_unpacks_what_was_packed() {
        use std::os::unix::fs::MetadataExt;
        let folder = tempfile::tempdir().expect("a temporary directory");
        let packed = tar("./", &sample(), 1_700_000_000).expect("short names");
        let file = folder.path().join("sample.tar");
        std::fs::write(&file, packed).expect("written");
        let status =
            Command::new("tar").arg("-xpf").arg(&file).arg("-C").arg(folder.path()).status();
        assert!(status.expect("tar runs").success());
        let etcd = folder.path().join("usr/bin/etcd");
        assert_eq!(std::fs::read(&etcd).expect("unpacked"), b"program");
        let etcd = etcd.metadata();
        let etcdctl = folder.path().join("usr/bin/etcdctl").metadata();
        let etcd = etcd.expect("a file");
        let etcdctl = etcdctl.expect("a file");
        assert_eq!((etcd.mtime(), etcd.mode()), (1_700_000_000, 0o100_755));
        assert_eq!(etcd.ino(), etcdctl.ino());
        let tmp = folder.path().join("tmp").metadata().expect("a directory");
        assert_eq!(tmp.mode(), 0o041_777);
    }

    #[test]
    fn a_name_that_does_not_fit_is_refused() {
        let error = tar("", &[Entry::directory(&"a".repeat(101), 0o755)], 0).expect_err("too long");
        assert!(error.contains("too long"), "{error}");
    }

    #[test]
    fn ar_pads_files_to_even_sizes() {
        let archive = ar(&[("debian-binary", b"2.0\n"), ("odd", b"123"), ("last", b"")], 7);
        let text = String::from_utf8(archive).expect("text");
        let expected = "!<arch>\n\
            debian-binary   7           0     0     100644  4         `\n2.0\n\
            odd             7           0     0     100644  3         `\n123\n\
            last            7           0     0     100644  0         `\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn gzip_gives_the_same_bytes_each_time() {
        let text = b"a text that repeats itself ".repeat(100_000);
        let first = gzip(&text).expect("gzip");
        let second = gzip(&text).expect("gzip");
        assert!(first == second && first.len() < text.len() / 100);
        assert_eq!(&first[..2], [0x1f, 0x8b]);
    }
}
