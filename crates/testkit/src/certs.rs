//! Certificates for tests.

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::KeyUsagePurpose::{CrlSign, KeyCertSign};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
};

/// A certificate authority.
pub struct Authority {
    /// Signs what this type has no method for.
    pub issuer: Issuer<'static, KeyPair>,
    /// Its certificate.
    pub pem: String,
}

impl Authority {
    /// A root authority.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self::below(None, name, 1)
    }

    /// An authority whose certificate this one signs.
    #[must_use]
    pub fn intermediate(&self, name: &str, serial: u64) -> Self {
        Self::below(Some(self), name, serial)
    }

    fn below(parent: Option<&Self>, name: &str, serial: u64) -> Self {
        let (mut params, key) = subject(name, "", serial);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyCertSign, CrlSign];
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Self { pem: certificate.expect("a certificate").pem(), issuer: Issuer::new(params, key) }
    }

    /// A certificate for clients and servers, and its key, as PEM. An empty common name is left out.
    /// `hosts` has commas between.
    #[must_use]
    pub fn issue(&self, common_name: &str, hosts: &str, serial: u64) -> (String, String) {
        let (mut params, key) = subject(common_name, hosts, serial);
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        (params.signed_by(&key, &self.issuer).expect("a certificate").pem(), key.serialize_pem())
    }
}

fn subject(common_name: &str, hosts: &str, serial: u64) -> (CertificateParams, KeyPair) {
    let hosts = Vec::from_iter(hosts.split_terminator(',').map(str::to_owned));
    let mut params = CertificateParams::new(hosts).expect("valid host names");
    params.distinguished_name = DistinguishedName::new();
    if !common_name.is_empty() {
        params.distinguished_name.push(DnType::CommonName, common_name);
    }
    params.serial_number = Some(serial.into());
    (params, KeyPair::generate().expect("a key"))
}
