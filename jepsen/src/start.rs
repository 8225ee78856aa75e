//! Starts a run: the members, the monitor and the files of the history.

use std::io::{self};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize};
use std::time::Duration;

use kelson_fabric::Fabric;
use parking_lot::Mutex;

use crate::cluster::{Cluster, Setup};
use crate::dial;
use crate::failure::Failure;
use crate::feature::Feature;
use crate::history::{Clock, Recorder};
use crate::monitor::Monitor;
use crate::plan::Plan;
use crate::run::Run;
use crate::watcher::Watchers;
use crate::workload::Load;
use crate::{migration, report};

impl Run {
    /// Starts the members and waits until each answers requests.
    pub(crate) async fn start(plan: Plan, fabric: Fabric) -> io::Result<Self> {
        let dir = plan.dir();
        std::fs::create_dir_all(&dir)?;
        println!("run directory {}", dir.display());
        let mut extra = plan.extra.clone();
        if plan.real_sizes {
            crate::ballast::switch_on();
        }
        if plan.tls {
            extra.extend(dial::use_tls(&dir)?);
        }
        report::describe(&plan, &dir)?;
        let setup = Setup { extra, ..plan.setup() };
        let mut cluster = Cluster::new(setup, fabric.clone())?;
        let members: Vec<usize> = (1..=plan.members).collect();
        if plan.etcd_members > 0 {
            // Only etcd founds a cluster that both kinds can share.
            cluster.etcds.extend(&members);
        }
        if plan.has(Feature::Upgrade) {
            cluster.olds.extend(&members);
        }
        for member in &members {
            cluster.start(*member, &members, false)?;
        }
        let clock = Clock::start();
        let file = |name: &str| dir.join(name);
        let ops = Recorder::create(&file("history.jsonl"))?;
        let notes = Recorder::create(&file("notes.jsonl"))?;
        let load = Arc::new(Load::new(clock, ops, notes, members.clone(), &plan));
        let watchers = Watchers::new(clock, Recorder::create(&file("watch.jsonl"))?);
        let monitor = Monitor::new(clock, Recorder::create(&file("leaders.jsonl"))?);
        let steps = Recorder::create(&file("steps.jsonl"))?;
        let faults = Recorder::create(&file("faults.jsonl"))?;
        let run = Self {
            next: AtomicUsize::new(plan.members + 1),
            compacted: AtomicI64::new(0),
            plan,
            dir,
            clock,
            fabric,
            cluster: Mutex::new(cluster),
            load,
            watchers,
            monitor,
            steps,
            faults,
            findings: Mutex::default(),
            gaps: Mutex::default(),
            clients: Mutex::default(),
        };
        for member in &members {
            run.monitor.watch(*member);
        }
        let ready = tokio::select! {
            ready = run.converge(Duration::from_secs(30)) => ready,
            never = run.until_exit() => never,
        };
        let leader = match ready {
            Some(_) => run.monitor.settled(Duration::from_secs(10)).await,
            None => None,
        };
        if leader.is_none() {
            run.cluster.lock().stop(true)?;
            let logs = run.dir.display();
            return Err(io::Error::new(
                Failure::OUTAGE,
                format!("the members never served; logs in {logs}"),
            ));
        }
        if run.plan.etcd_members > 0 {
            for member in &members[run.plan.etcd_members..] {
                migration::to_kelson(&run, *member).await?;
                migration::until_healthy(&run, *member).await?;
            }
        }
        Ok(run)
    }

    /// Returns none once a member has exited by itself.
    async fn until_exit(&self) -> Option<f64> {
        while self.cluster.lock().deaths().is_empty() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        None
    }
}
