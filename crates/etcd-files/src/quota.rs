//! Checks whether a database that Kelson exports fits into etcd's quota, so that etcd can accept
//! writes. Kelson's quota counts compressed files, whereas etcd's quota counts the pages of its
//! database. The same data can therefore be far below Kelson's quota and above etcd's.

use std::fmt;

/// etcd's quota without `--quota-backend-bytes`, or with 0. Unit: bytes.
const DEFAULT_BYTES: u64 = 2 << 30;
/// etcd copies each page that it changes, and it changes some at each start. Unit: bytes.
const START_BYTES: u64 = 128 << 10;
const MIB: u64 = 1 << 20;

/// What the operator has said about etcd's quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaRule {
    /// The `--quota-backend-bytes` that etcd will get; `None` = that of the member.
    pub flag: Option<i64>,
    /// Go on also if the quota is too small.
    pub is_ignored: bool,
}

impl QuotaRule {
    /// Refuses nothing.
    pub const IGNORE: Self = Self { flag: None, is_ignored: true };

    /// Compares the size of a database with the quota. `members_flag` is the `--quota-backend-bytes` that
    /// the member ran with, if that is known.
    ///
    /// # Errors
    /// etcd would refuse writes at once, and the operator has not allowed that.
    pub fn check(
        self,
        members_flag: Option<i64>,
        database_bytes: u64,
    ) -> Result<QuotaNeed, OverQuota> {
        let (flag, source) = match (self.flag, members_flag) {
            (Some(flag), _) => (flag, "the given quota"),
            (None, Some(0)) => (0, "its default quota"),
            (None, Some(flag)) => (flag, "the member's quota"),
            (None, None) => (0, "its default quota (the member's is not known)"),
        };
        let quota = if flag == 0 { Some(DEFAULT_BYTES) } else { u64::try_from(flag).ok() };
        let need = QuotaNeed { bytes: database_bytes + START_BYTES, quota, source };
        if need.fits() || self.is_ignored { Ok(need) } else { Err(OverQuota(need)) }
    }
}

/// The size of etcd's database beside its quota. Its text is a sentence for the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaNeed {
    bytes: u64,
    /// `None` = etcd has no quota.
    quota: Option<u64>,
    source: &'static str,
}

impl QuotaNeed {
    /// Whether etcd takes writes after its start.
    #[must_use]
    pub(crate) fn fits(&self) -> bool {
        self.quota.is_none_or(|quota| self.bytes < quota)
    }
}

impl fmt::Display for QuotaNeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bytes, quota, source } = *self;
        let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / MIB as f64);
        write!(f, "etcd needs a quota above {} for these data", mib(bytes))?;
        let Some(quota) = quota else { return write!(f, ", and has no limit") };
        let advised = (bytes + bytes / 2).next_multiple_of(MIB);
        write!(f, ", and {source} is {}", mib(quota))?;
        if !self.fits() {
            write!(f, ", so it would raise NOSPACE for the whole cluster")?;
        }
        if quota < advised {
            write!(f, ": start it with --quota-backend-bytes={advised} or more")?;
        }
        Ok(())
    }
}

/// etcd would refuse writes at once.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}. Nothing was changed. Give this command the same --quota-backend-bytes as etcd, or delete keys and \
     compact first, or add --ignore-quota"
)]
pub struct OverQuota(QuotaNeed);
