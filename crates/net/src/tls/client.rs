//! TLS of connections to other members: the certificate that this member shows, the CAs that may
//! sign theirs (`--peer-trusted-ca-file`), and the allowed names. With `--peer-auto-tls` and no CA
//! file, the certificates of other members are not verified, as in etcd. The crate's `dial` module
//! opens the sockets.

use std::sync::Arc;

use kelson_config::{Config, TlsSettings};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::chain::{CertificateUsage, verify_handshake};
use super::san::names_of;
use super::verify::{NameRules, Roots, read_roots, system_authorities};
use super::{Reloading, TlsError, TlsParameters, read_pair};

/// TLS settings of outgoing connections. They follow their files.
#[derive(Debug)]
pub struct ClientTls(Arc<Reloading<ClientConfig>>);

impl ClientTls {
    /// Reads all files once, so that an invalid one prevents the start.
    ///
    /// # Errors
    /// A file cannot be read or used.
    pub fn new(settings: &TlsSettings, config: &Config) -> Result<Self, TlsError> {
        Reloading::new(settings, config, read).map(Self)
    }

    /// Returns the settings for the next handshake. Changed files are read again.
    pub async fn current(&self) -> Arc<ClientConfig> {
        self.0.current().await
    }
}

/// Builds the settings from the current files.
fn read(settings: &TlsSettings, parameters: &TlsParameters) -> Result<ClientConfig, TlsError> {
    let (cert, key) = match settings.client_cert_file.as_str() {
        "" => (&settings.cert_file, &settings.key_file),
        _ => (&settings.client_cert_file, &settings.client_key_file),
    };
    if !cert.is_empty() && key.is_empty() {
        return Err(TlsError::Content {
            path: cert.clone(),
            what: "private key",
            reason: "no key file is given".to_owned(),
        });
    }
    let mismatch = |source| TlsError::Mismatch { cert: cert.clone(), key: key.clone(), source };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&parameters.provider))
        .with_protocol_versions(&parameters.versions)
        .map_err(mismatch)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PeerVerifier::read(settings, parameters)?));
    let mut config = match cert.as_str() {
        "" => builder.with_no_client_auth(),
        _ => {
            builder.with_client_cert_resolver(Arc::new(read_pair(cert, key, &parameters.provider)?))
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would skip the check of the names.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// Verifies the certificate of the other member.
#[derive(Debug)]
struct PeerVerifier {
    /// `None` accepts any certificate.
    roots: Option<Roots>,
    names: NameRules,
    provider: Arc<CryptoProvider>,
}

impl PeerVerifier {
    fn read(settings: &TlsSettings, parameters: &TlsParameters) -> Result<Self, TlsError> {
        let names = NameRules::new(settings);
        let provider = Arc::clone(&parameters.provider);
        let path = match settings.trusted_ca_file.as_str() {
            "" if settings.auto_tls => return Ok(Self { roots: None, names, provider }),
            "" => system_authorities(),
            path => path.to_owned(),
        };
        Ok(Self { roots: Some(read_roots(&path)?), names, provider })
    }
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let known = &self.provider.signature_verification_algorithms;
        let verified = ParsedCertificate::try_from(end_entity).and_then(|parsed| {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots.store,
                intermediates,
                now,
                known.all,
            )
        });
        match verified {
            Err(_)
                if roots.accept(
                    end_entity,
                    intermediates,
                    CertificateUsage::Server,
                    now,
                    known,
                ) => {}
            verified => verified?,
        }
        let names = names_of(end_entity).map_err(Error::General)?;
        if !names.fit(&server_name.to_str()) {
            let expected = server_name.to_owned();
            let presented = names.into_texts();
            return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
        }
        self.names.check(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        verify_handshake(message, cert, dss, known, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        verify_handshake(message, cert, dss, known, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
