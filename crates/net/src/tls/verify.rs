//! Verifies client certificates: first the chain, then etcd's additional rules, which are the
//! serial numbers of the CRL and the allowed names. A verifier is created whenever one of the files
//! changes; it reads no file during a handshake.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use kelson_config::TlsSettings;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use rustls_pki_types::CertificateRevocationListDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::chain::{CertificateUsage, ChainRules, verify_handshake};
use super::san::names_of;
use super::{TlsError, read_certificates, read_file};

/// Error for a certificate without an allowed name.
const NOT_ALLOWED: &str = "client certificate authentication failed";

/// Verifies the chain, the revocation list and the names.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    chain: Arc<dyn ClientCertVerifier>,
    roots: Roots,
    algorithms: WebPkiSupportedAlgorithms,
    revoked_serials: HashSet<Vec<u8>>,
    names: NameRules,
}

/// Names of which a certificate must have one. An empty list allows any name.
#[derive(Debug)]
pub(super) struct NameRules {
    allowed_cn: Vec<String>,
    allowed_hostname: Vec<String>,
}

impl ClientVerifier {
    /// Reads the CAs and the revoked serial numbers.
    ///
    /// # Errors
    /// A file that cannot be read or used.
    pub(super) fn read(
        settings: &TlsSettings,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
        let path = match settings.trusted_ca_file.as_str() {
            "" => system_authorities(),
            path => path.to_owned(),
        };
        let roots = read_roots(&path)?;
        let store = Arc::clone(&roots.store);
        let chain = WebPkiClientVerifier::builder_with_provider(store, Arc::clone(provider))
            .build()
            .map_err(|error| TlsError::Content {
                path,
                what: "authority",
                reason: error.to_string(),
            })?;
        let algorithms = provider.signature_verification_algorithms;
        let revoked_serials = match settings.crl_file.as_str() {
            "" => HashSet::new(),
            path => revoked_serials(path)?,
        };
        let names = NameRules::new(settings);
        Ok(Arc::new(Self { chain, roots, algorithms, revoked_serials, names }))
    }

    fn check_revocation(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        if self.revoked_serials.is_empty() {
            return Ok(());
        }
        let (_, parsed) = X509Certificate::from_der(certificate)
            .map_err(|_| Error::InvalidCertificate(CertificateError::BadEncoding))?;
        if self.revoked_serials.contains(parsed.raw_serial()) {
            return Err(Error::InvalidCertificate(CertificateError::Revoked));
        }
        Ok(())
    }
}

/// The trusted certificates of a file.
#[derive(Debug)]
pub(super) struct Roots {
    pub(super) store: Arc<RootCertStore>,
    /// The same certificates, as the file holds them.
    certificates: Vec<CertificateDer<'static>>,
}

/// Where systems keep their trusted CAs. The first existing file is used.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The file with the CAs that the system trusts. They count if no other file is given.
pub(super) fn system_authorities() -> String {
    let named = std::env::var("SSL_CERT_FILE").unwrap_or_default();
    if !named.is_empty() {
        return named;
    }
    let mut known = SYSTEM_AUTHORITIES.iter();
    let found = known.find(|path| Path::new(path).exists());
    (*found.unwrap_or(&SYSTEM_AUTHORITIES[0])).to_owned()
}

/// Reads the trusted certificates of a PEM file.
///
/// # Errors
/// The file cannot be read, or none of its certificates can be used.
pub(super) fn read_roots(path: &str) -> Result<Roots, TlsError> {
    let mut store = RootCertStore::empty();
    let certificates = read_certificates(path)?;
    let (added, _) = store.add_parsable_certificates(certificates.iter().cloned());
    if added == 0 {
        return Err(TlsError::Content {
            path: path.to_owned(),
            what: "authority",
            reason: "no certificate in it can be parsed".to_owned(),
        });
    }
    Ok(Roots { store: Arc::new(store), certificates })
}

impl Roots {
    /// Whether Go, and therefore etcd, accepts a certificate that rustls has refused.
    pub(super) fn accept(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: CertificateUsage,
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> bool {
        let rules = ChainRules { roots: &self.certificates, usage, now, algorithms };
        rules.accept(certificate, intermediates)
    }
}

impl NameRules {
    pub(super) fn new(settings: &TlsSettings) -> Self {
        Self {
            allowed_cn: settings.allowed_cn.clone(),
            allowed_hostname: settings.allowed_hostname.clone(),
        }
    }

    /// Checks the names of a certificate whose chain is already verified.
    ///
    /// # Errors
    /// The certificate has no allowed name.
    pub(super) fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let refused = || Error::General(NOT_ALLOWED.to_owned());
        if !self.allowed_cn.is_empty() {
            let cn = common_name(certificate).ok_or_else(refused)?;
            if !self.allowed_cn.contains(&cn) {
                return Err(refused());
            }
        }
        if !self.allowed_hostname.is_empty() {
            let names = names_of(certificate).map_err(Error::General)?;
            if !self.allowed_hostname.iter().any(|allowed| names.fit(allowed)) {
                return Err(refused());
            }
        }
        Ok(())
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain.verify_client_cert(end_entity, intermediates, now);
        let is_accepted = || {
            let usage = CertificateUsage::Client;
            self.roots.accept(end_entity, intermediates, usage, now, &self.algorithms)
        };
        let verified = match verified {
            Err(_) if is_accepted() => ClientCertVerified::assertion(),
            verified => verified?,
        };
        // As in etcd, the CRL applies to every certificate that the client presents.
        self.check_revocation(end_entity)?;
        intermediates.iter().try_for_each(|authority| self.check_revocation(authority))?;
        self.names.check(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, cert, dss, &self.algorithms, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, cert, dss, &self.algorithms, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

/// Returns the subject's common name. If there are several, it is the last one, as in Go.
pub fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = parsed.subject().iter_common_name().last()?;
    name.as_str().ok().map(str::to_owned)
}

/// Reads the serial numbers of a CRL file in PEM or DER format. As in etcd, neither the signature
/// nor the issuer of the list is checked, because the operator chose the file.
fn revoked_serials(path: &str) -> Result<HashSet<Vec<u8>>, TlsError> {
    let content = |reason: String| TlsError::Content {
        path: path.to_owned(),
        what: "revocation list",
        reason,
    };
    let bytes = read_file(path)?;
    let pem = CertificateRevocationListDer::pem_slice_iter(&bytes)
        .collect::<Result<Vec<_>, _>>()
        .unwrap_or_default();
    let lists = if pem.is_empty() { vec![bytes.as_slice().into()] } else { pem };
    let mut serials = HashSet::new();
    for list in lists {
        let list: &CertificateRevocationListDer<'_> = &list;
        let (_, parsed) = CertificateRevocationList::from_der(list.as_ref())
            .map_err(|error| content(error.to_string()))?;
        serials.extend(parsed.iter_revoked_certificates().map(|entry| entry.raw_serial().to_vec()));
    }
    Ok(serials)
}
