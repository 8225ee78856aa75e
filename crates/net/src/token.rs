//! Reads `--auth-token`.

use kelson_config::InvalidValue;

use crate::jwt::Jwt;

/// The kind of auth tokens, set by `--auth-token`.
#[derive(Debug)]
pub enum TokenProvider {
    /// No tokens: every login fails and every token is rejected.
    Disabled,
    /// Random tokens, which every member learns from the log.
    Simple,
    /// Signed tokens that name the user.
    Jwt(Box<Jwt>),
}

impl TokenProvider {
    /// Parses `--auth-token` and reads the key files that it names.
    ///
    /// # Errors
    /// What is wrong with the setting or with a key file.
    pub fn from_flag(setting: &str) -> Result<Self, InvalidValue> {
        let mut parts = setting.split(',');
        let kind = parts.next().unwrap_or_default();
        let wrong =
            |reason: String| InvalidValue::from(format!("--auth-token={setting}: {reason}"));
        let mut options = Vec::new();
        for part in parts {
            let (name, value) = part
                .split_once('=')
                .filter(|(_, value)| !value.contains('='))
                .ok_or_else(|| wrong(format!("\"{part}\" is not name=value")))?;
            if options.iter().any(|(known, _)| *known == name) {
                return Err(wrong(format!("{name} is given twice")));
            }
            options.push((name, value));
        }
        match kind {
            "" => Ok(Self::Disabled),
            "simple" => Ok(Self::Simple),
            "jwt" => match Jwt::new(&options) {
                Ok(jwt) => Ok(Self::Jwt(Box::new(jwt))),
                Err(reason) => Err(wrong(reason.to_string())),
            },
            other => Err(wrong(format!("unknown kind \"{other}\": use simple or jwt"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flag_names_a_kind_and_its_options() {
        assert!(matches!(TokenProvider::from_flag("simple"), Ok(TokenProvider::Simple)));
        assert!(matches!(TokenProvider::from_flag(""), Ok(TokenProvider::Disabled)));
        for wrong in ["x", "jwt", "jwt,sign-method", "jwt,ttl=1m,ttl=2m", "jwt,a=b=c"] {
            let reason = TokenProvider::from_flag(wrong).expect_err(wrong).to_string();
            assert!(reason.starts_with(&format!("--auth-token={wrong}: ")), "{reason}");
        }
    }
}
