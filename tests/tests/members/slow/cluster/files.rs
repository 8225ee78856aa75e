//! Certificates for members, and copies of their data.

use std::path::Path;

use kelson_testkit::certs::Authority;

/// Writes a certificate for 127.0.0.1 and the certificate of the new authority that signed it to
/// `dir`. Returns the flags that use them.
pub(crate) fn peer_certificates(dir: &Path, common_name: &str) -> Vec<String> {
    let ca = Authority::new("test authority");
    let (cert, key) = ca.issue(common_name, "127.0.0.1", 2);
    let write = |name: &str, text: &str| {
        let path = dir.join(name);
        std::fs::write(&path, text).expect("written");
        path.display().to_string()
    };
    vec![
        format!("--peer-trusted-ca-file={}", write("ca.crt", &ca.pem)),
        format!("--peer-cert-file={}", write("peer.crt", &cert)),
        format!("--peer-key-file={}", write("peer.key", &key)),
        "--peer-client-cert-auth".to_owned(),
    ]
}
