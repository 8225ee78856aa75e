//! The directory of a lab: the record of its settings and members, a lock against a second lab, and
//! `--reset`. Deletes only files that a lab creates, and only in a directory that has a lab's
//! record.
//!
//! ```text
//! lab.json      the record: settings and members          m1/      data directory of member 1
//! lock          locked while the lab runs                 m1.log   log output of member 1
//! control.sock  commands from other shells                tls/     CA, certificates and keys
//! ```

use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::args::{BASE_PORT, LabOptions, MEMBERS};

const RECORD: &str = "lab.json";
const LOCK: &str = "lock";
/// Value of the record's field `format`. Another value means a file of another program or version.
const FORMAT: &str = "kelson-lab 1";
/// Distance between the first ports of two consecutive members.
const PORT_STEP: u16 = 10;
/// Where [`free_base_port`] searches: below the ports that the kernel uses for outgoing connections.
const FREE_PORTS: std::ops::Range<u16> = 26_000..32_000;
/// Distance of the ports that it tries.
const PORTS_STEP: u16 = 60;
/// Highest member number. Numbers are not reused, so this limits how many members a lab can ever
/// have.
const NUMBER_MAX: u16 = 99;

/// How long to wait for the ports of a killed lab. The kernel kills its members with it.
const LEFTOVER_WAIT: Duration = Duration::from_secs(5);
const LEFTOVER_PAUSE: Duration = Duration::from_millis(50);

/// The settings and members of a lab, as stored in `lab.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LabRecord {
    format: String,
    /// Cluster token. It differs for each new lab, so that members of two labs cannot form one
    /// cluster.
    pub(crate) token: String,
    /// Use TLS for clients and members.
    pub(crate) tls: bool,
    pub(crate) base_port: u16,
    /// Path of the server binary, if it is not this binary.
    server_bin: Option<PathBuf>,
    /// Flags for every member.
    pub(crate) server_flags: Vec<String>,
    /// Number of the next member that is added.
    next: u16,
    /// The members, by number.
    pub(crate) members: Vec<MemberRecord>,
}

/// The stored settings of one member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct MemberRecord {
    /// Its number, which determines its name and ports.
    pub(crate) number: u16,
    /// Its `--initial-cluster` flag.
    pub(crate) initial_cluster: String,
    /// Whether it was added to an existing cluster.
    pub(crate) joined: bool,
}

/// An open directory. It stays locked until this is dropped.
pub(crate) struct LabDir {
    /// Absolute path of the directory.
    pub(crate) path: PathBuf,
    /// The stored settings and members.
    pub(crate) record: LabRecord,
    /// Path of this binary when the lab started. A new build may replace the file while the lab
    /// runs.
    pub(crate) binary: PathBuf,
    /// Path of the server binary.
    pub(crate) server: PathBuf,
    _lock: File,
}

/// The four addresses of one member, all on 127.0.0.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemberAddresses {
    /// `--listen-client-urls`.
    pub(crate) client: SocketAddr,
    /// `--initial-advertise-peer-urls`: the lab listens here and forwards to `peer`.
    pub(crate) advertised: SocketAddr,
    /// `--listen-peer-urls`: the member listens here.
    pub(crate) peer: SocketAddr,
    /// `--listen-metrics-urls`, always without TLS.
    pub(crate) metrics: SocketAddr,
}

/// Name of the member with this number.
pub(crate) fn name(number: u16) -> String {
    format!("m{number}")
}

impl LabDir {
    /// Locks the directory and reads its record. Creates both for a new lab.
    ///
    /// # Errors
    /// A message for the user. A directory that does not belong to a lab is not changed.
    pub(crate) fn open(options: &LabOptions) -> Result<Self, String> {
        let path = create_dir(&options.dir)?;
        let before = read_record(&path)?;
        if before.is_none() {
            refuse_foreign(&path)?;
        }
        let lock = lock(&path)?;
        let had_members = before.is_some();
        let before = match before {
            Some(record) if options.reset => {
                reset(&path, &record).map_err(|e| format!("cannot reset {}: {e}", show(&path)))?;
                None
            }
            other => other,
        };
        let mut record = match before {
            Some(record) => check_options(record, options)?,
            None => LabRecord::new(options)?,
        };
        if let Some(binary) = &options.server_bin {
            record.server_bin = Some(
                fs::canonicalize(binary)
                    .map_err(|error| format!("--server-bin {binary}: {error}"))?,
            );
        }
        if let Some(flags) = &options.server_flags {
            record.server_flags.clone_from(flags);
        }
        wait_for_free_ports(&record, if had_members { LEFTOVER_WAIT } else { Duration::ZERO })?;
        let binary = std::env::current_exe()
            .map_err(|error| format!("cannot determine this program's path: {error}"))?;
        let server = record.server_bin.clone().unwrap_or_else(|| binary.clone());
        let lab_dir = Self { path, record, binary, server, _lock: lock };
        lab_dir.save()?;
        Ok(lab_dir)
    }

    /// Writes the record and syncs it to disk.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn save(&self) -> Result<(), String> {
        let write = || {
            let text = serde_json::to_string_pretty(&self.record)?;
            let draft = self.path.join("lab.json.new");
            let mut file = File::create(&draft)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&draft, self.path.join(RECORD))?;
            File::open(&self.path)?.sync_all()
        };
        write().map_err(|error| format!("cannot write {}: {error}", show(&self.path.join(RECORD))))
    }

    /// Gives all members new ports, as if their machines had new addresses.
    ///
    /// # Errors
    /// A port is in use, or the record cannot be written.
    pub(crate) fn move_to(&mut self, base_port: u16) -> Result<(), String> {
        self.record.base_port = base_port;
        let members = self.record.members.iter();
        let initial: Vec<String> =
            members.map(|entry| self.record.peer_entry(entry.number)).collect();
        for entry in &mut self.record.members {
            entry.initial_cluster = initial.join(",");
        }
        wait_for_free_ports(&self.record, Duration::ZERO)?;
        self.save()
    }

    /// Reserves the number of a new member. It is never used again.
    ///
    /// # Errors
    /// No number is left, a port is in use, or the record cannot be written.
    pub(crate) fn reserve(&mut self) -> Result<u16, String> {
        let number = self.record.next;
        if number > NUMBER_MAX {
            return Err(format!(
                "this lab has used all {NUMBER_MAX} member numbers; --reset starts over"
            ));
        }
        check_free(&self.record.addresses(number))?;
        self.record.next += 1;
        self.save()?;
        Ok(number)
    }

    /// Data directory of a member.
    pub(crate) fn data_dir(&self, number: u16) -> PathBuf {
        self.path.join(name(number))
    }

    /// Log file of a member.
    pub(crate) fn log(&self, number: u16) -> PathBuf {
        self.path.join(format!("m{number}.log"))
    }

    /// The file that slows the disk of a member.
    pub(crate) fn sync_delay(&self, number: u16) -> PathBuf {
        self.path.join(format!("m{number}.sync-delay"))
    }

    /// Directory of the certificates.
    pub(crate) fn tls_dir(&self) -> PathBuf {
        self.path.join("tls")
    }

    /// Removes a member from the record and deletes its data.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn forget(&mut self, number: u16) -> Result<(), String> {
        self.record.members.retain(|entry| entry.number != number);
        self.save()?;
        delete_member(&self.path, number)
            .map_err(|error| format!("cannot delete the data of {}: {error}", name(number)))
    }
}

impl LabRecord {
    fn new(options: &LabOptions) -> Result<Self, String> {
        let members = options.members.unwrap_or(MEMBERS);
        let next = u16::try_from(members).expect("the command line bounds it") + 1;
        let mut random = [0; 4];
        File::open("/dev/urandom")
            .and_then(|mut source| std::io::Read::read_exact(&mut source, &mut random))
            .map_err(|error| format!("cannot read random bytes: {error}"))?;
        let mut record = Self {
            format: FORMAT.to_owned(),
            token: format!("kelson-lab-{:08x}", u32::from_le_bytes(random)),
            tls: options.tls,
            base_port: options.base_port.unwrap_or(BASE_PORT),
            server_bin: None,
            server_flags: Vec::new(),
            next,
            members: Vec::new(),
        };
        let initial: Vec<String> = (1..next).map(|number| record.peer_entry(number)).collect();
        let initial_cluster = initial.join(",");
        let entry = |number| MemberRecord {
            number,
            initial_cluster: initial_cluster.clone(),
            joined: false,
        };
        record.members = (1..next).map(entry).collect();
        Ok(record)
    }

    /// The addresses of a member.
    pub(crate) fn addresses(&self, number: u16) -> MemberAddresses {
        let first = self.base_port + PORT_STEP * (number - 1);
        let at = |offset| SocketAddr::from((Ipv4Addr::LOCALHOST, first + offset));
        MemberAddresses { client: at(0), advertised: at(1), peer: at(2), metrics: at(3) }
    }

    /// Returns the URL of an address: `https` if the lab uses TLS, otherwise `http`.
    pub(crate) fn url(&self, address: SocketAddr) -> String {
        format!("{}://{address}", if self.tls { "https" } else { "http" })
    }

    /// Returns a member's entry in `--initial-cluster`.
    pub(crate) fn peer_entry(&self, number: u16) -> String {
        format!("{}={}", name(number), self.url(self.addresses(number).advertised))
    }
}

/// Creates the directory if needed, and returns its absolute path.
fn create_dir(dir: &str) -> Result<PathBuf, String> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .and_then(|()| fs::canonicalize(dir))
        .map_err(|error| format!("cannot use the directory {dir}: {error}"))
}

/// Reads the record in `path`; `None` if there is none.
fn read_record(path: &Path) -> Result<Option<LabRecord>, String> {
    let file = path.join(RECORD);
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("cannot read {}: {error}", show(&file))),
    };
    let unreadable = |why: &dyn std::fmt::Display| {
        format!("{} is not a valid lab record ({why}); nothing was touched", show(&file))
    };
    let record: LabRecord = serde_json::from_str(&text).map_err(|error| unreadable(&error))?;
    if record.format != FORMAT {
        return Err(unreadable(&format!("format '{}'", record.format)));
    }
    let numbers_fit = record.members.iter().all(|entry| (1..record.next).contains(&entry.number));
    let span = u32::from(record.base_port) + u32::from(PORT_STEP) * u32::from(record.next);
    if !numbers_fit || span > u32::from(u16::MAX) {
        return Err(unreadable(&"numbers out of range"));
    }
    Ok(Some(record))
}

/// Refuses a directory without a record unless it is empty. A lock file may remain from a lab that
/// failed before it wrote its record.
fn refuse_foreign(path: &Path) -> Result<(), String> {
    let failed = |error| format!("cannot read the directory {}: {error}", show(path));
    for entry in fs::read_dir(path).map_err(failed)? {
        if entry.map_err(failed)?.file_name() != LOCK {
            return Err(format!(
                "{} is not empty and not a lab's directory; it stays as it is. Name another directory \
                 with --dir",
                show(path)
            ));
        }
    }
    Ok(())
}

fn lock(path: &Path) -> Result<File, String> {
    let file = path.join(LOCK);
    let lock = File::options().create(true).truncate(false).write(true).open(&file);
    let lock = lock.map_err(|error| format!("cannot open {}: {error}", show(&file)))?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error {
        rustix::io::Errno::WOULDBLOCK => format!(
            "a lab runs in {} already; 'kelson lab --dir {} status' shows it",
            show(path),
            show(path)
        ),
        other => format!("cannot lock {}: {other}", show(&file)),
    })?;
    Ok(lock)
}

/// Checks the flags against the record, and refuses those that cannot change.
fn check_options(record: LabRecord, options: &LabOptions) -> Result<LabRecord, String> {
    let dir = &options.dir;
    let has = record.members.len();
    if options.members.is_some_and(|members| members != has) {
        return Err(format!(
            "the lab in {dir} has {has} members; use the commands add and remove while it runs, \
             or --reset"
        ));
    }
    if options.base_port.is_some_and(|port| port != record.base_port) {
        let port = record.base_port;
        return Err(format!("the lab in {dir} has --base-port {port}; --reset starts over"));
    }
    if options.tls && !record.tls {
        return Err(format!("the lab in {dir} was made without --tls; --reset starts over"));
    }
    Ok(record)
}

/// Deletes the files of a lab. The record goes last, so that an interrupted reset can be repeated.
fn reset(path: &Path, record: &LabRecord) -> std::io::Result<()> {
    for number in 1..record.next {
        delete_member(path, number)?;
    }
    ignore_missing(fs::remove_dir_all(path.join("tls")))?;
    ignore_missing(fs::remove_file(path.join(super::control::SOCKET)))?;
    ignore_missing(fs::remove_file(path.join(RECORD)))
}

fn delete_member(path: &Path, number: u16) -> std::io::Result<()> {
    ignore_missing(fs::remove_dir_all(path.join(name(number))))?;
    ignore_missing(fs::remove_file(path.join(format!("m{number}.sync-delay"))))?;
    ignore_missing(fs::remove_file(path.join(format!("m{number}.log"))))?;
    ignore_missing(fs::remove_file(path.join(format!("m{number}.log.old"))))
}

/// Ignores the error for a file that does not exist.
fn ignore_missing(result: std::io::Result<()>) -> std::io::Result<()> {
    match result {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Checks that the ports of all members are free. The members of a lab that was just killed may
/// still hold theirs, so this retries for up to `timeout`.
fn wait_for_free_ports(record: &LabRecord, timeout: Duration) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut members = record.members.iter();
        match members.try_for_each(|entry| check_free(&record.addresses(entry.number))) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(LEFTOVER_PAUSE),
            other => return other,
        }
    }
}

/// Finds a first port after which those of `members` members are free, too.
///
/// # Errors
/// A message for the user: there is none.
pub(crate) fn free_base_port(members: u16) -> Result<u16, String> {
    // Labs that start at the same time begin to search at different ports.
    let first = (std::process::id() % 100) as u16;
    let bases = (0..100).map(|next| FREE_PORTS.start + (first + next) % 100 * PORTS_STEP);
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let mut free = bases.filter(|base| (*base..base + members * PORT_STEP).all(is_free));
    free.next().ok_or_else(|| {
        format!("all ports from {} to {} are in use", FREE_PORTS.start, FREE_PORTS.end)
    })
}

fn check_free(addresses: &MemberAddresses) -> Result<(), String> {
    for address in [addresses.client, addresses.advertised, addresses.peer, addresses.metrics] {
        TcpListener::bind(address).map_err(|error| {
            format!("cannot listen on {address}: {error}; --base-port chooses other ports")
        })?;
    }
    Ok(())
}

fn show(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(dir: &Path) -> LabOptions {
        // Servers of other tests have higher ports. This test binds these only briefly.
        LabOptions { dir: show(dir), base_port: Some(9_790), ..LabOptions::default() }
    }

    #[test]
    fn a_directory_remembers_and_resets() {
        let temp = tempfile::tempdir().expect("temp dir");
        let dir = temp.path().join("lab");
        let mut lab_dir = LabDir::open(&options(&dir)).expect("new");
        let token = lab_dir.record.token.clone();
        let number = lab_dir.reserve().expect("free ports");
        assert_eq!((number, lab_dir.record.members.len()), (4, 3));
        fs::create_dir(dir.join("m1")).expect("data");
        fs::write(dir.join("mine.txt"), "kept").expect("a stranger");
        let second = LabDir::open(&options(&dir)).err().expect("locked");
        assert!(second.contains("runs in"), "{second}");
        drop(lab_dir);

        let again = LabDir::open(&options(&dir)).expect("again");
        assert_eq!((&again.record.token, again.record.next), (&token, 5));
        drop(again);
        let other =
            LabDir::open(&LabOptions { members: Some(5), ..options(&dir) }).err().expect("other");
        assert!(other.contains("has 3 members"), "{other}");

        let fresh = LabDir::open(&LabOptions { reset: true, members: Some(1), ..options(&dir) });
        let fresh = fresh.expect("reset");
        assert_ne!(fresh.record.token, token);
        assert_eq!(fresh.record.members.len(), 1);
        assert!(!dir.join("m1").exists() && dir.join("mine.txt").exists());
    }

    #[test]
    fn directories_of_others_are_left_alone() {
        let temp = tempfile::tempdir().expect("temp dir");
        fs::write(temp.path().join("thesis.txt"), "years of work").expect("write");
        let reset = LabOptions { reset: true, ..options(temp.path()) };
        let error = LabDir::open(&reset).err().expect("refused");
        assert!(error.contains("not a lab's directory"), "{error}");
        fs::write(temp.path().join(RECORD), "{\"format\":\"other\"}").expect("write");
        let error = LabDir::open(&reset).err().expect("refused");
        assert!(error.contains("nothing was touched"), "{error}");
        let names = fs::read_dir(temp.path()).expect("list").count();
        assert_eq!(names, 2);
    }
}
