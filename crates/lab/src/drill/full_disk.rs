//! The drill in which the volume of a member is full. The drill needs a small volume, which only
//! root can mount. Without such a volume, the drill exhausts the quota of the database instead.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::time::Instant;

use kelson_api::Error;
use kelson_api::etcdserverpb::{PutRequest, RangeRequest};
use rustix::fs::FallocateFlags;
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::thread::UnshareFlags;
use tokio::time::{sleep, timeout};

use super::load::{TIMEOUT, answer};
use super::stage::{RETRY, Stage};
use crate::dir::name;

/// The member whose volume is full.
const FULL: u16 = 1;
const VOLUME_BYTES: u64 = 256 << 20;
/// What is left on the full volume. A member wants an eighth of a small one.
const LEFT_BYTES: u64 = 8 << 20;
const QUOTA: &str = "--quota-backend-bytes=25165824";
const VALUE_BYTES: usize = 200_000;

/// Makes mounts of this process invisible to others, so that they end with it. Must be called while
/// the process has only one thread. Returns whether it can mount.
#[allow(unsafe_code, reason = "the function has a safe form only for other flags")]
pub(super) fn can_mount() -> bool {
    // SAFETY: the flag does not separate the file descriptors of threads.
    let separated = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) };
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    separated.and_then(|()| rustix::mount::mount_change("/", private)).is_ok()
}

pub(super) async fn full_disk(stage: &mut Stage, can_mount: bool) -> Result<(), String> {
    if can_mount { full_volume(stage).await } else { full_quota(stage).await }
}

/// The member lets another one lead, and comes back by itself.
async fn full_volume(stage: &mut Stage) -> Result<(), String> {
    stage.prepare(false, &[])?;
    let dir = stage.dir.join(stage.data_dir(FULL));
    mount(&dir)?;
    stage.volume = Some(dir.clone());
    fill_volume(stage, &dir).await
}

async fn fill_volume(stage: &mut Stage, dir: &Path) -> Result<(), String> {
    stage.begin().await?;
    lead(stage).await?;
    let full = name(FULL);
    stage.tell(&format!("Something fills the volume of {full}, the leader."));
    let free = rustix::fs::statvfs(dir).map(|found| found.f_bavail * found.f_frsize);
    let free = free.map_err(|error| format!("{}: {error}", dir.display()))?;
    let filler = format!("{}/filler", stage.data_dir(FULL));
    let taken = free.saturating_sub(LEFT_BYTES);
    stage.print_step(&format!("fallocate -l {taken} {filler}"));
    File::create(stage.dir.join(&filler))
        .and_then(|file| Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), 0, taken)?))
        .map_err(|error| format!("cannot fill the volume: {error}"))?;
    let until = Instant::now() + TIMEOUT;
    let leader = loop {
        match stage.leader().await?.0 {
            FULL if Instant::now() > until => return Err(format!("{full} still leads")),
            FULL => sleep(RETRY).await,
            other => break other,
        }
    };
    stage.tell(&format!("{} leads now. The log of {full} says why.", name(leader)));
    stage.grep("nearly full", &format!("kelson-lab/{full}.log"))?;
    // This is more than the volume has room for.
    let clients = stage.clients().await?;
    for number in 0..2 * LEFT_BYTES / VALUE_BYTES as u64 {
        let put = big(number, vec![7; VALUE_BYTES]);
        answer(|| clients[usize::from(leader) - 1].call_idempotent(put.clone())).await?;
    }
    stage.kelson("lab status").await?;
    stage.load()?.goes_on().await?;

    stage.tell("Free the disk space. The member then recovers automatically.");
    stage.remove(&filler)?;
    stage.kelson_soon("endpoint health --cluster").await?;
    stage.load()?.goes_on().await
}

/// Lets the member with the small volume lead.
async fn lead(stage: &mut Stage) -> Result<(), String> {
    if stage.leader().await?.0 == FULL {
        return Ok(());
    }
    let id = stage.member_id(FULL).await?;
    stage.kelson_soon(&format!("move-leader {id}")).await?;
    let until = Instant::now() + TIMEOUT;
    while stage.leader().await?.0 != FULL {
        if Instant::now() > until {
            return Err(format!("{} does not lead", name(FULL)));
        }
        sleep(RETRY).await;
    }
    Ok(())
}

/// Clients can delete and compact, and then write again.
async fn full_quota(stage: &mut Stage) -> Result<(), String> {
    stage.tell(
        "Only root can mount a small volume. So this drill fills the quota of the database, which \
         is the same for all members.",
    );
    stage.prepare(false, &[QUOTA])?;
    stage.begin().await?;
    stage.tell("Something writes large values until the quota is reached.");
    let clients = stage.clients().await?;
    let mut random = File::open("/dev/urandom").map_err(|error| error.to_string())?;
    for number in 0.. {
        let mut value = vec![0; VALUE_BYTES];
        random.read_exact(&mut value).map_err(|error| error.to_string())?;
        match timeout(TIMEOUT, clients[0].call_idempotent(big(number, value))).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) if error.is(Error::NoSpace) => break,
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_) => return Err("a write gets no answer".to_owned()),
        }
    }
    stage.kelson("alarm list").await?;

    stage.tell(
        "Delete the unneeded keys, and compact the history. The alarm then ends automatically.",
    );
    stage.kelson("del --prefix big/").await?;
    let read = RangeRequest { key: "big/".into(), ..Default::default() };
    let read = answer(|| clients[0].call(read.clone())).await?;
    let revision = read.header.map_or(0, |header| header.revision);
    stage.kelson(&format!("compaction {revision}")).await?;
    stage.load()?.goes_on().await
}

fn big(number: u64, value: Vec<u8>) -> PutRequest {
    PutRequest { key: format!("big/{number}").into(), value: value.into(), ..Default::default() }
}

fn mount(dir: &Path) -> Result<(), String> {
    let options = CString::new(format!("size={VOLUME_BYTES},mode=0700")).unwrap_or_default();
    fs::create_dir(dir)
        .and_then(|()| {
            let flags = MountFlags::empty();
            Ok(rustix::mount::mount("kelson-drill", dir, "tmpfs", flags, options.as_c_str())?)
        })
        .map_err(|error| format!("cannot mount a volume at {}: {error}", dir.display()))
}
