//! `kelson lab drill`: simulates a failure and its repair on a new cluster of three members. A
//! drill runs the commands that an operator would type, while clients write continuously. At the
//! end it reports whether an acknowledged write was lost and how long the service was unavailable.
//!
//! | file | part |
//! |---|---|
//! | `follower`, `load` | the clients, and what they know |
//! | `stage` | the directory of a drill, and its processes and commands |
//! | `members`, `backups`, `certificates`, `full_disk` | the drills |

mod backups;
mod certificates;
mod follower;
mod full_disk;
mod load;
mod members;
mod stage;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::drill_names::{self, Drill, DrillOptions};
use load::Findings;
use stage::Stage;

/// Plays the drills, one after the other.
///
/// # Errors
/// A promise is broken, or a drill was interrupted.
pub(super) fn run(options: &DrillOptions) -> Result<(), String> {
    if options.drills.is_empty() {
        crate::output::print_text(&drill_names::list());
        return Ok(());
    }
    // The files on a volume would go with it.
    let can_mount =
        options.drills.contains(&Drill::FullDisk) && !options.keep && full_disk::can_mount();
    // The main thread starts all processes, because they end with the thread that started them.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start the runtime: {error}"))?;
    runtime.block_on(async {
        let mut signals = Signals::new()?;
        let mut failed = Vec::new();
        for drill in &options.drills {
            match play(*drill, options, can_mount, &mut signals).await? {
                true => {}
                false => failed.push(drill.name()),
            }
        }
        match failed.is_empty() {
            true => Ok(()),
            false => Err(format!("failed: {}", failed.join(", "))),
        }
    })
}

/// The signals that end a drill.
struct Signals([Signal; 3]);

impl Signals {
    fn new() -> Result<Signals, String> {
        let open = |kind| signal(kind).map_err(|error| format!("cannot handle signals: {error}"));
        Ok(Signals([
            open(SignalKind::interrupt())?,
            open(SignalKind::terminate())?,
            open(SignalKind::hangup())?,
        ]))
    }

    async fn next(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    }
}

/// Plays one drill. Returns whether it was passed.
async fn play(
    drill: Drill,
    options: &DrillOptions,
    can_mount: bool,
    signals: &mut Signals,
) -> Result<bool, String> {
    let parent = options.dir.as_ref().map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = parent.join(format!("kelson-drill-{}-{}", drill.name(), std::process::id()));
    let mut stage = Stage::new(&dir, options.base_port, options.json)?;
    stage.tell(&format!("{}: {}.", drill.name(), drill.story()));
    let started = Instant::now();
    let acted = async {
        let acted = act(drill, &mut stage, can_mount).await;
        let Some(load) = stage.take_load() else { return (Findings::default(), acted) };
        let took = started.elapsed();
        let (findings, checked) = load.check().await;
        (Findings { took, ..findings }, acted.and(checked))
    };
    let ended = tokio::select! {
        biased;
        () = signals.next() => None,
        ended = acted => Some(ended),
    };
    drop(stage.take_load());
    let stopped = stage.stop_lab().await;
    let Some((findings, kept)) = ended else {
        stage.clean_up().await?;
        return Err(format!("{} was interrupted", drill.name()));
    };
    let kept = kept.and(stopped);
    report(drill, options, &stage, &findings, kept.as_ref().err());
    if kept.is_ok() && options.keep {
        stage.tell(&format!(
            "The files stay in {}. In that directory, `kelson lab` starts the cluster again.",
            stage.dir.display()
        ));
    } else if kept.is_ok() {
        stage.clean_up().await?;
    }
    Ok(kept.is_ok())
}

async fn act(drill: Drill, stage: &mut Stage, can_mount: bool) -> Result<(), String> {
    match drill {
        Drill::DeadMember => members::dead_member(stage).await,
        Drill::LostQuorum => members::lost_quorum(stage).await,
        Drill::FullDisk => full_disk::full_disk(stage, can_mount).await,
        Drill::DeletedNamespace => backups::deleted_namespace(stage).await,
        Drill::ExpiredCertificate => certificates::expired_certificate(stage).await,
        Drill::MovedAddresses => members::moved_addresses(stage).await,
        Drill::Restore => backups::restore(stage).await,
        Drill::SlowDisk => members::slow_disk(stage).await,
        Drill::ZoneLoss => members::zone_loss(stage).await,
    }
}

fn report(
    drill: Drill,
    options: &DrillOptions,
    stage: &Stage,
    findings: &Findings,
    problem: Option<&String>,
) {
    let Findings { acknowledged, lost, undone, away, longest, took } = findings;
    if options.json {
        let seconds = |time: &Duration| (time.as_secs_f64() * 1000.0).round() / 1000.0;
        let line = json!({
            "drill": drill.name(),
            "passed": problem.is_none(),
            "problem": problem,
            "acknowledged": acknowledged,
            "lost": lost,
            "undone": undone,
            "away_seconds": seconds(away),
            "longest_away_seconds": seconds(longest),
            "seconds": seconds(took),
            "steps": stage.steps,
            "dir": (problem.is_some() || options.keep).then_some(&stage.dir),
        });
        return crate::output::print_text(&line.to_string());
    }
    if let Some(problem) = problem {
        let dir = stage.dir.display();
        return stage.tell(&format!("FAILED: {problem}\nThe files stay in {dir}."));
    }
    let undone = match undone {
        0 => String::new(),
        undone => format!(" {undone} newer than the backup are undone."),
    };
    stage.tell(&format!(
        "lost   nothing: all {acknowledged} acknowledged writes are on every member.{undone}\n\
         away   {:.1} s without an acknowledged write, at most {:.1} s at a time\n\
         took   {:.1} s",
        away.as_secs_f64(),
        longest.as_secs_f64(),
        took.as_secs_f64()
    ));
}
