//! Checks the files, certificates and addresses that the settings name on this machine.

use std::fs::{self, File};
use std::io;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kelson_config::{Config, TlsSettings};
use kelson_etcd_files::{OutsideLog, Takeover, V2_KEYS_ADVICE, is_etcd_dir, v2_keys_in};
use kelson_net::dial::Dialer;
use kelson_net::tls::{ServerTls, TlsError};
use kelson_storage::check_movable;
use rustix::fs::{Access, FlockOperation, access, flock};
use rustix::io::Errno;

use super::answers::{Answers, Stop};

const AS_ETCD: &str = "Run this command on etcd's machine, as its user or as root, with all its settings or \
                       with --pid.";

/// Checks that the data directory is that of a running etcd. Returns where Kelson will build its own files.
pub(super) fn files(config: &Config, answers: &mut Answers) -> Result<PathBuf, Stop> {
    let dir = Path::new(&config.data_dir);
    let shown = &config.data_dir;
    let member = dir.join("member");
    let is_migrated = member.join("identity").exists() && !is_etcd_dir(dir);
    answers.is_migrated = is_migrated;
    let mut no = |text: String, fix: &str| answers.no("files", text, fix);
    if is_migrated {
        return Err(no(
            format!("{shown} belongs to Kelson already"),
            "Go on with the next member.",
        ));
    }
    let path = member.join("snap/db");
    let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.uid(), file)));
    let (owner, database) =
        opened.map_err(|error| no(format!("cannot read {}: {error}", path.display()), AS_ETCD))?;
    // etcd holds the lock for as long as it runs.
    if !is_etcd_dir(dir)
        || flock(&database, FlockOperation::NonBlockingLockShared) != Err(Errno::WOULDBLOCK)
    {
        return Err(no(format!("no etcd runs on {shown}"), "Start etcd, or correct --data-dir."));
    }
    check_log(config).map_err(|(text, fix)| no(text, fix))?;
    let location = if check_movable(dir).is_ok() { dir.to_owned() } else { member };
    // etcd writes only in `member`. For root, the system cannot tell what etcd's user may do.
    let is_closed =
        |found: fs::Metadata| owner != 0 && found.uid() != owner && found.mode() & 0o022 == 0;
    if access(&location, Access::WRITE_OK).is_err() || location.metadata().is_ok_and(is_closed) {
        let location = location.display();
        let fix = format!(
            "Run `chown {owner} {location}`, and run this command as that user or as root."
        );
        no(format!("Kelson needs write access to {location}, which is denied"), &fix);
    } else {
        answers.yes("files", format!("an etcd runs on {shown}"));
    }
    answers.note(
        "backups",
        "after the migration, a copy of member/snap/db cannot be restored: change each job that copies this file to \
         `etcdctl snapshot save`",
    );
    Ok(location)
}

/// Looks for keys of the v2 API in the files, which have them also if etcd does not serve them.
pub(super) fn v2_keys(config: &Config, answers: &mut Answers) {
    let dir = Path::new(&config.data_dir);
    let flag = (!config.wal_dir.is_empty()).then(|| Path::new(&config.wal_dir));
    let read = || {
        let outside = flag.and_then(|flag| OutsideLog::at(dir, flag));
        let log_dir = Takeover::at(dir).and_then(|takeover| takeover.log_dir(outside.as_ref()));
        let log_dir = log_dir.map_err(|error| error.to_string())?;
        v2_keys_in(&dir.join("member/snap"), &log_dir).map_err(|error| error.to_string())
    };
    // etcd may replace a file meanwhile.
    match read().or_else(|_| read()).or_else(|_| read()).as_deref() {
        Ok([]) => {}
        Ok(keys @ [first, ..]) => {
            let text =
                format!("etcd's files have keys of the v2 API ({}, such as {first:?})", keys.len());
            answers.no("keys", text, format!("Kelson does not start on them: {V2_KEYS_ADVICE}."));
        }
        Err(error) => answers.note("keys", format!("cannot look for keys of the v2 API: {error}")),
    }
}

/// A takeover needs etcd's log in exactly one place. The error is the problem and its fix.
fn check_log(config: &Config) -> Result<(), (String, &'static str)> {
    let dir = Path::new(&config.data_dir);
    let fix = "Give the same --wal-dir as etcd has.";
    let own = dir.join("member/wal");
    let has_own = match fs::read_dir(&own) {
        Ok(names) => {
            names.flatten().any(|entry| entry.path().extension().is_some_and(|end| end == "wal"))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err((format!("cannot read {}: {error}", own.display()), AS_ETCD)),
    };
    let flag = (!config.wal_dir.is_empty()).then(|| Path::new(&config.wal_dir));
    let outside = flag.and_then(|flag| OutsideLog::at(dir, flag));
    let outside = outside.filter(|log| !own.canonicalize().is_ok_and(|own| own == log.dir()));
    let has_outside = outside.map_or(Ok(false), |log| log.is_in_use());
    match (has_own, has_outside.map_err(|error| (error.to_string(), AS_ETCD))?) {
        (false, false) => {
            Err((format!("neither {} nor --wal-dir has a log of etcd", own.display()), fix))
        }
        (true, true) => Err((
            format!("both {} and --wal-dir have a log", own.display()),
            "Move the older one away.",
        )),
        _ => Ok(()),
    }
}

/// The certificates of one side, with those that `--auto-tls` has made.
pub(super) fn tls_of(config: &Config, settings: &TlsSettings, side: &str) -> TlsSettings {
    let mut settings = settings.clone();
    let made = |name: &str| Path::new(&config.data_dir).join("fixtures").join(side).join(name);
    if settings.auto_tls && settings.cert_file.is_empty() && made("cert.pem").exists() {
        settings.cert_file = made("cert.pem").display().to_string();
        settings.key_file = made("key.pem").display().to_string();
    }
    settings
}

/// Loads the certificates as a start does. Returns what Kelson will call the other members with.
pub(super) fn certificates(config: &Config, answers: &mut Answers) -> Result<Dialer, Stop> {
    let client = tls_of(config, &config.client_tls, "client");
    let peer = tls_of(config, &config.peer_tls, "peer");
    let sides = || [&client, &peer].into_iter().filter(|side| !side.cert_file.is_empty());
    let load = || -> Result<Dialer, TlsError> {
        sides().try_for_each(|side| ServerTls::new(side, config).map(drop))?;
        Dialer::of_member(config, &peer)
    };
    let fix = "Make the file readable for this user, or replace it with one in a PEM format that \
        Kelson supports.";
    let dialer = load().map_err(|error| answers.no("certificates", error, fix))?;
    answers.yes(
        "certificates",
        if sides().count() == 0 { "none is used" } else { "Kelson can use all of them" },
    );
    Ok(dialer)
}

/// etcd holds the ports, so each address is tried with another one.
pub(super) fn listen_addresses(config: &Config, answers: &mut Answers) {
    let lists = [
        &config.listen_client_urls,
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
        &config.listen_peer_urls,
    ];
    let mut is_fine = true;
    for url in lists.into_iter().flatten().filter(|url| !url.is_unix()) {
        if !super::pages::is_any(url.host())
            && let Err(error) = TcpListener::bind((url.host(), 0))
        {
            let fix = "Correct this URL, or run this command in the network of etcd.";
            answers.no("addresses", format!("cannot listen on {url}: {error}"), fix);
            is_fine = false;
        }
    }
    if is_fine {
        answers.yes("addresses", "this machine has all listen addresses");
    }
}
