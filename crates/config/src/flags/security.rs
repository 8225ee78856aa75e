//! The flags for TLS, CORS and authentication.

use super::{Effect, Flag, kind_of};
use crate::value::FlagValue;

const NO_PEER_CLIENT: Effect =
    Effect::None("Kelson's gateway runs inside the server, and opens no connections");

pub(super) fn security_flags() -> Vec<Flag> {
    use Effect::Full;
    vec![
        flag!("cert-file", client_tls.cert_file, Full, "Certificate of the client listener."),
        flag!("key-file", client_tls.key_file, Full, "Private key of --cert-file."),
        flag!(
            "client-cert-file",
            client_tls.client_cert_file,
            NO_PEER_CLIENT,
            "Certificate for connections of the gateway."
        ),
        flag!(
            "client-key-file",
            client_tls.client_key_file,
            NO_PEER_CLIENT,
            "Private key of --client-cert-file."
        ),
        flag!(
            "client-cert-auth",
            client_tls.client_cert_auth,
            Full,
            "Require certificates from clients."
        ),
        flag!("client-crl-file", client_tls.crl_file, Full, "Revoked client certificates."),
        flag!(
            "client-cert-allowed-cn",
            client_tls.allowed_cn,
            Full,
            "Common names a client certificate may have."
        ),
        flag!(
            "client-cert-allowed-hostname",
            client_tls.allowed_hostname,
            Full,
            "Host names or addresses that a client certificate may have."
        ),
        flag!(
            "trusted-ca-file",
            client_tls.trusted_ca_file,
            Full,
            "CA certificates for verifying clients."
        ),
        flag!(
            "auto-tls",
            client_tls.auto_tls,
            Full,
            "Generate a self-signed certificate for the client listener."
        ),
        flag!("peer-cert-file", peer_tls.cert_file, Full, "Certificate of the peer listener."),
        flag!("peer-key-file", peer_tls.key_file, Full, "Private key of --peer-cert-file."),
        flag!(
            "peer-client-cert-file",
            peer_tls.client_cert_file,
            Full,
            "Certificate for connections to peers."
        ),
        flag!(
            "peer-client-key-file",
            peer_tls.client_key_file,
            Full,
            "Private key of --peer-client-cert-file."
        ),
        flag!(
            "peer-client-cert-auth",
            peer_tls.client_cert_auth,
            Full,
            "Require certificates from peers."
        ),
        flag!(
            "peer-trusted-ca-file",
            peer_tls.trusted_ca_file,
            Full,
            "CA certificates for verifying peers."
        ),
        flag!(
            "peer-auto-tls",
            peer_tls.auto_tls,
            Full,
            "Generate a self-signed certificate for peer connections."
        ),
        flag!("peer-crl-file", peer_tls.crl_file, Full, "Revoked peer certificates."),
        flag!(
            "peer-cert-allowed-cn",
            peer_tls.allowed_cn,
            Full,
            "Common names a peer certificate may have."
        ),
        flag!(
            "peer-cert-allowed-hostname",
            peer_tls.allowed_hostname,
            Full,
            "Host names or addresses that a peer certificate may have."
        ),
        flag!(
            "peer-skip-client-san-verification",
            peer_tls.skip_client_san_verification,
            Full,
            "Do not compare a peer's address with its certificate."
        ),
        flag!(
            "self-signed-cert-validity",
            self_signed_cert_validity,
            Full,
            "Validity of self-signed certificates, in years."
        ),
        flag!(
            "cipher-suites",
            cipher_suites,
            Full,
            "TLS 1.2 cipher suites, by their IANA names; empty means all safe ones."
        ),
        flag!("tls-min-version", tls_min_version, Full, "Lowest TLS version: TLS1.2 or TLS1.3."),
        flag!(
            "tls-max-version",
            tls_max_version,
            Full,
            "Highest TLS version; empty means the newest."
        ),
        flag!("cors", cors, Full, "Origins that browsers may call from."),
        flag!(
            "host-whitelist",
            host_whitelist,
            Full,
            "Host names that plain HTTP clients may use."
        ),
        flag!("auth-token", auth_token, Full, "Kind of auth tokens: simple, or jwt with options."),
        flag!("bcrypt-cost", bcrypt_cost, Full, "Cost of password hashes, 4 to 31."),
        flag!("auth-token-ttl", auth_token_ttl, Full, "Lifetime of a simple token, in seconds."),
    ]
}
