//! Ends a run: heals the cluster, compares the members, runs the checks and writes the report.

use std::io;
use std::time::Duration;

use crate::call::PREFIX;
use crate::check::{self};
use crate::client::{Client, get, list};
use crate::failure::Failure;
use crate::history::{Call, Final, History, Outcome, Recorder, SPARSE};
use crate::plan::Plan;
use crate::report::{self, Extra};
use crate::run::CAPTURE;
use crate::run::{Run, Verdict, tally};

/// Starts a run, lets `work` act on it, and checks it. `work` returns its measurements.
pub(crate) fn drive(
    plan: Plan,
    work: impl AsyncFnOnce(&Run) -> io::Result<Extra>,
) -> Result<Verdict, Failure> {
    let verdict = crate::run::inside(&plan.clone(), async |fabric| {
        let run = Run::start(plan, fabric).await?;
        run.finish(work(&run).await?).await
    });
    Ok(verdict?)
}

impl Run {
    /// Stops the load, heals the network, waits until the members agree, runs the checks and writes
    /// the report.
    pub(crate) async fn finish(&self, summary: Extra) -> io::Result<Verdict> {
        self.fabric.heal();
        self.load.stop();
        let clients = std::mem::take(&mut *self.clients.lock());
        futures::future::join_all(clients).await;
        if self.converge(Duration::from_secs(60)).await.is_none() {
            self.finding("not all members serve a minute after the last fault".into());
        }
        self.mark_end().await;
        let finals = self.finals().await;
        self.watchers.stop();
        let lines = Recorder::create(&self.dir.join("finals.jsonl"))?;
        finals.iter().for_each(|last| lines.add(last.clone()));
        let history = History {
            ops: self.load.ops.all()?,
            watches: self.watchers.records().all()?,
            finals: lines.all()?,
            notes: self.load.notes.all()?,
            leaders: self.monitor.sightings().all()?,
            sparse: self.dir.join(SPARSE).exists(),
        };
        for (member, status) in self.cluster.lock().deaths() {
            self.finding(format!("member {member} ended by itself: {status}"));
        }
        for alarm in self.cluster.lock().alarms().into_iter().take(10) {
            self.finding(format!("log of {alarm}"));
        }
        let violations = check::violations(&history);
        // A run for the doctor is too short for each kind of call to succeed.
        if !self.faults.all()?.is_empty() && !self.plan.doctor {
            self.report_unused_calls(&history);
        }
        let findings = self.findings.lock().clone();
        let gaps = self.gaps.lock().clone();
        let verdict = Verdict { violations, findings, gaps };
        self.steps.all()?;
        self.monitor.flush()?;
        let keep = self.plan.keep || !verdict.found_nothing();
        self.cluster.lock().stop(keep)?;
        if !keep {
            std::fs::remove_file(self.dir.join(CAPTURE)).ok();
        }
        report::write(self, &history, &verdict, summary)?;
        Ok(verdict)
    }

    /// Reports kinds of operations that never succeeded. Promotions are exempt, because the
    /// learners of the members workload never start.
    fn report_unused_calls(&self, history: &History) {
        for (kind, [ok, fail, unknown]) in tally(history) {
            if ok == 0 && kind != "member-promote" {
                self.finding(format!("no {kind} succeeded: {fail} failed, {unknown} unknown"));
            }
        }
    }

    /// Writes a last value, so that the newest revision is one that the watchers receive.
    async fn mark_end(&self) {
        for _ in 0..10 {
            let member = self.load.members.read()[0];
            let client = Client::new(member, Duration::from_secs(5));
            let process = self.load.process();
            // Use a new value for each attempt, because an attempt without an answer may still take
            // effect.
            let call = Call::Put { key: format!("{PREFIX}end"), value: format!("{process}.end") };
            if self.load.perform(&client, process, member, call).await.outcome == Outcome::Ok {
                return;
            }
        }
        self.finding("ten writes at the end were not answered".into());
    }

    /// Reads the state of every member at one revision.
    async fn finals(&self) -> Vec<Final> {
        let mut finals = Vec::new();
        let members = self.load.members.read().clone();
        let mut revision = 0;
        for member in &members {
            let client = Client::new(*member, Duration::from_secs(5));
            if let Ok(answer) = client.range(get(PREFIX, false)).await {
                revision = answer.revision.max(revision);
            }
        }
        self.watched(&members, revision).await;
        for member in members {
            let mut last = self.final_state(member, revision).await;
            // On a busy machine an election may still interrupt the questions.
            for _ in 0..10 {
                if last.is_ok() {
                    break;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
                last = self.final_state(member, revision).await;
            }
            match last {
                Ok(last) => finals.push(last),
                Err(status) => self.finding(format!("member {member}, last questions: {status}")),
            }
        }
        finals
    }

    /// Waits up to a minute until all watchers have received the revision.
    async fn watched(&self, members: &[usize], revision: i64) {
        for _ in 0..600 {
            if members.iter().all(|member| self.watchers.reached(*member) >= revision) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn final_state(&self, member: usize, revision: i64) -> Result<Final, tonic::Status> {
        // The timeout is long because computing the hash reads the whole store.
        let client = Client::new(member, Duration::from_secs(120));
        let hash = client.hash_kv(revision).await?;
        let mut all = list(PREFIX, true);
        all.revision = revision;
        let rows = client.range(all).await?.rows;
        Ok(Final {
            member,
            revision,
            hash: hash.hash,
            compacted: hash.compact_revision,
            rows,
            watched: self.watchers.reached(member),
        })
    }
}
