//! The findings about the progress of a migration from etcd, and whether it can be rolled back.

use kelson_backup::UtcTime;

use super::Findings;
use crate::majority::RESTORE_AGAIN;
use crate::model::{Member, Report};
use crate::tables::duration;

impl Findings {
    pub(super) fn mixed(&mut self, report: &Report, has_same_keys: bool) {
        const ROLLBACK: &str = "run `kelson export --in-place --etcd-version VERSION --data-dir DIR`, \
                                and start etcd of that version";
        let rollback = match report.states().all(|(_, state)| state.has_rollback_window()) {
            true => "and start etcd on its directory",
            false => ROLLBACK,
        };
        let binary = |member: &Member| match &member.state {
            _ if !member.etcd_version.is_empty() => format!("etcd {}", member.etcd_version),
            Some(_) if member.awaits_etcd => "Kelson, etcd is expected".to_owned(),
            Some(_) => "Kelson".to_owned(),
            None => "no answer".to_owned(),
        };
        let mut members = report.members.iter();
        let Some(next) =
            members.find(|member| member.awaits_etcd || !member.etcd_version.is_empty())
        else {
            return;
        };
        let each =
            report.members.iter().map(|member| format!("{}: {}", member.name, binary(member)));
        let fix = if !has_same_keys {
            "Do not migrate or roll back a member until all members have the same keys.".to_owned()
        } else if report.members.iter().any(Member::is_silent) {
            "Do not migrate or roll back a member until all members answer.".to_owned()
        } else if !next.awaits_etcd
            && report.states().all(|(_, state)| state.compared_revision == Some(0))
        {
            "Wait before you migrate the next member: the members have not compared their keys \
             yet. The comparison takes seconds, or minutes for a large store. After a compaction, \
             it cannot begin until the next write."
                .to_owned()
        } else if next.etcd_version.is_empty() {
            format!(
                "To roll back {}, stop it, {ROLLBACK}. To cancel the rollback, restart it with Kelson.",
                next.name
            )
        } else {
            format!(
                "To go on with the migration, stop {} and start Kelson on its directory. To roll back, stop \
                 a Kelson member, {rollback}. Take one member at a time, and only while all are healthy.",
                next.name
            )
        };
        let title = match report.members.iter().all(|member| member.etcd_version.is_empty()) {
            true => "Migration in progress: the cluster expects an etcd member",
            false => "Migration in progress: members run etcd and Kelson",
        };
        self.add("mixed", false, title.to_owned(), each.collect::<Vec<_>>().join("; ") + ".", &fix);
    }

    pub(super) fn restore(&mut self, report: &Report) {
        for (name, state) in report.states().filter(|(_, state)| state.lacks_confirmation) {
            let title = format!("{name} serves no client: no majority has confirmed its revision");
            let evidence = format!(
                "The member is at revision {}. The other members lag behind, do not answer, or \
                 have different data.",
                state.revision
            );
            self.add(
                "unconfirmed",
                true,
                title,
                evidence,
                &format!("Start all members. If that does not help: {RESTORE_AGAIN}"),
            );
        }
        let is_mixed =
            self.0.iter().any(|finding| ["mixed", "versions"].contains(&&finding.code[..]));
        if let Some(revision) =
            report.states().find_map(|(_, state)| state.not_raised).filter(|_| is_mixed)
        {
            let title = "The restore has not raised the revision".to_owned();
            let evidence = format!(
                "A member ran etcd or an older Kelson, so the cluster continued at revision {revision}."
            );
            let fix = "Restart each client that has been running since before the restore, such \
                       as kube-apiserver. Such a client may have seen the same revisions with \
                       different contents.";
            self.add("not-raised", false, title, evidence, fix);
        }
    }

    pub(super) fn rollback(&mut self, report: &Report) {
        let windows =
            report.states().filter_map(|(name, state)| Some((name, state.rollback.as_ref()?)));
        let windows = Vec::from_iter(windows);
        for (name, window) in windows.iter().filter(|(_, window)| !window.given_up.is_empty()) {
            let title = format!("{name} has given up its rollback window");
            let evidence = format!("The reason: {}.", window.given_up);
            let fix = "To roll it back, run `kelson hand-back`, stop it, and run `kelson export --in-place`.";
            self.add("rollback-given-up", false, title, evidence, fix);
        }
        let open = Vec::from_iter(windows.iter().filter(|(_, window)| window.is_possible));
        // The first member whose time is over ends all windows.
        let first = open.iter().min_by_key(|(_, window)| window.until_unix_ms.unwrap_or(i64::MAX));
        let Some((_, first)) = first else { return };
        let end =
            first.until_unix_ms.and_then(|end| UtcTime::from_seconds(end.unsigned_abs() / 1000));
        let until = match end {
            Some(end) => end.to_string(),
            None => format!(
                "{} after all members answer as Kelson",
                duration(first.window_seconds as f64 * 1e3)
            ),
        };
        let names = Vec::from_iter(open.iter().map(|(name, _)| *name));
        let mut evidence = format!("etcd can start on the directories of {}.", names.join(", "));
        let others = report.states().filter(|(name, _)| !names.contains(name));
        others.for_each(|(name, _)| evidence += &format!(" {name} needs an export first."));
        if !first.waits_for.is_empty() {
            evidence += &format!(" The window waits for {}.", first.waits_for.join(", "));
        }
        let fix = "To roll back, put etcd's binary back on one member at a time. To end the window now and free \
                   etcd's files, run `kelson finalize`.";
        self.add(
            "rollback",
            false,
            format!("A rollback to etcd is possible until {until}"),
            evidence,
            fix,
        );
    }
}
