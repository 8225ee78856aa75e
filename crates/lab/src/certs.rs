//! The CA and certificates of a lab with `--tls`. They are created once per lab and are valid only
//! for loopback names. Do not use them for a real cluster: the CA's private key is stored next to
//! them.

use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use kelson_client::TlsOptions;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};

/// Validity of the certificates. A lab may be started again years later.
const LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The validity begins this long ago, because the clocks of containers may be slow.
const BEFORE: Duration = Duration::from_secs(3600);

/// The directory with the certificates and keys.
#[derive(Clone, Debug)]
pub(crate) struct Certs {
    dir: PathBuf,
}

impl Certs {
    /// Uses the files in `dir`. Creates all of them if `ca.pem`, which is written last, is missing.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn ensure(dir: PathBuf) -> Result<Self, String> {
        let certs = Self { dir };
        if !certs.ca().exists() {
            certs.make().map_err(|error| {
                format!("cannot make certificates in {}: {error}", certs.dir.display())
            })?;
        }
        Ok(certs)
    }

    /// Path of the CA's certificate.
    pub(crate) fn ca(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// Path of the certificate for `server`, `peer` or `client`.
    pub(crate) fn cert(&self, whose: &str) -> PathBuf {
        self.dir.join(format!("{whose}.pem"))
    }

    /// Path of its private key.
    pub(crate) fn key(&self, whose: &str) -> PathBuf {
        self.dir.join(format!("{whose}-key.pem"))
    }

    fn make(&self) -> Result<(), Box<dyn std::error::Error>> {
        let old = fs::remove_dir_all(&self.dir);
        if let Err(error) = old.as_ref()
            && error.kind() != std::io::ErrorKind::NotFound
        {
            old?;
        }
        DirBuilder::new().mode(0o700).create(&self.dir)?;
        let ca = CertifiedIssuer::self_signed(ca_params()?, KeyPair::generate()?)?;
        write(&self.key("ca"), &ca.key().serialize_pem())?;
        for whose in ["server", "peer", "client"] {
            self.sign(whose, LIFETIME, &ca)?;
        }
        write(&self.ca(), &ca.pem())?;
        Ok(())
    }

    fn sign(
        &self,
        whose: &str,
        lifetime: Duration,
        ca: &Issuer<'_, KeyPair>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let mut params = named(&format!("kelson lab {whose}"), &names(whose), lifetime)?;
        // Strict verification, which is Python's default, demands it.
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if whose != "client" {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate()?;
        write(&self.key(whose), &key.serialize_pem())?;
        write(&self.cert(whose), &params.signed_by(&key, ca)?.pem())?;
        Ok(())
    }

    /// Makes new certificates of the same CA for the members, in a new directory.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn issue(&self, lifetime: Duration, dir: &Path) -> Result<(), String> {
        let make = || -> Result<(), Box<dyn std::error::Error>> {
            let key = KeyPair::from_pem(&fs::read_to_string(self.key("ca"))?)?;
            let ca = Issuer::new(ca_params()?, key);
            DirBuilder::new().mode(0o700).create(dir)?;
            let issued = Self { dir: dir.to_owned() };
            ["server", "peer"].iter().try_for_each(|whose| issued.sign(whose, lifetime, &ca))
        };
        make().map_err(|error| format!("cannot make certificates in {}: {error}", dir.display()))
    }

    /// The files for the lab's own connections to members.
    pub(crate) fn client_files(&self) -> TlsOptions {
        let text = |path: PathBuf| path.display().to_string();
        let cert = text(self.cert("client"));
        let key = text(self.key("client"));
        TlsOptions { cacert: text(self.ca()), cert, key, ..TlsOptions::default() }
    }
}

fn names(whose: &str) -> Vec<String> {
    let names: &[&str] = if whose == "client" { &[] } else { &["localhost", "127.0.0.1", "::1"] };
    names.iter().map(ToString::to_string).collect()
}

fn ca_params() -> Result<CertificateParams, rcgen::Error> {
    let mut params = named("kelson lab CA", &[], LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn named(
    common_name: &str,
    names: &[String],
    lifetime: Duration,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = SystemTime::now();
    params.not_before = (now - BEFORE).into();
    params.not_after = (now + lifetime).into();
    Ok(params)
}

fn write(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_made_once_and_fit() {
        let temp = tempfile::tempdir().expect("temp dir");
        let dir = temp.path().join("tls");
        let certs = Certs::ensure(dir.clone()).expect("made");
        kelson_client::Connector::new(certs.client_files()).expect("usable");
        let before = fs::read(certs.ca()).expect("read");
        let again = Certs::ensure(dir.clone()).expect("found");
        assert_eq!(fs::read(again.ca()).expect("read"), before);

        // If the last file is missing, all files are created again, so that none is left from the
        // old CA.
        fs::remove_file(again.ca()).expect("remove");
        let fresh = Certs::ensure(dir).expect("made again");
        assert_ne!(fs::read(fresh.ca()).expect("read"), before);
        kelson_client::Connector::new(fresh.client_files()).expect("usable");
    }
}
