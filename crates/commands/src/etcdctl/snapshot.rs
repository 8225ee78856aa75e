//! `snapshot save`: writes the data of one member to a file. The file appears under its name only
//! once it is complete and on disk.

use std::fs::{File, OpenOptions};
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::{Arg, Command, value_parser};
use kelson_api::etcdserverpb::SnapshotRequest;
use kelson_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kelson_client::{CallError, Client, raw_status_text};
use kelson_etcd_files::{DigestCheck, DigestChecker};
use tonic::Status;

use super::args::{command, group};
use super::{Invocation, go};
use crate::common::failure::{BAD_ARGUMENTS, Failure, INTERRUPTED};
use crate::common::interrupt::Unfinished;
use crate::common::progress::{Progress, Unit};
use crate::common::room::Room;

pub(super) fn commands() -> [Command; 1] {
    // `etcdutl` handles these two. They are here for the help and the completion.
    let files = |name, about| Command::new(name).about(about).disable_help_flag(true).arg(rest());
    [group("snapshot", "Saves the data of a member to a file, and restores it.")
        .subcommand(command(
            "save <filename>",
            "Saves the data of one member to a file.",
            &["snapshot save backup.db --endpoints=10.0.0.1:2379"],
        ))
        .subcommand(files(
            "restore",
            "Creates the data directory of a new member from a snapshot file.",
        ))
        .subcommand(files(
            "status",
            "Shows the hash, revision, key count and size of a snapshot file.",
        ))]
}

/// Takes all that follows, for commands that read their flags themselves.
pub(super) fn rest() -> Arg {
    Arg::new("rest")
        .num_args(0..)
        .trailing_var_arg(true)
        .allow_hyphen_values(true)
        .value_parser(value_parser!(std::ffi::OsString))
        .hide(true)
}

pub(super) async fn snapshot(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (_, invocation) = invocation.subcommand();
    let words = invocation.texts()?;
    let [path] = &words[..] else {
        let text = "snapshot save expects one argument <filename>";
        return Err(Failure::new(BAD_ARGUMENTS, text));
    };
    let settings = invocation.settings().await?;
    let interrupted = |error: String| Failure::new(INTERRUPTED, error);
    let endpoints = &settings.options.endpoints;
    if endpoints.len() != 1 {
        let list = endpoints.join(" ");
        return Err(interrupted(format!(
            "snapshot must be requested to one selected node, not multiple [{list}]"
        )));
    }
    let client = settings.client(None).await.map_err(|error| interrupted(error.text))?;
    let part = PathBuf::from(format!("{path}.part"));
    let _unfinished = Unfinished::new(&part).map_err(|error| interrupted(error.to_string()))?;
    let save = save(&client, &part, Path::new(path), None);
    let saved = match settings.is_timeout_set {
        // A snapshot may take long, so only a limit that the user has set counts.
        true => tokio::time::timeout(settings.command_timeout, save)
            .await
            .unwrap_or_else(|_| Err(CallError::DeadlineExceeded.to_string())),
        false => save.await,
    };
    if saved.is_err() {
        // The file may not exist yet.
        let _ = std::fs::remove_file(&part);
    }
    let version = saved.map_err(interrupted)?;
    println!("Snapshot saved at {path}");
    if !version.is_empty() {
        println!("Server version {version}");
    }
    Ok(())
}

/// Returns the version of the server. With a `room`, it fails before the disk is full.
pub(crate) async fn save(
    client: &Client,
    part: &Path,
    path: &Path,
    room: Option<&mut Room>,
) -> Result<String, String> {
    let shown = part.display();
    let opened = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(part);
    let file = opened.map_err(|error| {
        format!("could not open {shown} (open {shown}: {})", go::system_error(&error))
    })?;
    let mut progress = Progress::new("saving", Unit::Bytes);
    let (file, version) = receive(client, file, &mut progress, room).await?;
    file.sync_all().map_err(|error| format!("could not fsync snapshot: {error}"))?;
    drop(file);
    std::fs::rename(part, path)
        .map_err(|error| format!("could not rename {shown} to {} ({error})", path.display()))?;
    // Without this, the new name may be lost in a power cut.
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let synced = match File::open(directory.unwrap_or(Path::new("."))) {
        // A directory that cannot be listed cannot be opened, so its whole file system is synced.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            File::open(path).and_then(|file| Ok(rustix::fs::syncfs(file)?))
        }
        directory => directory.and_then(|directory| directory.sync_all()),
    };
    synced
        .map_err(|error| format!("could not fsync the directory of {}: {error}", path.display()))?;
    Ok(version)
}

/// Writes the snapshot and checks its digest. Returns the file and the version of the server.
async fn receive(
    client: &Client,
    file: File,
    progress: &mut Progress,
    mut room: Option<&mut Room>,
) -> Result<(File, String), String> {
    // Here, etcdctl does not shorten the errors of the server.
    let text = |status: Status| raw_status_text(status.code(), status.message());
    let mut maintenance = MaintenanceClient::new(client.connected().await)
        .max_decoding_message_size(client.receive_max());
    let mut parts = maintenance.snapshot(SnapshotRequest {}).await.map_err(text)?.into_inner();
    let mut file = BufWriter::new(file);
    let mut size = 0;
    let mut digest = DigestChecker::default();
    let mut version = String::new();
    let failed = |error| format!("could not write snapshot: {error}");
    while let Some(part) = parts.message().await.map_err(text)? {
        room.iter_mut().try_for_each(|room| room.take(part.blob.len() as u64)).map_err(failed)?;
        file.write_all(&part.blob).map_err(failed)?;
        digest.add(&part.blob);
        size += part.blob.len() as u64;
        progress.set(size, size + part.remaining_bytes);
        if version.is_empty() {
            version = part.version;
        }
    }
    let file = file.into_inner().map_err(|error| failed(error.into_error()))?;
    match digest.finish() {
        DigestCheck::Fits => Ok((file, version)),
        DigestCheck::Missing => Err(format!("sha256 checksum not found [bytes: {size}]")),
        DigestCheck::Differs { .. } => {
            Err("the snapshot was damaged in transit: its sha256 does not match".to_owned())
        }
    }
}
