//! The container image, laid out like etcd's image: no shell, no entry point, the binaries in
//! `/usr/local/bin`. It is written as an OCI archive, which `docker load` reads, too.

use serde_json::{Value, json};

use super::archive::{Entry, gzip, tar, with_parents};
use super::{BINARIES, Release, sha256, size};

const REPOSITORY: &str = "localhost/kelson/etcd";

/// The name that `podman load` and `docker load` give to the image.
pub(super) fn name(release: &Release) -> String {
    format!("{REPOSITORY}:v{}", release.binary.etcd_version)
}

/// A tag that names both versions, such as `3.7.5-kelson.0.5.0`. kubeadm reads the tag as etcd's semantic
/// version, and does not upgrade to a lower one. In that order, this tag is higher than kubeadm's own
/// `3.7.5-0`, and higher than the tags of earlier Kelson versions.
pub(super) fn tag(etcd_version: &str, kelson_version: &str) -> String {
    format!("{etcd_version}-kelson.{kelson_version}")
}

/// The whole archive.
pub(super) fn archive(release: &Release) -> Result<Vec<u8>, String> {
    let files = tar("", &root_files(release), release.time)?;
    let content_digest = sha256(&files);
    let layer = Blob::new("application/vnd.oci.image.layer.v1.tar+gzip", gzip(&files)?);
    let config = config(release, &content_digest);
    let config = Blob::json("application/vnd.oci.image.config.v1+json", &config);
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": config.descriptor(),
        "layers": [layer.descriptor()],
    });
    let manifest = Blob::json("application/vnd.oci.image.manifest.v1+json", &manifest);
    let mut listed = manifest.descriptor();
    listed["platform"] =
        json!({ "architecture": release.binary.target.architecture, "os": "linux" });
    listed["annotations"] = json!({
        "org.opencontainers.image.ref.name": name(release),
        "io.containerd.image.name": name(release),
    });
    let index = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": [listed],
    });
    // Only Docker's list gets the second name: skopeo refuses an index with two entries unless its user
    // selects one.
    let tag = tag(&release.binary.etcd_version, &release.binary.kelson_version);
    let names = [name(release), format!("{REPOSITORY}:{tag}")];
    // Docker before version 25 reads only this file.
    let for_docker = json!([{
        "Config": config.path(), "RepoTags": names, "Layers": [layer.path()],
    }]);
    let mut entries = vec![
        Entry::file("oci-layout", 0o644, b"{\"imageLayoutVersion\":\"1.0.0\"}".to_vec()),
        Entry::file("index.json", 0o644, index.to_string().into_bytes()),
        Entry::file("manifest.json", 0o644, for_docker.to_string().into_bytes()),
    ];
    for blob in [layer, config, manifest] {
        entries.push(Entry::file(&blob.path(), 0o644, blob.bytes));
    }
    size::IMAGE.check(tar("", &with_parents(entries), release.time)?)
}

/// One file of the image store, named by its digest.
struct Blob {
    media_type: &'static str,
    digest: String,
    bytes: Vec<u8>,
}

impl Blob {
    fn new(media_type: &'static str, bytes: Vec<u8>) -> Self {
        Self { media_type, digest: sha256(&bytes), bytes }
    }

    fn json(media_type: &'static str, value: &Value) -> Self {
        Self::new(media_type, value.to_string().into_bytes())
    }

    fn path(&self) -> String {
        format!("blobs/sha256/{}", self.digest)
    }

    fn descriptor(&self) -> Value {
        json!({
            "mediaType": self.media_type,
            "digest": format!("sha256:{}", self.digest),
            "size": self.bytes.len(),
        })
    }
}

fn config(release: &Release, content_digest: &str) -> Value {
    json!({
        "created": release.date,
        "architecture": release.binary.target.architecture,
        "os": "linux",
        "config": {
            "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
            "Cmd": ["/usr/local/bin/etcd"],
            "WorkingDir": "/var/lib/etcd",
            "ExposedPorts": { "2379/tcp": {}, "2380/tcp": {} },
            "Labels": {
                "org.opencontainers.image.title": "Kelson",
                "org.opencontainers.image.version": release.binary.kelson_version,
                "org.opencontainers.image.revision": release.revision,
                "org.opencontainers.image.licenses": "Apache-2.0",
            },
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{content_digest}")] },
        "history": [{ "created": release.date, "created_by": "cargo xtask dist image" }],
    })
}

fn root_files(release: &Release) -> Vec<Entry<'_>> {
    const USERS: &str = "root:x:0:0:root:/root:/sbin/nologin\n\
                         nobody:x:65534:65534:nobody:/nonexistent:/sbin/nologin\n\
                         nonroot:x:65532:65532:nonroot:/home/nonroot:/sbin/nologin\n";
    const GROUPS: &str = "root:x:0:\nnobody:x:65534:\nnonroot:x:65532:\n";
    let text = |path: &str, text: &'static str| Entry::file(path, 0o644, text.as_bytes());
    let documents = "usr/share/doc/kelson";
    let mut entries = vec![
        text("etc/passwd", USERS),
        text("etc/group", GROUPS),
        text("etc/nsswitch.conf", "hosts: files dns\n"),
        Entry::directory("tmp", 0o1777),
        // Writable for every user, because the image does not know which one will run it.
        Entry::directory("var/lib/etcd", 0o1777),
        Entry::file(&format!("{documents}/LICENSE"), 0o644, release.license.as_bytes()),
        Entry::file(&format!("{documents}/LIBRARIES"), 0o644, release.libraries.as_bytes()),
    ];
    match &release.authorities {
        Ok(all) => entries.extend([
            Entry::file("etc/ssl/certs/ca-certificates.crt", 0o644, all.pem.as_bytes()),
            Entry::file("usr/share/doc/ca-certificates/copyright", 0o644, all.license.as_bytes()),
        ]),
        Err(error) => println!("warning: the image has no CA certificates: {error}"),
    }
    let [first, others @ ..] = BINARIES;
    let path = |name: &str| format!("usr/local/bin/{name}");
    entries.push(Entry::file(&path(first), 0o755, release.binary.bytes.as_slice()));
    entries.extend(others.map(|name| Entry::hard_link(&path(name), &path(first))));
    with_parents(entries)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Follows the references from the index to the files, as a container runtime does.
    #[test]
    fn every_reference_leads_to_a_file_with_that_digest() {
        let release = Release::sample();
        let folder = tempfile::tempdir().expect("a temporary directory");
        let file = folder.path().join("image.tar");
        std::fs::write(&file, archive(&release).expect("an image")).expect("written");
        let status =
            Command::new("tar").arg("-xf").arg(&file).arg("-C").arg(folder.path()).status();
        assert!(status.expect("tar runs").success());
        let read = |descriptor: &Value| {
            let digest = descriptor["digest"].as_str().expect("a digest").replace(':', "/");
            let bytes = std::fs::read(folder.path().join("blobs").join(&digest)).expect("a file");
            assert_eq!(descriptor["size"], bytes.len());
            assert_eq!(digest, format!("sha256/{}", sha256(&bytes)));
            bytes
        };
        let parse = |bytes: Vec<u8>| serde_json::from_slice::<Value>(&bytes).expect("JSON");
        let index = parse(std::fs::read(folder.path().join("index.json")).expect("an index"));
        assert_eq!(index["manifests"].as_array().map(Vec::len), Some(1));
        let for_docker = parse(std::fs::read(folder.path().join("manifest.json")).expect("a list"));
        let names = ["localhost/kelson/etcd:v3.9.1", "localhost/kelson/etcd:3.9.1-kelson.0.4.2"];
        assert_eq!(for_docker[0]["RepoTags"], json!(names));
        let manifest = parse(read(&index["manifests"][0]));
        let config = parse(read(&manifest["config"]));
        assert_eq!(config["config"]["Cmd"], json!(["/usr/local/bin/etcd"]));
        assert_eq!(config["config"]["Entrypoint"], Value::Null);
        let layer = folder.path().join("layer.tar.gz");
        std::fs::write(&layer, read(&manifest["layers"][0])).expect("written");
        let unpacked =
            Command::new("gzip").arg("-dc").arg(&layer).output().expect("gzip runs").stdout;
        assert_eq!(config["rootfs"]["diff_ids"][0], format!("sha256:{}", sha256(&unpacked)));
        assert!(String::from_utf8_lossy(&unpacked).contains("some CAs"));
    }
}
