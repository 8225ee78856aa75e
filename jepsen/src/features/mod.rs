//! Carries out the features of a run, and what it then demands besides a right history.

mod backups;
mod binaries;
mod filler;
mod limits;
mod progress;
mod proxies;
mod readers;
mod users;

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kelson_fabric::Fabric;
use kelson_random::Rng;

use crate::attack;
use crate::client::Client;
use crate::cluster::Target;
use crate::dial;
use crate::feature::{Feature, conflict};
use crate::history::Call;
use crate::nemesis::admin::TIMEOUT;
use crate::plan::{MEMORY_LIMIT_MIB, Plan};
use crate::report::Extra;
use crate::run::Run;
use crate::schedule::Schedule;

pub(crate) use backups::Gateway;

/// Time between two compactions. Each one goes up to the revision of the one before.
const ROUND: Duration = Duration::from_secs(10);
/// What the quota leaves above the filler, of whose files a fifth may be unused. Two rounds write more.
/// Unit: MiB.
const HEADROOM_MIB: u64 = 24;

/// Checks the features of a plan, and adds what they imply.
pub(crate) fn complete(plan: &mut Plan) -> Result<(), String> {
    if let Some([one, other]) = conflict(&plan.features) {
        return Err(format!("--with: {} and {} exclude each other", one.name(), other.name()));
    }
    let is_fit = plan.target == Target::Kelson && plan.etcd_members == 0 && plan.members >= 3;
    if !plan.features.is_empty() && (!is_fit || plan.rootless) {
        return Err("--with needs root, and three or more members that all run Kelson".into());
    }
    let binaries = [
        (Feature::Upgrade, &plan.old_bin),
        (Feature::Migrations, &plan.etcd_bin),
        (Feature::Backups, &backups::binary()),
    ];
    if let Some((feature, path)) =
        binaries.iter().find(|(it, path)| plan.has(*it) && !path.exists())
    {
        let name = feature.name();
        let path = path.display();
        return Err(format!("the feature {name} needs {path}: `cargo xtask faults` builds it"));
    }
    plan.tls |= plan.has(Feature::Tls);
    plan.real_sizes |= plan.has(Feature::RealSizes);
    if plan.has(Feature::Migrations) {
        plan.etcd_members = plan.members - 1;
    }
    if plan.has(Feature::Quota) {
        plan.features.insert(Feature::Compactions);
        plan.extra.push(format!(
            "--quota-backend-bytes={}",
            (plan.filler_mib() / 4 * 5 + HEADROOM_MIB) << 20
        ));
    }
    if plan.has(Feature::Memory) {
        plan.environment.push(("ETCD_MEMORY_LIMIT", format!("{MEMORY_LIMIT_MIB}MiB")));
    }
    if plan.has(Feature::Audit) {
        plan.environment.push(("ETCD_AUDIT_LOG", "{member}/audit".to_owned()));
    }
    Ok(())
}

/// Starts a run, with what its features need.
pub(crate) async fn start(mut plan: Plan, fabric: Fabric) -> io::Result<(Run, Option<Gateway>)> {
    std::fs::create_dir_all(plan.dir())?;
    if plan.has(Feature::Names) {
        fabric.serve_names(&plan.dir().join("resolv.conf"))?;
        dial::HAS_NAMES.store(true, Ordering::Relaxed);
    }
    if plan.has(Feature::Proxies) {
        proxies::start(&plan, &fabric)?;
        dial::HAS_PROXIES.store(true, Ordering::Relaxed);
    }
    let gateway = match plan.has(Feature::Backups) {
        true => Some(Gateway::start(&mut plan).await?),
        false => None,
    };
    if plan.has(Feature::Users) {
        users::prepare(&mut plan)?;
    }
    let run = Run::start(plan, fabric).await?;
    if run.plan.has(Feature::Users) {
        users::enable(&run).await?;
    }
    Ok((run, gateway))
}

/// Carries out the schedule beside the features, stops the load, and checks them.
pub(crate) async fn carry_out(run: &Run, schedule: &Schedule) -> io::Result<Extra> {
    if run.plan.features.is_empty() {
        return attack::carry_out(run, schedule, async |_| Ok(())).await;
    }
    let faults = async {
        let measured = async {
            filler::fill(run).await;
            let mut rng = Rng::fork(run.plan.seed, 80);
            let change = async |number| binaries::change(run, number, &mut rng).await;
            if let Err(error) = binaries::upgrade(run).await {
                run.finding(error.to_string());
            }
            attack::carry_out(run, schedule, change).await
        };
        let measured = measured.await;
        run.load.stop();
        measured
    };
    let (measured, limits, ..) = tokio::join!(
        faults,
        limits::observe(run),
        compact(run),
        filler::churn(run),
        readers::read(run)
    );
    let mut measured = measured?;
    make_room(run).await;
    measured.extend(limits.check(run)?);
    measured.extend(progress::check(run)?);
    if run.plan.has(Feature::Proxies) {
        measured.extend(proxies::check(run));
    }
    users::check(run).await;
    let has_lines = |member| {
        run.cluster.lock().folder(member).join("audit").metadata().is_ok_and(|file| file.len() > 0)
    };
    if run.plan.has(Feature::Audit) && !(1..=run.plan.members).any(has_lines) {
        run.finding("no audit log has a line".to_owned());
    }
    if run.plan.has(Feature::Backups)
        && let Err(error) = backups::check(run).await
    {
        run.finding(format!("restore: {error}"));
    }
    Ok(measured)
}

/// One of the members that clients use.
fn any_member(run: &Run, rng: &mut Rng) -> usize {
    *rng.pick(&run.load.members.read())
}

async fn compact(run: &Run) {
    let mut rng = Rng::fork(run.plan.seed, 81);
    while run.plan.has(Feature::Compactions) && !run.load.stopped() {
        let revision = run.watchers.newest();
        tokio::time::sleep(ROUND).await;
        compact_to(run, any_member(run, &mut rng), revision).await;
    }
}

/// A watcher must have received the revision.
async fn compact_to(run: &Run, member: usize, revision: i64) {
    if run.compacted.fetch_max(revision, Ordering::Relaxed) < revision {
        let call = Call::Compact { revision };
        run.load.perform(&Client::new(member, ROUND), run.load.process(), member, call).await;
    }
}

/// After a compaction, the alarm of the quota must end by itself.
async fn make_room(run: &Run) {
    if !run.plan.has(Feature::Quota) {
        return;
    }
    // A backup that is being written keeps its rows, and has taken a busy debug build three minutes.
    let seconds = if run.plan.has(Feature::Backups) { 300.0 } else { 60.0 };
    let member = run.load.members.read()[0];
    let deadline = run.clock.seconds() + seconds;
    loop {
        let revision = run.watchers.newest();
        run.compacted.fetch_min(revision - 1, Ordering::Relaxed);
        compact_to(run, member, revision).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        match Client::new(member, TIMEOUT).status().await {
            Ok(status) if status.errors.is_empty() => return,
            _ if run.clock.seconds() < deadline => {}
            status => return run.finding(format!("{seconds} s after a compaction: {status:?}")),
        }
    }
}
