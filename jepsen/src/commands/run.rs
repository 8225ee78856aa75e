//! `jepsen run`: runs one workload against faults. The schedule of faults is drawn from the seed
//! and written to a file before the run. `--smoke` is a short run for every change; `--rootless`
//! needs no privileges.

use std::path::PathBuf;
use std::time::Duration;

use kelson_fabric::Capture;
use kelson_image::Kind;
use kelson_testkit::page;

use crate::cluster::Target;
use crate::doctor;
use crate::failure::Failure;
use crate::fault::Class;
use crate::feature::Feature;
use crate::features;
use crate::nemesis::Fault;
use crate::plan::{Plan, PlanArgs};
use crate::run::CAPTURE;
use crate::run::inside;
use crate::schedule::{self, Schedule};
use crate::workload::{Shape, Workload};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Ten faults of six classes, about a minute
    #[arg(long, conflicts_with_all = ["faults", "classes", "calm"])]
    smoke: bool,
    #[arg(long, default_value = Workload::Mixed.name())]
    workload: Workload,
    /// Only the faults of this class; may be repeated
    #[arg(long = "class", value_name = "CLASS")]
    classes: Vec<Class>,
    /// Only this fault; may be repeated
    #[arg(long = "fault", value_name = "FAULT")]
    faults: Vec<String>,
    /// Inject no faults
    #[arg(long)]
    calm: bool,
    /// Follow this schedule instead of drawing one
    #[arg(long, value_name = "FILE")]
    schedule: Option<PathBuf>,
    /// Make each fault once, and check what `kelson doctor` says about it
    #[arg(long, conflicts_with = "schedule")]
    doctor: bool,
    /// Features beside the faults, with commas between
    #[arg(long, value_delimiter = ',', value_name = "FEATURE", conflicts_with = "doctor")]
    with: Vec<Feature>,
    /// Use loopback instead of network namespaces
    #[arg(long)]
    rootless: bool,
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Requested operations per second; a slow machine may reach less
    #[arg(long, default_value_t = 300)]
    rate: u64,
    /// The file system of each member: ext4, xfs, none or auto
    #[arg(long, default_value = "auto")]
    disk: String,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(args: Args) -> Result<bool, Failure> {
    let faults = wanted(&args)?;
    let Args { smoke, workload, seconds, rate, disk, plan, .. } = args;
    let name = if smoke { "run-smoke".into() } else { format!("run-{}", workload.name()) };
    let mut plan = Plan { rootless: args.rootless, doctor: args.doctor, ..plan.plan(&name)? };
    if plan.doctor && (plan.members != 3 || plan.etcd_members > 0 || plan.target != Target::Kelson)
    {
        return Err("--doctor knows the truth only for three members of Kelson".into());
    }
    plan.features.extend(args.with);
    features::complete(&mut plan)?;
    let planned = args.schedule.as_deref().map(Schedule::load).transpose()?;
    let faults = match &planned {
        Some(schedule) => schedule.faults()?,
        None => faults,
    };
    equip(&mut plan, &faults, &disk)?;
    let schedule = match planned {
        Some(schedule) => schedule,
        None if smoke || plan.doctor => Schedule::once(&plan, &faults),
        None => Schedule::draw(&plan, &faults, seconds),
    };
    for left in &schedule.left_out {
        println!("left out: {}: {}", left.fault, left.reason);
    }
    let wanted = schedule.faults()?;
    plan.spare = wanted.iter().map(|fault| fault.spares()).sum();
    plan.spare += usize::from(plan.has(Feature::Backups));
    if plan.members + plan.spare > 200 {
        return Err("--seconds: the network has 200 slots for members that join".into());
    }
    plan.extra.extend(workload.flags().iter().map(|flag| (*flag).to_owned()));
    let shape = Shape { workload, rate, ..Shape::default() };
    carry_out(plan, &schedule, shape, Duration::from_secs(seconds))
}

fn carry_out(
    plan: Plan,
    schedule: &Schedule,
    shape: Shape,
    time: Duration,
) -> Result<bool, Failure> {
    let verdict = inside(&plan.clone(), async |fabric| {
        let (run, _gateway) = features::start(plan, fabric).await?;
        schedule.save(&run.dir.join("schedule.json"))?;
        run.fabric.capture(Capture::create(&run.dir.join(CAPTURE))?);
        run.begin(shape);
        if schedule.entries.is_empty() && schedule.left_out.is_empty() && run.plan.doctor {
            doctor::on_health(&run, shape.workload.name(), time).await?;
        } else if schedule.entries.is_empty() {
            // A run without faults only runs the load.
            tokio::time::sleep(time).await;
        }
        let measured = features::carry_out(&run, schedule).await?;
        run.finish(measured).await
    });
    verdict?.end()
}

/// The faults selected by name or class, or else all that are available for such a run.
fn wanted(args: &Args) -> Result<Vec<Fault>, String> {
    if args.smoke {
        return Ok(schedule::SMOKE.to_vec());
    }
    if args.calm {
        return Ok(Vec::new());
    }
    let from: Vec<Fault> = match args.classes.is_empty() {
        true if args.rootless => Fault::of(Class::Process),
        true => Fault::all().collect(),
        false => args.classes.iter().copied().flat_map(Fault::of).collect(),
    };
    Fault::named(&args.faults, &from)
}

/// Selects the disk images and the fault library that the faults need.
fn equip(plan: &mut Plan, faults: &[Fault], disk: &str) -> Result<(), String> {
    let image = faults.iter().any(|fault| fault.needs_image()) && !plan.rootless;
    plan.disk = match disk {
        "ext4" => Some(Kind::Ext4),
        "xfs" => Some(Kind::Xfs),
        "none" => None,
        "auto" if !image => None,
        "auto" if plan.seed.is_multiple_of(2) => Some(Kind::Ext4),
        "auto" => Some(Kind::Xfs),
        other => return Err(format!("--disk is ext4, xfs, none or auto, not {other:?}")),
    };
    let page = faults.iter().any(|fault| fault.needs_page()) && !plan.rootless;
    if page && plan.target == Target::Kelson && page::can_load(&plan.bin) {
        plan.shim = Some(page::library()?);
    }
    Ok(())
}
