//! `kelson doctor`: the findings of a running cluster, of the files of a stopped member, or of
//! both.

use std::path::Path;

use clap::ArgMatches;
use clap::parser::ValueSource;
use kelson_report::combine;
use kelson_report::model::{Finding, Report};

use super::opinions::{self, Kind, Opinions, Silence};
use super::{print, text, wants_json};
use crate::common::failure::{Failure, FailureKind};
use crate::common::print::out;
use crate::common::progress::report_io;
use crate::etcdctl::settings::Settings;

pub(super) const NO_REPORT: &str = "no-report";

pub(super) async fn doctor(matches: &ArgMatches) -> Result<(), Failure> {
    let report = examine(matches, false).await?;
    let Report { findings, is_restricted, .. } = &report;
    out(&if wants_json(matches) { print::json(findings) } else { print::findings(findings) });
    // More keys are a finding.
    if report.backup_keys() == 1 && !wants_json(matches) {
        out("1 key can decrypt new backups.\n");
    }
    if *is_restricted {
        eprint!("{}", print::RESTRICTED);
    }
    if findings.iter().all(|finding| finding.is_remark) { Ok(()) } else { Err(Failure::error("")) }
}

/// The report of the cluster, with the findings of `--data-dir`. If the cluster gives none, that is a
/// finding, too.
pub(super) async fn examine(matches: &ArgMatches, for_support: bool) -> Result<Report, Failure> {
    let dir = text(matches, "data-dir");
    let mut report = Report::default();
    let names_cluster = matches.value_source("endpoints") == Some(ValueSource::CommandLine)
        || std::env::var_os("ETCDCTL_ENDPOINTS").is_some();
    if dir.is_empty() || names_cluster {
        let settings = Settings::read(matches).await?;
        match ask_members(&settings, for_support).await {
            Ok(fetched) => report = fetched,
            Err(failure) => {
                let fix = "Check --endpoints, --cacert, --cert, --key and --user. For a stopped member, \
                           run `kelson doctor --data-dir DIR` without --endpoints and ETCDCTL_ENDPOINTS.";
                let for_etcd = "`kelson doctor` needs a member that runs Kelson. `kelson preflight` checks an etcd for a migration.";
                let (is_urgent, title, fix) = match failure.kind == FailureKind::NotKelson {
                    true => (false, "No endpoint runs this version of Kelson", for_etcd),
                    false => (true, "The cluster gives no report", fix),
                };
                let finding = urgent(NO_REPORT, title, failure.text, fix);
                report.findings.push(Finding { is_urgent, ..finding });
            }
        }
    }
    if !dir.is_empty() {
        let checked = report_io(|| kelson_member::check(Path::new(dir))).map_err(Failure::error)?;
        let title = format!("The files in {dir} have a problem");
        let fix = "Delete nothing, and follow the advice above. The member runs the same checks \
            when it starts.";
        report.findings.extend(
            checked.problems.into_iter().map(|problem| urgent("files", &title, problem, fix)),
        );
    }
    Ok(report)
}

/// The best view of the cluster, with what only this command can know: which addresses do not answer it.
async fn ask_members(settings: &Settings, for_support: bool) -> Result<Report, Failure> {
    let mut opinions = opinions::ask(settings, for_support).await?;
    opinions.complete_views();
    let Opinions { mut views, mut silent, strangers } = opinions;
    silent.retain(|silence| {
        !matches!(silence.kind, Kind::Etcd { .. }) && !strangers.contains(&silence.error)
    });
    let mut report = combine(views.remove(0), views);
    if !strangers.is_empty() {
        let fix = "If these clusters are meant to be separate, name the endpoints of only one. \
             Otherwise clients see different data: stop the clients, and restore all members \
             again with the same --initial-cluster, or keep one cluster and add the other \
             members to it with empty data directories.";
        let title = "The endpoints belong to different clusters";
        report.findings.insert(0, urgent("clusters", title, strangers.join("; ") + ".", fix));
    }
    // A finding about a silent member already explains its silent address.
    if !report.members.iter().any(|member| member.is_silent()) {
        let fix = "Check the address, the firewall, and --listen-client-urls of that member.";
        report.findings.extend(silent.into_iter().map(|Silence { address, error, .. }| Finding {
            is_urgent: false,
            is_remark: true,
            ..urgent("endpoint", &format!("{address} gives no report"), error, fix)
        }));
    }
    Ok(report)
}

fn urgent(code: &str, title: &str, evidence: String, fix: &str) -> Finding {
    Finding {
        code: code.to_owned(),
        is_urgent: true,
        is_remark: false,
        title: title.to_owned(),
        evidence,
        fix: fix.to_owned(),
    }
}
