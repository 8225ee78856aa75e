//! Damages files of one stopped follower and starts it again. The member must notice the damage and
//! must never answer wrongly. It may recover from its peers, or exit with a log message that tells
//! the operator what to do; then the fault replaces the member.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_random::Rng;
use kelson_testkit::tree::files_below;

use super::member::exchange;
use super::{Fault, FaultTargets, InstalledFault};
use crate::cluster::Target;
use crate::run::Run;

const PAGE: usize = 4096;

/// Time in which a damaged member must either serve or exit.
const DECIDES: Duration = Duration::from_secs(60);

/// Time in which the log of a member under load becomes large enough to damage.
const FILLS: Duration = Duration::from_secs(20);

/// Words in the log of a member that noticed the damage.
const NOTICED: [&str; 9] = [
    "corrupt",
    "damaged",
    "set aside",
    "rebuilt",
    "missing",
    "mismatch",
    "checksum",
    "shorter",
    "panic",
];

pub(super) async fn install(
    fault: Fault,
    run: &Run,
    targets: &FaultTargets,
) -> io::Result<InstalledFault> {
    let member = targets.follower;
    let data = run.cluster.lock().data(member);
    // Shortly after a start the log is too small.
    for _ in 0..FILLS.as_millis() / 200 {
        if log(&data)?.is_some() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let mut cluster = run.cluster.lock();
    cluster.kill(member)?;
    let done = damage(fault, &data, &mut Rng::fork(targets.draw, 0));
    if let Ok(Some(_)) = done {
        cluster.excuse(member);
    }
    cluster.restart(member)?;
    match done? {
        Some(what) => Ok(InstalledFault::noted(&[member], format!("member {member}: {what}"))),
        None => Ok(InstalledFault::skipped(format!("member {member} has nothing to damage yet"))),
    }
}

/// Damages the files and describes the damage. Returns none if there is too little data.
fn damage(fault: Fault, data: &Path, rng: &mut Rng) -> io::Result<Option<String>> {
    if fault == Fault::FlipState {
        return flip_state(data, rng);
    }
    if fault == Fault::MissingFile {
        return remove(data, rng);
    }
    let Some((path, bytes)) = log(data)? else { return Ok(None) };
    let file = File::options().write(true).open(&path)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // After the header and well before the end, so that intact records follow the damage.
    let at = PAGE + rng.below((bytes.len() * 3 / 4 - PAGE) as u64) as usize;
    let what = match fault {
        Fault::FlipLog => {
            let at = (at..bytes.len()).find(|at| bytes[*at] != 0).unwrap_or(at);
            file.write_all_at(&[bytes[at] ^ (1 << rng.below(8))], at as u64)?;
            format!("a bit of byte {at} of {name}")
        }
        Fault::TruncatedTail => {
            file.set_len(at as u64)?;
            format!("{name} cut to {at} bytes")
        }
        Fault::ZeroedPage => {
            let at = at / PAGE * PAGE;
            file.write_all_at(&[0; PAGE], at as u64)?;
            format!("zeros at {at} of {name}")
        }
        other => unreachable!("{} is no damage", other.name()),
    };
    Ok(Some(what))
}

/// The log that the member starts on. Within a rollback window, `wal` is a copy for etcd, which Kelson repairs.
fn log_files(data: &Path) -> Vec<PathBuf> {
    let beside_etcd = data.join("member/wal.kelson");
    files_below(&if beside_etcd.exists() { beside_etcd } else { data.join("member/wal") })
}

/// The newest log file that is large enough, and the part of it in which damage must be noticed.
fn log(data: &Path) -> io::Result<Option<(PathBuf, Vec<u8>)>> {
    for path in log_files(data).into_iter().rev() {
        if path.extension().is_none_or(|extension| extension != "wal") {
            continue;
        }
        let mut bytes = std::fs::read(&path)?;
        let used = match bytes.starts_with(b"KELSNLOG") {
            true => last_write(&bytes),
            false => bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1),
        };
        bytes.truncate(used);
        if used > 4 * PAGE {
            return Ok(Some((path, bytes)));
        }
    }
    Ok(None)
}

/// Where the last write to a segment of Kelson began, as docs/internals/STORAGE_FORMAT.md describes it. Damage in
/// that write looks like a crash, and behind it lies what a recycled file had before.
fn last_write(segment: &[u8]) -> usize {
    let mut at = 64;
    let mut began = 0;
    while let Some(header) = segment.get(at..at + 32) {
        let number =
            |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| header[at + byte])) as usize;
        if !(1..=6).contains(&header[8]) || !(began..=at).contains(&number(12)) {
            break;
        }
        at += 32 + number(0).next_multiple_of(8);
        began = number(12);
    }
    began
}

/// The files of the state, for Kelson or etcd. A kill during a defragmentation or a transfer leaves a
/// second generation, which the next start removes unread.
fn state_files(data: &Path) -> io::Result<Vec<PathBuf>> {
    let ours = data.join("member/state");
    if !ours.exists() {
        return Ok(files_below(&data.join("member/snap")));
    }
    let pointer = ours.join("CURRENT");
    if !pointer.exists() {
        return Ok(Vec::new());
    }
    let text = std::fs::read_to_string(&pointer)?;
    let generation =
        text.lines().nth(1).ok_or_else(|| io::Error::other("CURRENT names nothing"))?;
    Ok([files_below(&ours.join(generation)), vec![pointer]].concat())
}

/// Flips one bit in every page that is not all zeros.
fn flip_state(data: &Path, rng: &mut Rng) -> io::Result<Option<String>> {
    let mut flipped = 0;
    // Skip the file that names the current state. It has its own checksum, and this fault tests the
    // data.
    let all = state_files(data)?;
    for path in
        all.into_iter().filter(|path| path.file_name().is_some_and(|name| name != "CURRENT"))
    {
        let bytes = std::fs::read(&path)?;
        let file = File::options().write(true).open(&path)?;
        for (number, page) in bytes.chunks(PAGE).enumerate() {
            let start = rng.below(page.len() as u64) as usize;
            let used = (start..page.len()).find(|at| page[*at] != 0);
            let Some(at) = used.or_else(|| page.iter().position(|byte| *byte != 0)) else {
                continue;
            };
            let flip = page[at] ^ (1 << rng.below(8));
            file.write_all_at(&[flip], (number * PAGE + at) as u64)?;
            flipped += 1;
        }
    }
    Ok((flipped > 0).then(|| format!("a bit in each of {flipped} pages of the state")))
}

/// Deletes one non-empty file of the log or the state.
fn remove(data: &Path, rng: &mut Rng) -> io::Result<Option<String>> {
    let logs = log_files(data);
    let mut all: Vec<PathBuf> =
        logs.into_iter().filter(|path| path.extension().is_some_and(|end| end == "wal")).collect();
    all.extend(state_files(data)?);
    all.retain(|path| path.metadata().is_ok_and(|metadata| metadata.len() > 0));
    if all.is_empty() {
        return Ok(None);
    }
    let path = rng.pick(&all);
    std::fs::remove_file(path)?;
    let short = path.strip_prefix(data).unwrap_or(path);
    Ok(Some(format!("{} is missing", short.display())))
}

/// Waits until the member serves or exits, checks its log, and replaces it if it exited.
pub(super) async fn undo(run: &Run, installed: &mut InstalledFault) -> io::Result<()> {
    let member = installed.members[0];
    let ended = tokio::select! {
        ended = run.ended(member, DECIDES) => ended,
        Some(_) = run.serves(member, DECIDES) => None,
    };
    let log = run.cluster.lock().last_log(member).to_lowercase();
    let noticed = NOTICED.iter().any(|word| log.contains(word));
    let ours = run.plan.target == Target::Kelson;
    let Some(status) = ended else {
        if run.serves(member, Duration::from_secs(30)).await.is_none() {
            run.finding(format!(
                "member {member} neither serves nor ends, {DECIDES:?} after damage"
            ));
            return exchange(run, installed, member).await;
        }
        installed.add(if noticed {
            "noticed and healed"
        } else {
            "served, and nothing was noticed"
        });
        if !noticed && ours && !may_be_unneeded(&installed.note) {
            run.finding(format!("{}: the member serves and its log tells nothing", installed.note));
        }
        return Ok(());
    };
    installed.add(&format!("refused: {status}"));
    let advised = log.contains("--rejoin");
    if ours && !advised {
        run.finding(format!("{}: its log does not say what to do", installed.note));
    }
    exchange(run, installed, member).await
}

/// Whether a member may serve without a message after this damage. Its answers are checked all the same.
///
/// Without its newest metadata log, the state is that of an earlier checkpoint, as after a crash, and
/// the member replays its log from there. A slab may hold only pages that have been replaced.
fn may_be_unneeded(damage: &str) -> bool {
    damage.contains(" is missing")
        && ["/metadata/log_", "/slabs/"].iter().any(|it| damage.contains(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slab_or_a_metadata_log_may_go_missing_unnoticed() {
        let excused =
            |name| may_be_unneeded(&format!("member 9: member/state/2/{name} is missing"));
        assert!(excused("slabs/320") && excused("metadata/log_2"));
        assert!(!excused("values/1") && !excused("metadata/snapshot_1"));
    }

    #[test]
    fn an_unfinished_generation_is_not_damaged() {
        let data = tempfile::tempdir().expect("a folder");
        let state = data.path().join("member/state");
        for name in ["1/slabs/112", "2/slabs/112", "CURRENT"] {
            std::fs::create_dir_all(state.join(name).parent().expect("a folder")).expect("creates");
            std::fs::write(state.join(name), "kelson state 1\n1\n").expect("writes");
        }
        let found = state_files(data.path()).expect("lists");
        assert_eq!(found, ["1/slabs/112", "CURRENT"].map(|name| state.join(name)));
    }

    #[test]
    fn old_bytes_behind_the_records_of_a_segment_do_not_count() {
        let mut segment = vec![0; 64];
        for (length, began) in [(5_u32, 64_u32), (0, 64), (8, 136), (1, 136)] {
            let header = [length, 0, 1, began, 0, 0, 0, 0].map(u32::to_le_bytes);
            segment.extend(header.concat());
            segment.resize(segment.len() + length.next_multiple_of(8) as usize, 9);
        }
        for rest in [0, 1] {
            assert_eq!(last_write(&[segment.clone(), vec![rest; 5000]].concat()), 136);
        }
    }
}
