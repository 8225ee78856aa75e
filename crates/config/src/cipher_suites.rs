//! The cipher suites that `--cipher-suites` may name.

use rustls::SupportedCipherSuite;
use rustls::crypto::aws_lc_rs::cipher_suite;

use super::invalid::InvalidValue;

/// TLS 1.2 cipher suites that can be enabled, by IANA name: those that Go considers secure.
pub const SUITES: [(&str, SupportedCipherSuite); 8] = [
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
];

/// Cipher suites that etcd accepts but this server never offers, because they have no forward
/// secrecy, or use CBC mode or RC4. They are skipped in a list that also names others.
pub const WEAK_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
];

/// The suites of TLS 1.3. As in Go, all of them are offered, whichever the list names.
const TLS13_SUITES: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Checks the cipher suites of `--cipher-suites`.
///
/// # Errors
/// `unexpected TLS cipher suite "X"` for a name that etcd refuses, and another text if this server
/// offers none of the named suites.
pub(super) fn check_cipher_suites(names: &[String]) -> Result<(), InvalidValue> {
    let usable = |name: &str| SUITES.iter().any(|(known, _)| *known == name);
    for name in names {
        if !usable(name)
            && !WEAK_SUITES.contains(&name.as_str())
            && !TLS13_SUITES.contains(&name.as_str())
        {
            return Err(format!("unexpected TLS cipher suite \"{name}\"").into());
        }
    }
    if !names.is_empty() && !names.iter().any(|name| usable(name)) {
        return Err(
            "none of the suites in --cipher-suites is safe enough to be offered: name a suite \
             with ECDHE and GCM or CHACHA20"
                .into(),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: &[&str]) -> Vec<String> {
        list.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn cipher_names_follow_go() {
        assert_eq!(check_cipher_suites(&[]), Ok(()));
        assert_eq!(
            check_cipher_suites(&names(&[
                "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
                "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
                "TLS_RSA_WITH_AES_128_CBC_SHA",
                "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
                "TLS_AES_128_GCM_SHA256",
            ])),
            Ok(())
        );
        assert_eq!(
            check_cipher_suites(&names(&["TLS_AES_128_CCM_SHA256"])),
            Err("unexpected TLS cipher suite \"TLS_AES_128_CCM_SHA256\"".into())
        );
        assert!(check_cipher_suites(&names(&["TLS_RSA_WITH_AES_128_CBC_SHA"])).is_err());
        assert!(check_cipher_suites(&names(&TLS13_SUITES)).is_err(), "none is left for TLS 1.2");
    }
}
