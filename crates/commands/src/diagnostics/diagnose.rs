//! `kelson diagnose`: writes one archive with diagnostic data, for a support request. The members
//! omit their secrets.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::time::UNIX_EPOCH;

use clap::ArgMatches;
use flate2::Compression;
use flate2::write::GzEncoder;
use kelson_report::{tables, timeline};

use super::doctor::{NO_REPORT, examine};
use super::{print, text, wants_json};
use crate::common::failure::Failure;
use crate::common::print::out;

pub(super) async fn diagnose(matches: &ArgMatches) -> Result<(), Failure> {
    let mut report = examine(matches, true).await?;
    let mut files = Vec::new();
    for member in &mut report.members {
        let own = member.state.iter_mut().flat_map(|state| std::mem::take(&mut state.files));
        files.extend(own.map(|(name, content)| (format!("{}/{name}", member.id), content)));
    }
    let findings = print::findings(&report.findings);
    files.push(("doctor.txt".to_owned(), findings.clone()));
    files.push(("top.txt".to_owned(), print::report(&report, "", usize::MAX)));
    let events = tables::of_events(&timeline(&report.members));
    files.push(("events.txt".to_owned(), print::events(&events)));
    files.push(("report.json".to_owned(), print::json(&report)));
    let path = text(matches, "file");
    write_archive(path, &files)
        .map_err(|error| Failure::error(format!("cannot write {path}: {error}")))?;
    out(&if wants_json(matches) { print::json(&report.findings) } else { findings });
    if report.is_restricted {
        eprintln!(
            "The archive lacks the flags, metrics and logs, because no member is ready or could check the login."
        );
    }
    eprintln!(
        "{path} is written. It has names of keys, users and machines, but no values or passwords."
    );
    if report.findings.iter().any(|finding| finding.code == NO_REPORT) {
        return Err(Failure::error("the archive lacks the report of the cluster"));
    }
    Ok(())
}

fn write_archive(path: &str, files: &[(String, String)]) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        archive.append_data(&mut header, format!("kelson-diagnosis/{name}"), content.as_bytes())?;
    }
    archive.into_inner()?.finish()?.sync_all()
}
