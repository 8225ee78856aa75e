//! The size limits of the binary and the packages. docs/INSTALL.md publishes them.

/// The largest permitted size of one artifact.
pub(super) struct Limit {
    artifact: &'static str,
    /// Unit: 1,000,000 bytes.
    megabytes: usize,
}

pub(super) const BINARY: Limit = Limit { artifact: "the binary", megabytes: 60 };
pub(super) const DEB: Limit = Limit { artifact: "the Debian package", megabytes: 25 };
pub(super) const IMAGE: Limit = Limit { artifact: "the compressed image", megabytes: 25 };
pub(super) const TARBALL: Limit = Limit { artifact: "the tarball", megabytes: 70 };

impl Limit {
    /// Prints the size and returns the bytes, or returns an error if the size exceeds the limit.
    pub(super) fn check<T: AsRef<[u8]>>(&self, bytes: T) -> Result<T, String> {
        let Self { artifact, megabytes } = self;
        let size = bytes.as_ref().len();
        if size > megabytes * 1_000_000 {
            return Err(format!("{artifact} has {size} bytes, but its limit is {megabytes} MB"));
        }
        println!("{artifact} has {:.1} MB; its limit is {megabytes} MB", size as f64 / 1e6);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_byte_above_the_limit_is_refused() {
        assert!(DEB.check(vec![0; 25_000_000]).is_ok());
        let error = DEB.check(vec![0; 25_000_001]).map(drop).expect_err("too large");
        assert_eq!(error, "the Debian package has 25000001 bytes, but its limit is 25 MB");
    }
}
