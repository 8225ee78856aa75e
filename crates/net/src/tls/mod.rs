//! TLS of the listeners: certificates are reloaded when their files change, client certificates are
//! checked against the trusted CAs and the allowed names, and the flags choose versions and cipher
//! suites. `listen` accepts the connections. Session resumption is off, because a resumed session
//! would skip the checks of names and revocations. `client` holds the TLS settings of outgoing
//! connections.

mod chain;
mod client;
mod san;
mod self_signed;
mod verify;

use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kelson_config::cipher_suites::{SUITES, WEAK_SUITES};
use kelson_config::{Config, TlsSettings};
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    InconsistentKeys, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion, version,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::prelude::{FromDer, X509Certificate};

pub use client::ClientTls;
pub use san::check_address;
pub use self_signed::ensure_self_signed;
pub use verify::common_name;

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The file.
        path: String,
        /// Why.
        source: std::io::Error,
    },
    /// A file holds no usable certificate, key or list.
    #[error("{path} holds no {what}: {reason}")]
    Content {
        /// The file.
        path: String,
        /// What the file should hold.
        what: &'static str,
        /// Why it could not be used.
        reason: String,
    },
    /// Certificate, key and settings do not fit together.
    #[error("certificate {cert} and key {key}: {source}")]
    Mismatch {
        /// Certificate file.
        cert: String,
        /// Key file.
        key: String,
        /// Why.
        source: rustls::Error,
    },
    /// A self-signed certificate cannot be created.
    #[error("cannot make a self-signed certificate: {0}")]
    SelfSigned(#[from] rcgen::Error),
}

/// Cipher suites and TLS versions for all connections.
#[derive(Clone, Debug)]
struct TlsParameters {
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
}

impl TlsParameters {
    fn new(config: &Config) -> Self {
        let mut provider = default_provider();
        if !config.cipher_suites.is_empty() {
            warn_about_weak_suites(&config.cipher_suites);
            let named = |suite: &SupportedCipherSuite| {
                let mut names = config.cipher_suites.iter();
                suite.tls13().is_some()
                    || names.any(|name| SUITES.iter().any(|(n, s)| n == name && s == suite))
            };
            provider.cipher_suites.retain(named);
        }
        let versions = versions(&config.tls_min_version, &config.tls_max_version);
        Self { provider: Arc::new(provider), versions }
    }
}

/// TLS settings of one listener. They follow their files.
#[derive(Debug)]
pub struct ServerTls(Arc<Reloading<ServerConfig>>);

impl ServerTls {
    /// Reads all files once, so that an invalid one prevents the start.
    ///
    /// # Errors
    /// A file cannot be read or used.
    pub fn new(settings: &TlsSettings, config: &Config) -> Result<Self, TlsError> {
        Reloading::new(settings, config, read).map(Self)
    }

    /// Returns the settings for the next handshake. Changed files are read again.
    pub async fn current(&self) -> Arc<ServerConfig> {
        self.0.current().await
    }
}

/// Longest wait of a handshake for the files. It then uses what they held before.
const READ_TIME: Duration = Duration::from_millis(250);

type Read<C> = fn(&TlsSettings, &TlsParameters) -> Result<C, TlsError>;

/// A hash of the contents of a file. Its size and date can stay the same when it is renewed.
type FileStamp = u64;

/// TLS settings that are read again when their files change.
#[derive(Debug)]
struct Reloading<C> {
    settings: TlsSettings,
    parameters: TlsParameters,
    read: Read<C>,
    loaded: Mutex<Arc<C>>,
    /// The files as they were loaded. Locked while they are read, so that a hung file system holds one
    /// thread.
    stamps: Arc<tokio::sync::Mutex<Vec<Option<FileStamp>>>>,
}

impl<C: Send + Sync + 'static> Reloading<C> {
    fn new(settings: &TlsSettings, config: &Config, read: Read<C>) -> Result<Arc<Self>, TlsError> {
        let parameters = TlsParameters::new(config);
        let stamps = Arc::new(stamps(settings).into());
        let loaded = Mutex::new(Arc::new(read(settings, &parameters)?));
        Ok(Arc::new(Self { settings: settings.clone(), parameters, read, loaded, stamps }))
    }

    /// The calling thread opens no file, because it may be the one that answers heartbeats.
    async fn current(self: &Arc<Self>) -> Arc<C> {
        let refreshing = async {
            let mut known = Arc::clone(&self.stamps).lock_owned().await;
            let this = Arc::clone(self);
            tokio::task::spawn_blocking(move || this.refresh(&mut known)).await
        };
        if tokio::time::timeout(READ_TIME, refreshing).await.is_err() {
            tracing::debug!("the TLS files are slow to read; the previous ones stay in use");
        }
        Arc::clone(&self.loaded.lock())
    }

    /// If a file has changed, all are read again. If that fails (a file is half written, or key and
    /// certificate do not match yet), the old settings stay in use and the next handshake tries again.
    fn refresh(&self, known: &mut Vec<Option<FileStamp>>) {
        let stamps = stamps(&self.settings);
        if *known == stamps {
            return;
        }
        match (self.read)(&self.settings, &self.parameters) {
            Ok(config) => {
                tracing::info!("cert-file" = self.settings.cert_file, "loaded changed TLS files");
                *self.loaded.lock() = Arc::new(config);
                *known = stamps;
            }
            Err(error) => tracing::warn!(
                %error,
                "cannot load changed TLS files; the previous ones stay in use"
            ),
        }
    }
}

fn warn_about_weak_suites(names: &[String]) {
    let weak: Vec<&str> =
        names.iter().map(String::as_str).filter(|name| WEAK_SUITES.contains(name)).collect();
    if !weak.is_empty() {
        tracing::warn!(suites = weak.join(","), "weak cipher suites are not offered");
    }
}

fn versions(min: &str, max: &str) -> Vec<&'static SupportedProtocolVersion> {
    let mut versions = Vec::new();
    if max != "TLS1.2" {
        versions.push(&version::TLS13);
    }
    if min != "TLS1.3" {
        versions.push(&version::TLS12);
    }
    versions
}

fn stamps(settings: &TlsSettings) -> Vec<Option<FileStamp>> {
    let files = [
        &settings.cert_file,
        &settings.key_file,
        &settings.client_cert_file,
        &settings.client_key_file,
        &settings.trusted_ca_file,
        &settings.crl_file,
    ];
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let stamp = |path: &&String| {
        // A pipe can be read only once.
        fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        Some(hasher.hash_one(fs::read(path).ok()?))
    };
    files.iter().map(stamp).collect()
}

/// Builds the settings from the current files.
fn read(settings: &TlsSettings, parameters: &TlsParameters) -> Result<ServerConfig, TlsError> {
    let TlsParameters { provider, versions } = parameters;
    let mismatch = |source| TlsError::Mismatch {
        cert: settings.cert_file.clone(),
        key: settings.key_file.clone(),
        source,
    };
    let pair = read_pair(&settings.cert_file, &settings.key_file, provider)?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(versions)
        .map_err(mismatch)?;
    let demands_certificate = settings.client_cert_auth || !settings.trusted_ca_file.is_empty();
    let builder = if demands_certificate {
        builder.with_client_cert_verifier(verify::ClientVerifier::read(settings, provider)?)
    } else {
        builder.with_no_client_auth()
    };
    let mut config = builder.with_cert_resolver(Arc::new(pair));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Reads all certificates of a PEM file.
fn read_certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let content = |reason| TlsError::Content { path: path.to_owned(), what: "certificate", reason };
    let pem = read_file(path)?;
    let found = CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| content(error.to_string()))?;
    if found.is_empty() {
        return Err(content("no PEM section CERTIFICATE".to_owned()));
    }
    Ok(found)
}

/// Reads a certificate with its chain, and its key.
///
/// # Errors
/// A file cannot be used, or the key belongs to another certificate.
fn read_pair(
    cert: &str,
    key: &str,
    provider: &CryptoProvider,
) -> Result<SingleCertAndKey, TlsError> {
    let chain = read_certificates(cert)?;
    let mismatch =
        |source| TlsError::Mismatch { cert: cert.to_owned(), key: key.to_owned(), source };
    let signer = provider.key_provider.load_private_key(read_key(key)?).map_err(mismatch)?;
    // rustls would compare the keys, too, but it cannot parse a certificate of version 1.
    let is_own = X509Certificate::from_der(&chain[0])
        .map(|(_, parsed)| {
            let public = signer.public_key();
            public.is_none_or(|public| public.as_ref() == parsed.public_key().raw)
        })
        .map_err(|error| TlsError::Content {
            path: cert.to_owned(),
            what: "certificate",
            reason: error.to_string(),
        })?;
    if !is_own {
        return Err(mismatch(InconsistentKeys::KeyMismatch.into()));
    }
    Ok(SingleCertAndKey::from(CertifiedKey::new(chain, signer)))
}

/// As in Go, the bytes of a key decide its form. Some tools write another form than its label names.
fn read_key(path: &str) -> Result<PrivateKeyDer<'static>, TlsError> {
    let mut text = String::from_utf8_lossy(&read_file(path)?).into_owned();
    let mut labels = text.lines().filter_map(|line| line.trim().strip_prefix("-----BEGIN "));
    // The library passes over a label that it does not know.
    let label = labels.find(|label| label.ends_with("PRIVATE KEY-----")).unwrap_or_default();
    if label.contains(" PRIVATE") && !label.starts_with("ENCRYPTED ") {
        text = text.replace(label, "PRIVATE KEY-----");
    }
    let labelled = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        TlsError::Content { path: path.to_owned(), what: "private key", reason: error.to_string() }
    })?;
    Ok(PrivateKeyDer::try_from(labelled.secret_der().to_vec()).unwrap_or(labelled))
}

fn read_file(path: &str) -> Result<Vec<u8>, TlsError> {
    fs::read(Path::new(path)).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewed_file_with_the_old_size_and_date_is_noticed() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let settings =
            TlsSettings { cert_file: file.path().display().to_string(), ..TlsSettings::default() };
        let [old, new] = ["old", "new"].map(|text| {
            fs::write(&file, text).expect("written");
            file.as_file().set_modified(std::time::UNIX_EPOCH).expect("dated");
            stamps(&settings)
        });
        assert_ne!(old, new);
    }

    #[tokio::test]
    async fn a_file_that_hangs_holds_neither_a_handshake_nor_its_thread() {
        static HUNG: std::sync::Barrier = std::sync::Barrier::new(2);
        let read: Read<Vec<u8>> = |settings, _| {
            let bytes = read_file(&settings.cert_file)?;
            if bytes == b"new" {
                HUNG.wait();
            }
            Ok(bytes)
        };
        let file = tempfile::NamedTempFile::new().expect("a file");
        let settings =
            TlsSettings { cert_file: file.path().display().to_string(), ..TlsSettings::default() };
        let tls = Reloading::new(&settings, &Config::default(), read).expect("it is read");
        fs::write(&file, "new").expect("written");
        for _ in 0..2 {
            assert_eq!(*tls.current().await, b"");
        }
        HUNG.wait();
        drop(tls.stamps.lock().await);
        assert_eq!(*tls.current().await, b"new");
    }

    #[test]
    fn version_limits_choose_the_versions() {
        assert_eq!(versions("TLS1.2", "").len(), 2);
        assert_eq!(versions("TLS1.3", ""), vec![&version::TLS13]);
        assert_eq!(versions("TLS1.2", "TLS1.2"), vec![&version::TLS12]);
    }

    #[test]
    fn the_label_of_a_key_does_not_decide_its_form() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let pem = rcgen::KeyPair::generate().expect("a key").serialize_pem();
        for label in ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY", "ECDSA PRIVATE KEY"] {
            fs::write(&file, pem.replace("PRIVATE KEY", label)).expect("written");
            let key = read_key(&file.path().display().to_string()).expect(label);
            assert!(matches!(key, PrivateKeyDer::Pkcs8(_)), "{label}");
        }
    }
}
