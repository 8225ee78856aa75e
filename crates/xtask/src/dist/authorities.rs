//! The CA certificates of the image: Mozilla's, from Debian's package. The bundle in `/etc/ssl`
//! would add the private CAs of the build machine.

use std::path::PathBuf;
use std::{fs, io};

pub(super) struct Authorities {
    pub(super) pem: String,
    pub(super) license: String,
}

impl Authorities {
    pub(super) fn read() -> Result<Self, String> {
        let read = || -> io::Result<Self> {
            let entries = fs::read_dir("/usr/share/ca-certificates/mozilla")?;
            let mut paths: Vec<PathBuf> =
                entries.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
            paths.sort();
            Ok(Self {
                pem: paths.iter().map(fs::read_to_string).collect::<io::Result<_>>()?,
                license: fs::read_to_string("/usr/share/doc/ca-certificates/copyright")?,
            })
        };
        read().map_err(|error| format!("cannot read Debian's package ca-certificates: {error}"))
    }
}
