//! The trace that the restore of each member leaves in the repository. A restored cluster may never save anything there,
//! and the next restore must pass its revisions all the same. The name of the file tells all, so a listing is enough.

use sha2::{Digest, Sha256};

use super::timeline::Parent;
use super::utc::UtcTime;

/// A member that was restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RestoredMember {
    pub(super) time: UtcTime,
    /// The revision with which it begins.
    pub(super) revision: i64,
    /// Digests of the new cluster's members and token, of the recovery point, and of this member's name.
    pub(super) cluster: String,
    pub(super) point: String,
    pub(super) member: String,
}

fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..6])
}

impl RestoredMember {
    pub(super) fn new(origin: &Parent, raise: u64, name: &str) -> Self {
        Self {
            time: UtcTime::now(),
            revision: origin.revision.saturating_add_unsigned(raise),
            cluster: digest(&origin.cluster),
            point: digest(&format!("{} {} {}", origin.id, origin.revision, origin.entry)),
            member: digest(name),
        }
    }

    pub(super) fn file_name(&self) -> String {
        let Self { time, revision, cluster, point, member } = self;
        format!("{}-restored-at-{revision}-{cluster}-{point}-{member}.json", time.in_file_name())
    }

    /// `None`: the file is another one.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (time, rest) = name.strip_suffix(".json")?.split_once("-restored-at-")?;
        let [revision, cluster, point, member] = Vec::from_iter(rest.split('-'))[..] else {
            return None;
        };
        Some(Self {
            time: UtcTime::parse(time)?,
            revision: revision.parse().ok()?,
            cluster: cluster.to_owned(),
            point: point.to_owned(),
            member: member.to_owned(),
        })
    }

    /// Whether the two can be members of one cluster.
    pub(super) fn fits(&self, other: &Self) -> bool {
        (self.revision, &self.cluster, &self.point)
            == (other.revision, &other.cluster, &other.point)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_of_the_first_format_is_read_and_written() {
        let name = "2027-01-06T10-30-00Z-restored-at-1000000009-e3b0c44298fc-ab12ab12ab12-ca0df2c95aa1.json";
        let read = RestoredMember::parse(name).expect("a restore");
        assert_eq!((read.revision, read.file_name().as_str()), (1_000_000_009, name));
        let own = RestoredMember::new(&Parent::default(), 0, "m1");
        assert_eq!((own.cluster, own.member), (read.cluster, read.member));
        assert_eq!(RestoredMember::parse("2027-01-06T10-30-00Z-revision-9.json"), None);
    }
}
