//! Signed auth tokens (JWT, RFC 7519), which contain the user and the auth revision of the login.
//! Only the algorithm that the flag sets is accepted, whatever a token's header says. The keys are
//! read once, and there is no other state: every member with the key accepts every token.
//!
//! The crate jsonwebtoken is not used, because it lacks ES512, which etcd accepts. The test
//! `all_algorithms_sign_and_check` covers that algorithm.

mod keys;

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kelson_api::Error;
use kelson_api::command::AuthInfo;
use kelson_config::{InvalidValue, parse_duration};
use serde_json::{Value, json};

use keys::{Algorithm, Signer, Verifier};

/// Lifetime of a token if the flag sets none. Source: etcd.
const TTL: Duration = Duration::from_secs(300);

/// Issues and verifies signed tokens.
pub struct Jwt {
    algorithm: Algorithm,
    verifier: Verifier,
    /// `None` = this member only verifies tokens.
    signer: Option<Signer>,
    ttl: Duration,
}

impl std::fmt::Debug for Jwt {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Jwt").field("algorithm", &self.algorithm.name()).finish_non_exhaustive()
    }
}

impl Jwt {
    /// Reads the options of `--auth-token=jwt,...`: `sign-method`, `priv-key`, `pub-key`, `ttl`.
    ///
    /// # Errors
    /// Which option is missing or unusable, and what to set instead.
    pub(crate) fn new(options: &[(&str, &str)]) -> Result<Self, InvalidValue> {
        let option = |name: &str| {
            let mut options = options.iter();
            let found = options.find(|(known, value)| *known == name && !value.is_empty());
            found.map(|(_, value)| *value)
        };
        let is_known = |name: &str| ["sign-method", "priv-key", "pub-key", "ttl"].contains(&name);
        for (name, _) in options.iter().filter(|(name, _)| !is_known(name)) {
            tracing::warn!(option = name, "unknown JWT option");
        }
        let ttl = option("ttl").map_or(Ok(TTL), |ttl| {
            parse_duration(ttl)
                .ok_or_else(|| format!("ttl \"{ttl}\" is not a duration such as 10m"))
        })?;
        let method = option("sign-method").ok_or("sign-method is missing, as in RS256")?;
        let algorithm = Algorithm::by_name(method)?;
        let read = |name: &str| {
            let path = option(name);
            let bytes = path.map(|path| {
                std::fs::read(path).map_err(|error| format!("cannot read {name} {path}: {error}"))
            });
            bytes.transpose()
        };
        let private = read("priv-key")?;
        let public = read("pub-key")?;
        let (verifier, signer) = keys::load(algorithm, private.as_deref(), public.as_deref())?;
        Ok(Self { algorithm, verifier, signer, ttl })
    }

    /// Issues a token for a user. `now` is in seconds since 1970.
    ///
    /// # Errors
    /// `VerifyOnlyKey`, `AuthFailed` if signing fails.
    pub fn sign(&self, user: &str, revision: u64, now: u64) -> Result<String, Error> {
        let signer = self.signer.as_ref().ok_or(Error::VerifyOnlyKey)?;
        let head = json!({ "alg": self.algorithm.name(), "typ": "JWT" });
        let exp = now.saturating_add(self.ttl.as_secs());
        let claims = json!({ "exp": exp, "revision": revision, "username": user });
        let part = |json: Value| URL_SAFE_NO_PAD.encode(json.to_string());
        let signed = format!("{}.{}", part(head), part(claims));
        let signature = signer.sign(signed.as_bytes()).map_err(|()| {
            tracing::error!(user, "a token cannot be signed");
            Error::AuthFailed
        })?;
        Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the user of a token and the auth revision of the login. `now` is as in
    /// [`Jwt::sign`].
    ///
    /// # Errors
    /// `InvalidAuthToken`.
    pub fn verify(&self, token: &str, now: u64) -> Result<AuthInfo, Error> {
        self.read(token, now).ok_or(Error::InvalidAuthToken)
    }

    fn read(&self, token: &str, now: u64) -> Option<AuthInfo> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (head, claims) = signed.split_once('.')?;
        let object = |part: &str| -> Option<Value> {
            let bytes = URL_SAFE_NO_PAD.decode(part).ok()?;
            serde_json::from_slice(&bytes).ok()
        };
        // Check the algorithm before anything else: a token must not choose how it is verified.
        if object(head)?.get("alg")?.as_str()? != self.algorithm.name() {
            return None;
        }
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        self.verifier.verify(signed.as_bytes(), &signature)?;
        let claims = object(claims)?;
        let at = now as f64;
        let is_alive = date(&claims, "exp")?.is_none_or(|end| at < end);
        let has_begun = date(&claims, "nbf")?.is_none_or(|begin| at >= begin);
        if !is_alive || !has_begun {
            return None;
        }
        let user = claims.get("username")?.as_str()?.to_owned();
        // As in etcd, any number is accepted and converted to an integer.
        let auth_revision = claims.get("revision")?.as_f64()? as u64;
        Some(AuthInfo { user, auth_revision })
    }
}

/// Body of the part of the fuzz target `auth_token` that concerns signed tokens: parses any bytes
/// as a token, as signed claims, and as keys.
///
/// # Panics
/// A token is accepted although it was not signed, or outside its period of validity.
#[doc(hidden)]
pub fn fuzz(data: &[u8]) {
    let Ok(algorithm) = Algorithm::by_name("HS256") else { return };
    let Ok((verifier, signer)) = keys::load(algorithm, Some(b"a secret"), None) else { return };
    let jwt = Jwt { algorithm, verifier, signer, ttl: TTL };
    assert!(jwt.verify(&String::from_utf8_lossy(data), 0).is_err(), "nobody signed it");
    // Claims are only parsed after a valid signature, so the input is signed first.
    let head = URL_SAFE_NO_PAD.encode(r#"{"alg":"HS256"}"#);
    let signed = format!("{head}.{}", URL_SAFE_NO_PAD.encode(data));
    let signature = jwt.signer.as_ref().and_then(|signer| signer.sign(signed.as_bytes()).ok());
    let token = format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.unwrap_or_default()));
    if jwt.verify(&token, 1).is_ok() {
        let claims: Value = serde_json::from_slice(data).unwrap_or_default();
        let end = claims.get("exp").and_then(Value::as_f64).filter(|end| *end != 0.0);
        let never = claims.get("nbf").and_then(Value::as_f64).is_some_and(|begin| begin > 1.0);
        assert!(end.is_none_or(|end| end > 1.0) && !never, "out of its time: {claims}");
    }
    for method in ["RS256", "ES256", "EdDSA"] {
        if let Ok(algorithm) = Algorithm::by_name(method) {
            // Whether the key is accepted does not matter; loading it must not panic.
            drop(keys::load(algorithm, Some(data), None));
            drop(keys::load(algorithm, None, Some(data)));
        }
    }
}

/// Parses a time in the claims. `None` = it is not a number; `Some(None)` = no limit, because the
/// time is absent or 0.
fn date(claims: &Value, name: &str) -> Option<Option<f64>> {
    match claims.get(name) {
        None => Some(None),
        Some(value) => value.as_f64().map(|time| (time != 0.0).then_some(time)),
    }
}

#[cfg(test)]
mod tests;
