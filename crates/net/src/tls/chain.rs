//! Verifies certificate chains that Go accepts and rustls refuses, by the rules of Go: certificates
//! of X.509 version 1, CA certificates of clients, and certificates for any purpose. rustls always
//! checks a chain first. Chains with name constraints are left to rustls alone.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error};
use x509_parser::asn1_rs::Any;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate, X509Version};
use x509_parser::x509::SubjectPublicKeyInfo;

/// Most signatures that are checked for one certificate. Source: Go.
const SIGNATURES_MAX: usize = 100;

/// Purpose of a certificate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum CertificateUsage {
    Client,
    Server,
}

/// What a chain is checked against.
pub(super) struct ChainRules<'a> {
    /// The trusted certificates.
    pub(super) roots: &'a [CertificateDer<'static>],
    pub(super) usage: CertificateUsage,
    pub(super) now: UnixTime,
    pub(super) algorithms: &'a WebPkiSupportedAlgorithms,
}

impl ChainRules<'_> {
    /// Whether a certificate is itself trusted, or a chain leads from it to a trusted one.
    pub(super) fn accept(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        let seconds = i64::try_from(self.now.as_secs()).unwrap_or(i64::MAX);
        let Ok(now) = ASN1Time::from_timestamp(seconds) else { return false };
        let Some(leaf) = parse(certificate) else { return false };
        let roots = self.roots.iter().filter_map(parse).map(|root| (root, true));
        let others = intermediates.iter().filter_map(parse).map(|issuer| (issuer, false));
        let issuers: Vec<_> = roots.chain(others).collect();
        let search = Search { rules: self, now, issuers: &issuers };
        let is_root = self.roots.iter().any(|root| root.as_ref() == certificate.as_ref());
        let mut signatures_left = SIGNATURES_MAX;
        search.is_usable(&leaf.0)
            && (is_root || search.reaches_root(&leaf, 0, &mut signatures_left))
    }
}

/// A certificate and its encoding.
type Parsed<'a> = (X509Certificate<'a>, &'a [u8]);

fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<Parsed<'a>> {
    let (rest, parsed) = X509Certificate::from_der(der.as_ref()).ok()?;
    rest.is_empty().then_some((parsed, der.as_ref()))
}

struct Search<'a> {
    rules: &'a ChainRules<'a>,
    now: ASN1Time,
    /// Certificates that may have signed others, each with whether it is trusted.
    issuers: &'a [(Parsed<'a>, bool)],
}

impl Search<'_> {
    /// Whether a chain of issuers leads to a trusted certificate. `below` is the number of
    /// intermediate certificates so far, which never repeat in a valid chain.
    fn reaches_root(&self, child: &Parsed<'_>, below: usize, signatures_left: &mut usize) -> bool {
        let named = self.issuers.iter().filter(|((issuer, der), _)| {
            issuer.subject().as_raw() == child.0.issuer().as_raw() && *der != child.1
        });
        for (issuer, is_root) in named {
            if below > self.issuers.len() || *signatures_left == 0 {
                return false;
            }
            *signatures_left -= 1;
            if may_sign(&issuer.0, *is_root, below)
                && self.is_usable(&issuer.0)
                && is_signed_by(child, issuer.0.public_key(), self.rules.algorithms)
                && (*is_root || self.reaches_root(issuer, below + 1, signatures_left))
            {
                return true;
            }
        }
        false
    }

    /// Whether a certificate is valid now, for this usage, and has no critical extension that is
    /// not checked here.
    fn is_usable(&self, certificate: &X509Certificate<'_>) -> bool {
        let is_meant = match certificate.extended_key_usage() {
            Ok(None) => true,
            Ok(Some(usages)) => {
                let meant = match self.rules.usage {
                    CertificateUsage::Client => usages.value.client_auth,
                    CertificateUsage::Server => usages.value.server_auth,
                };
                meant || usages.value.any
            }
            Err(_) => false,
        };
        is_meant
            && certificate.validity().is_valid_at(self.now)
            && certificate.extensions().iter().all(|extension| match extension.parsed_extension() {
                ParsedExtension::BasicConstraints(_)
                | ParsedExtension::KeyUsage(_)
                | ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::SubjectAlternativeName(_) => true,
                ParsedExtension::NameConstraints(_) => false,
                _ => !extension.critical,
            })
    }
}

/// Whether a certificate may sign others, with `below` intermediate certificates between it and the
/// end-entity certificate. Only a trusted certificate of an X.509 version before 3 may lack the
/// extension for basic constraints.
fn may_sign(issuer: &X509Certificate<'_>, is_root: bool, below: usize) -> bool {
    let is_authority = match issuer.basic_constraints() {
        Ok(Some(constraints)) => {
            let longest = constraints.value.path_len_constraint;
            constraints.value.ca && longest.is_none_or(|longest| below <= longest as usize)
        }
        Ok(None) => is_root && issuer.version() != X509Version::V3,
        Err(_) => false,
    };
    let may_use_key = match issuer.key_usage() {
        Ok(usage) => usage.is_none_or(|usage| usage.value.key_cert_sign()),
        Err(_) => false,
    };
    is_authority && may_use_key
}

fn is_signed_by(
    (certificate, der): &Parsed<'_>,
    issuer: &SubjectPublicKeyInfo<'_>,
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    if certificate.tbs_certificate.signature != certificate.signature_algorithm {
        return false;
    }
    // A certificate consists of its content, the algorithm and the signature.
    let algorithm = Any::from_der(der).ok().and_then(|(_, whole)| {
        let (rest, _content) = Any::from_der(whole.data).ok()?;
        Some(Any::from_der(rest).ok()?.1.data)
    });
    let Some(algorithm) = algorithm else { return false };
    let known =
        algorithms.all.iter().filter(|known| known.signature_alg_id().as_ref() == algorithm);
    let message = certificate.tbs_certificate.as_ref();
    let signature = &certificate.signature_value;
    is_signature(known, issuer, message, &signature.data)
}

/// Verifies the signature by which the other side proves in a handshake that it has the key of its
/// certificate. rustls cannot parse a certificate of X.509 version 1, so this function then
/// verifies the signature with the key from the certificate.
///
/// # Errors
/// Those of rustls.
pub(super) fn verify_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    known: &WebPkiSupportedAlgorithms,
    is_tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let verify = if is_tls13 { verify_tls13_signature } else { verify_tls12_signature };
    let verified = verify(message, certificate, signature, known);
    if verified.is_ok() || ParsedCertificate::try_from(certificate).is_ok() {
        return verified;
    }
    let Some((parsed, _)) = parse(certificate) else { return verified };
    let key = parsed.public_key();
    if is_tls13 {
        let key = SubjectPublicKeyInfoDer::from(key.raw);
        return verify_tls13_signature_with_raw_key(message, &key, signature, known);
    }
    let mut schemes = known.mapping.iter();
    let scheme = schemes.find(|(scheme, _)| *scheme == signature.scheme);
    let algorithms = scheme.map_or(&[][..], |(_, algorithms)| *algorithms);
    if is_signature(algorithms, key, message, signature.signature()) {
        return Ok(HandshakeSignatureValid::assertion());
    }
    verified
}

/// Whether one of these algorithms verifies a signature with a key.
fn is_signature<'a>(
    algorithms: impl IntoIterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
    key: &SubjectPublicKeyInfo<'_>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let kind = Any::from_der(key.raw).ok().and_then(|(_, whole)| Any::from_der(whole.data).ok());
    let Some((_, kind)) = kind else { return false };
    algorithms.into_iter().any(|algorithm| {
        algorithm.public_key_alg_id().as_ref() == kind.data
            && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
    })
}
