//! Certificates and keys of every kind that Go accepts, for the server, for clients and for other
//! members. Also tests how the listener handles pings, and clients without TLS.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kelson_config::{Config, Invocation, TlsSettings, load};
use kelson_net::tls::{ClientTls, ServerTls, ensure_self_signed};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::net::listen::{ConnectionRules, Listener};
use crate::net::shutdown::Shutdown;

/// The beginning of an HTTP/2 connection, with empty settings.
const HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0pingpong";

/// The path of a certificate in `tests/keys/tls`. The file also holds its key.
fn kept(name: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/keys/tls");
    dir.join(name).display().to_string()
}

fn config(pair: &str, authority: &str) -> Config {
    let arguments = [
        format!("--cert-file={pair}"),
        format!("--key-file={pair}"),
        format!("--trusted-ca-file={authority}"),
        "--client-cert-auth".to_owned(),
        "--listen-client-urls=https://127.0.0.1:0".to_owned(),
        "--advertise-client-urls=https://127.0.0.1:2379".to_owned(),
    ];
    match load(&arguments, []).expect("settings") {
        Invocation::Run(loaded) => loaded.config,
        other => panic!("expected settings, got {other:?}"),
    }
}

/// Starts a listener that runs until the test ends.
fn serve(config: &Config, rules: ConnectionRules) -> SocketAddr {
    let tls = Arc::new(ServerTls::new(&config.client_tls, config).expect("TLS"));
    let listener =
        Listener::bind(&config.listen_client_urls[0], config, Some(&tls)).expect("bound");
    let address = listener.local_addr().expect("an address");
    let handler = |_request| async { http::Response::new(tonic::body::Body::empty()) };
    tokio::spawn(listener.serve(rules, None, Shutdown::default(), None, handler));
    address
}

/// Connects like another member and sends `message` after the beginning of HTTP/2. Returns what the
/// listener answers until the answer contains `until`, or until the connection ends.
async fn ask(
    address: SocketAddr,
    (pair, authority): (&str, &str),
    message: &[u8],
    until: &[u8],
) -> std::io::Result<Vec<u8>> {
    let settings = TlsSettings {
        cert_file: pair.to_owned(),
        key_file: pair.to_owned(),
        trusted_ca_file: authority.to_owned(),
        ..TlsSettings::default()
    };
    let tls = ClientTls::new(&settings, &Config::default()).map_err(std::io::Error::other)?;
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::try_from("localhost").expect("a name");
    let mut stream = TlsConnector::from(tls.current().await).connect(name, stream).await?;
    stream.write_all(&[HELLO, message].concat()).await?;
    let mut answer = Vec::new();
    let read = async {
        while !answer.windows(until.len()).any(|part| part == until) {
            if stream.read_buf(&mut answer).await? == 0 {
                break;
            }
        }
        Ok::<_, std::io::Error>(())
    };
    tokio::time::timeout(Duration::from_secs(30), read).await??;
    Ok(answer)
}

/// Whether the listener accepts a client with this certificate. If so, the listener sends its
/// HTTP/2 settings, a frame of type 4.
async fn is_served(address: SocketAddr, pair: &str, authority: &str) -> Result<(), String> {
    match ask(address, (pair, authority), b"", b"\x04\0\0\0\0\0").await {
        Ok(answer) if !answer.is_empty() => Ok(()),
        other => Err(format!("{pair}: {other:?}")),
    }
}

#[tokio::test]
async fn certificates_that_go_takes_are_taken() {
    let authority = kept("ca.crt");
    let named = ["sha512.pem", "any-usage.pem", "authority.pem"];
    let rules = ConnectionRules::new(&Config::default());
    let address = serve(&config(&kept("sha512.pem"), &authority), rules.clone());
    for client in named.iter().chain(&["version1.pem"]) {
        assert_eq!(is_served(address, &kept(client), &authority).await, Ok(()));
    }
    for server in named {
        let address = serve(&config(&kept(server), &authority), rules.clone());
        assert_eq!(is_served(address, &kept("sha512.pem"), &authority).await, Ok(()), "{server}");
    }
    // No Go client accepts a server certificate that names no host, but the server must still start
    // with it.
    serve(&config(&kept("version1.pem"), &authority), rules);
}

#[tokio::test]
async fn certificates_of_another_authority_are_refused() {
    let rules = ConnectionRules::new(&Config::default());
    // The only certificate that the listener trusts has signed none of the client certificates.
    let address = serve(&config(&kept("sha512.pem"), &kept("etcd-auto-tls.pem")), rules);
    for client in ["version1.pem", "any-usage.pem", "authority.pem", "sha512.pem"] {
        assert!(is_served(address, &kept(client), &kept("ca.crt")).await.is_err(), "{client}");
    }
}

/// If a client certificate could sign others, every client could issue a certificate for any user.
#[tokio::test]
async fn a_client_certificate_signs_no_other() {
    let directory = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: String| {
        let path = directory.path().join(name).display().to_string();
        std::fs::write(&path, text).expect("written");
        path
    };
    let params = |is_authority: bool| {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("parameters");
        let name = if is_authority { "authority" } else { "client" };
        params.distinguished_name.push(DnType::CommonName, name);
        if is_authority {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    };
    let keys: [KeyPair; 3] = std::array::from_fn(|_| KeyPair::generate().expect("a key"));
    let pem = keys.each_ref().map(KeyPair::serialize_pem);
    let root = params(true).self_signed(&keys[0]).expect("a certificate").pem();
    let authority = write("ca.crt", root);
    let config = config(&kept("sha512.pem"), &authority);
    let address = serve(&config, ConnectionRules::new(&config));
    let [root_key, issuer_key, client_key] = keys;
    let root = Issuer::new(params(true), root_key);
    for is_authority in [true, false] {
        let issuer = params(is_authority).signed_by(&issuer_key, &root).expect("a certificate");
        let issuer_pem = issuer.pem();
        let signer = Issuer::new(params(is_authority), &issuer_key);
        let client = params(false).signed_by(&client_key, &signer).expect("a certificate").pem();
        let path = write("client.pem", format!("{}{client}{issuer_pem}", pem[2]));
        // `ca.crt` is the CA of the server. The client needs it to accept the server's certificate.
        let answer = ask(address, (&path, &kept("ca.crt")), b"", b"\x04\0\0\0\0\0").await;
        assert_eq!(answer.is_ok_and(|answer| !answer.is_empty()), is_authority, "{is_authority}");
    }
}

#[tokio::test]
async fn a_pair_that_etcd_has_made_itself_is_used_as_it_is() {
    let directory = tempfile::tempdir().expect("a directory");
    let dir = directory.path().join("fixtures/client");
    std::fs::create_dir_all(&dir).expect("a folder");
    for name in ["cert.pem", "key.pem"] {
        std::fs::copy(kept("etcd-auto-tls.pem"), dir.join(name)).expect("copied");
    }
    let mut settings = TlsSettings { auto_tls: true, ..TlsSettings::default() };
    ensure_self_signed(&mut settings, directory.path(), "client", &[], 1).expect("it is there");
    let config = config(&settings.cert_file, &kept("etcd-auto-tls.pem"));
    let address = serve(&config, ConnectionRules::new(&config));
    let own = kept("etcd-auto-tls.pem");
    assert_eq!(is_served(address, &own, &own).await, Ok(()));
}

#[tokio::test]
async fn keys_of_every_kind_are_taken() {
    let directory = tempfile::tempdir().expect("a directory");
    let kinds = [
        ("P-256", &rcgen::PKCS_ECDSA_P256_SHA256),
        ("P-384", &rcgen::PKCS_ECDSA_P384_SHA384),
        ("P-521", &rcgen::PKCS_ECDSA_P521_SHA512),
        ("Ed25519", &rcgen::PKCS_ED25519),
        ("RSA", &rcgen::PKCS_RSA_SHA256),
        ("ML-DSA-44", &rcgen::PKCS_ML_DSA_44),
        ("ML-DSA-65", &rcgen::PKCS_ML_DSA_65),
        ("ML-DSA-87", &rcgen::PKCS_ML_DSA_87),
    ];
    for (kind, algorithm) in kinds {
        let key = KeyPair::generate_for(algorithm).expect(kind);
        let params = CertificateParams::new(vec!["localhost".to_owned()]).expect("parameters");
        let certificate = params.self_signed(&key).expect("a certificate");
        let path = directory.path().join(kind).display().to_string();
        std::fs::write(&path, key.serialize_pem() + &certificate.pem()).expect("written");
        let config = config(&path, &path);
        let address = serve(&config, ConnectionRules::new(&config));
        assert_eq!(is_served(address, &path, &path).await, Ok(()), "{kind}");
    }
}

/// The pods of a StatefulSet have names like `m0.etcd`, which `*.etcd` must match.
#[tokio::test]
async fn a_wildcard_may_stand_before_a_single_label() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(vec!["*.etcd".to_owned()]).expect("parameters");
    let certificate = params.self_signed(&key).expect("a certificate");
    std::fs::write(&file, key.serialize_pem() + &certificate.pem()).expect("written");
    let path = file.path().display().to_string();
    let config = config(&path, &path);
    let address = serve(&config, ConnectionRules::new(&config));
    let tls = ClientTls::new(&config.client_tls, &config).expect("TLS");
    for (host, fits) in [("m0.etcd", true), ("a.m0.etcd", false), ("localhost", false)] {
        let stream = TcpStream::connect(address).await.expect("connects");
        let name = ServerName::try_from(host).expect("a name");
        let refusal = TlsConnector::from(tls.current().await).connect(name, stream).await.err();
        let is_misnamed = refusal.map(|error| error.to_string().contains("not valid for name"));
        assert_eq!(is_misnamed, (!fits).then_some(true), "{host}");
    }
}

#[tokio::test]
async fn idle_clients_may_ping_over_tls_where_http_is_served_too() {
    let pair = kept("sha512.pem");
    let authority = kept("ca.crt");
    let config = config(&pair, &authority);
    let mut pings = PING.repeat(8);
    pings.extend(b"\0\0\x08\x06\0\0\0\0\0the last");
    let client = (pair.as_str(), authority.as_str());
    for (rules, last) in [
        (ConnectionRules::new(&config).serving_http(), &b"the last"[..]),
        (ConnectionRules::new(&config), b"too_many_pings"),
    ] {
        let address = serve(&config, rules);
        let answer = ask(address, client, &pings, last).await.expect("an answer");
        let has_last = answer.windows(last.len()).any(|part| part == last);
        assert!(has_last, "{:?} in {answer:?}", String::from_utf8_lossy(last));
    }
}
