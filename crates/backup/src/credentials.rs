//! Finds the credentials for a bucket in the places that S3 tools use. Cloud metadata endpoints are
//! queried only if the operator enables that, because outside a cloud they never respond.

use std::io;
use std::path::{Path, PathBuf};

/// Where the credentials are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Credentials {
    /// `AWS_ACCESS_KEY_ID` and its companions.
    Environment,
    /// `AWS_WEB_IDENTITY_TOKEN_FILE`, which a token service changes for credentials.
    WebIdentity,
    /// From the file that `aws configure` writes.
    File { key_id: String, secret_key: String, token: Option<String> },
    /// A service of the cloud gives them to its machines and containers.
    Cloud,
}

/// Finds the credentials. `variable` returns variables of the environment, and `read` files.
pub(super) fn find(
    variable: impl Fn(&str) -> Option<String>,
    read: impl Fn(&Path) -> io::Result<String>,
    may_ask_cloud: bool,
) -> Result<Credentials, String> {
    let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
    match (variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY")) {
        (Some(_), Some(_)) => return Ok(Credentials::Environment),
        (None, None) => {}
        (Some(_), None) => return Err("AWS_SECRET_ACCESS_KEY is not set".to_owned()),
        (None, Some(_)) => return Err("AWS_ACCESS_KEY_ID is not set".to_owned()),
    }
    if variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() && variable("AWS_ROLE_ARN").is_some() {
        return Ok(Credentials::WebIdentity);
    }
    let named = variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
    let usual = || Some(PathBuf::from(variable("HOME")?).join(".aws/credentials"));
    if let Some(path) = named.clone().or_else(usual) {
        let profile = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
        match read(&path) {
            Ok(text) => match profile_of(&text, &profile) {
                Some(found) => return Ok(found),
                None if may_ask_cloud => {}
                None => {
                    let path = path.display();
                    return Err(format!("{path} has no access key for the profile {profile}"));
                }
            },
            Err(error) if named.is_none() && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
        }
    }
    if may_ask_cloud {
        return Ok(Credentials::Cloud);
    }
    Err("no credentials are given: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a \
        credentials file in AWS_SHARED_CREDENTIALS_FILE; if the cloud provider issues credentials \
        to this machine, add \
         --backup-s3-cloud-credentials"
        .to_owned())
}

/// Reads the keys of one profile from lines such as `[default]` and `aws_access_key_id = KEY`. It takes what
/// the tools of AWS take between them: comments, quotes, capitals and a colon.
fn profile_of(text: &str, profile: &str) -> Option<Credentials> {
    let mut is_in_profile = false;
    let mut key_id = None;
    let mut secret_key = None;
    let mut token = None;
    for line in text.trim_start_matches('\u{feff}').lines().map(str::trim) {
        if let Some(rest) = line.strip_prefix('[') {
            // Also a broken heading ends the profile before it.
            let name = rest.split_once(']').map(|(name, _)| name.trim());
            let name = name.map(|name| name.strip_prefix("profile ").unwrap_or(name).trim());
            is_in_profile = name == Some(profile);
        } else if let Some((key, value)) = line.split_once(['=', ':']).filter(|_| is_in_profile) {
            let value = Some(value_of(value)).filter(|value| !value.is_empty()).map(str::to_owned);
            match key.trim().to_ascii_lowercase().as_str() {
                "aws_access_key_id" => key_id = value,
                "aws_secret_access_key" => secret_key = value,
                "aws_session_token" => token = value,
                _ => {}
            }
        }
    }
    Some(Credentials::File { key_id: key_id?, secret_key: secret_key?, token })
}

/// A value without its quotes, and without a comment behind it.
fn value_of(text: &str) -> &str {
    let text = text.trim();
    let quoted = |quote: char| Some(text.strip_prefix(quote)?.split_once(quote)?.0);
    let comments = [" #", " ;", "\t#", "\t;"].into_iter().filter_map(|sign| text.find(sign));
    let plain = text[..comments.min().unwrap_or(text.len())].trim_end();
    quoted('"').or_else(|| quoted('\'')).unwrap_or(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(
        variables: &[(&str, &str)],
        file: Option<&str>,
        cloud: bool,
    ) -> Result<Credentials, String> {
        let variable = |name: &str| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        let read = |_: &Path| file.map(str::to_owned).ok_or(io::ErrorKind::NotFound.into());
        find(variable, read, cloud)
    }

    #[test]
    fn a_profile_is_read_as_people_write_it() {
        let keys = "aws_access_key_id = a\naws_secret_access_key = b#c:=\n";
        let others = "aws_access_key_id = x\naws_secret_access_key = y\n";
        let key_id = "a".to_owned();
        let secret_key = "b#c:=".to_owned();
        let expected = Some(Credentials::File { key_id, secret_key, token: None });
        for text in [
            format!("[default]\n{keys}[other] # the test account\n{others}"),
            format!("[default]\n{keys}[other\n{others}"),
            format!("[other]\n{others}[ profile default ] ; ours\n{keys}# aws_access_key_id = x"),
            format!("\u{feff}[default]\n{keys}aws_session_token =\n").replace('\n', "\r\n"),
            "[default]\nAWS_ACCESS_KEY_ID: a # new\naws_secret_access_key=\"b#c:=\" ; too"
                .to_owned(),
        ] {
            assert_eq!(profile_of(&text, "default"), expected, "{text}");
        }
    }

    #[test]
    fn credentials_come_from_the_usual_places_and_from_a_cloud_only_on_demand() {
        let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        assert_eq!(found(&keys, None, true), Ok(Credentials::Environment));
        let refused = found(&keys[..1], None, true).expect_err("half of a key");
        assert!(refused.contains("AWS_SECRET_ACCESS_KEY"), "{refused}");
        let identity = [("AWS_WEB_IDENTITY_TOKEN_FILE", "/token"), ("AWS_ROLE_ARN", "arn")];
        assert_eq!(found(&identity, None, false), Ok(Credentials::WebIdentity));

        let text =
            "[default]\naws_access_key_id = a\naws_secret_access_key=b=\n\n[x]\nregion = r\n";
        let home = ("HOME", "/root");
        let file = |key_id: &str, secret_key: &str| Credentials::File {
            key_id: key_id.to_owned(),
            secret_key: secret_key.to_owned(),
            token: None,
        };
        assert_eq!(found(&[home], Some(text), false), Ok(file("a", "b=")));
        let refused = found(&[home, ("AWS_PROFILE", "x")], Some(text), false);
        assert!(refused.expect_err("no key").contains("for the profile x"));

        let refused = found(&[home], None, false).expect_err("there are none");
        assert!(refused.contains("--backup-s3-cloud-credentials"), "{refused}");
        assert_eq!(found(&[home], None, true), Ok(Credentials::Cloud));
        let named = [("AWS_SHARED_CREDENTIALS_FILE", "/gone")];
        assert!(found(&named, None, true).expect_err("it is missing").contains("/gone"));
    }
}
