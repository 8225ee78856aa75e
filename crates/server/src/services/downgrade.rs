//! Rules of the Downgrade call. This server runs at one cluster version only, so it validates a
//! downgrade as etcd does, but never starts one.

use kelson_api::Error;
use kelson_api::etcdserverpb::downgrade_request::DowngradeAction;

use crate::peers::version::Version;

/// Answers a downgrade request, given the stored cluster version. Returns the response's `version`.
///
/// # Errors
/// `UnknownMethod`, `DowngradeVersionFormat`, `ClusterVersionNotFound`, `DowngradeTarget`;
/// `NotCapable` for a valid request to start a downgrade.
pub(super) fn answer(
    action: i32,
    target: &str,
    cluster_version: Option<&str>,
) -> Result<String, Error> {
    let current = || {
        let version = cluster_version.and_then(Version::parse);
        version.ok_or(Error::ClusterVersionNotFound)
    };
    match DowngradeAction::try_from(action).map_err(|_| Error::UnknownMethod)? {
        DowngradeAction::Validate => {
            validate(target, current)?;
            Ok(text(current()?))
        }
        DowngradeAction::Enable => {
            validate(target, current)?;
            Err(Error::NotCapable)
        }
        // It is not an error if there is no downgrade to cancel.
        DowngradeAction::Cancel => Ok(text(current()?)),
    }
}

fn validate(target: &str, current: impl Fn() -> Result<Version, Error>) -> Result<(), Error> {
    let target = Version::parse(target).ok_or(Error::DowngradeVersionFormat)?;
    let current = current()?;
    let allowed = Version { major: current.major, minor: current.minor.wrapping_sub(1) };
    if target == allowed { Ok(()) } else { Err(Error::DowngradeTarget) }
}

fn text(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_minor_below_is_valid() {
        let validate = |target| answer(0, target, Some("3.7.0"));
        assert_eq!(validate("3.6"), Ok("3.7".to_owned()));
        assert_eq!(validate("3.6.0"), Ok("3.7".to_owned()));
        assert_eq!(validate("3.5.0"), Err(Error::DowngradeTarget));
        assert_eq!(validate("3.7.0"), Err(Error::DowngradeTarget));
        assert_eq!(validate("2.6.0"), Err(Error::DowngradeTarget));
        assert_eq!(validate("three"), Err(Error::DowngradeVersionFormat));
        assert_eq!(validate(""), Err(Error::DowngradeVersionFormat));
        assert_eq!(answer(0, "bad", None), Err(Error::DowngradeVersionFormat));
        assert_eq!(answer(0, "3.6.0", None), Err(Error::ClusterVersionNotFound));
    }

    #[test]
    fn other_actions() {
        assert_eq!(answer(1, "3.5.0", Some("3.7.0")), Err(Error::DowngradeTarget));
        assert_eq!(answer(1, "3.6.0", Some("3.7.0")), Err(Error::NotCapable));
        assert_eq!(answer(2, "", Some("3.7.0")), Ok("3.7".to_owned()));
        assert_eq!(answer(9, "3.6.0", Some("3.7.0")), Err(Error::UnknownMethod));
    }
}
