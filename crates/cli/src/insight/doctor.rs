//! `kelson doctor`: the findings of a running cluster, of the files of a stopped member, or of both.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use kelson_server::report::combine;
use kelson_server::report::model::{Finding, Member, Report};

use super::{fetch, print, text, wants_json};
use crate::ctl::Failure;
use crate::ctl::settings::Settings;
use crate::tools::{out, refuse_root_for_others, report_io};

pub(super) const NO_REPORT: &str = "no-report";

/// Longest wait for a member that another one has not reached. It takes 2 s if it reaches nobody itself.
const SECOND_OPINION_TIME: Duration = Duration::from_secs(4);

pub(super) async fn doctor(matches: &ArgMatches) -> Result<(), Failure> {
    let Report { findings, is_restricted, .. } = examine(matches, false).await?;
    out(&if wants_json(matches) { print::json(&findings) } else { print::findings(&findings) });
    if is_restricted {
        eprint!("{}", print::RESTRICTED);
    }
    if findings.is_empty() { Ok(()) } else { Err(Failure::error("")) }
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
                let fix = "Check --endpoints, --cacert, --cert, --key and --user. A member that has had no \
                           leader since its start answers only on its page /status. For a stopped one, \
                           run `kelson doctor --data-dir DIR`.";
                report.findings.push(urgent(
                    NO_REPORT,
                    "The cluster gives no report",
                    failure.text,
                    fix,
                ));
            }
        }
    }
    if !dir.is_empty() {
        refuse_root_for_others(Path::new(dir), "member/identity").map_err(Failure::error)?;
        let checked = report_io(|| kelson_raft::check(Path::new(dir))).map_err(Failure::error)?;
        let title = format!("The files in {dir} have a problem");
        let fix = "If the member does not start, its log has the commands that replace it. Without \
                   other members, run `kelson backup restore`.";
        report.findings.extend(
            checked.problems.into_iter().map(|problem| urgent("files", &title, problem, fix)),
        );
    }
    Ok(report)
}

/// One member asks the others. If some do not answer it, they are asked directly, because it may be the one
/// that is cut off.
async fn ask_members(settings: &Settings, for_support: bool) -> Result<Report, Failure> {
    let first = fetch(settings, &settings.client(None).await?, for_support).await?;
    let endpoints =
        second_opinions(&first, &settings.options.endpoints, settings.options.login.is_some());
    let ask = |endpoint: &String| {
        let opened = settings.client_of(vec![endpoint.clone()], None);
        tokio::time::timeout(SECOND_OPINION_TIME, async move {
            fetch(settings, &opened.await?, for_support).await
        })
    };
    let others = futures::future::join_all(endpoints.into_iter().map(ask)).await;
    Ok(combine(first, others.into_iter().flatten().flatten().collect()))
}

/// Where to ask again; nowhere if all members have answered. Anybody may listen at the address of a silent
/// member, so a login goes only to an address that the user has named, or that shows a certificate.
fn second_opinions<'a>(
    first: &'a Report,
    named: &'a [String],
    has_login: bool,
) -> BTreeSet<&'a String> {
    let is_silent = |member: &&Member| member.state.is_none() && member.etcd_version.is_empty();
    let silent: Vec<_> = first.members.iter().filter(is_silent).collect();
    if silent.is_empty() {
        return BTreeSet::new();
    }
    let advertised = silent.into_iter().flat_map(|member| &member.client_urls);
    advertised.filter(|url| !has_login || url.starts_with("https://")).chain(named).collect()
}

fn urgent(code: &str, title: &str, evidence: String, fix: &str) -> Finding {
    Finding {
        code: code.to_owned(),
        is_urgent: true,
        title: title.to_owned(),
        evidence,
        fix: fix.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_not_sent_to_a_plain_address_that_nobody_has_named() {
        let client_urls = vec!["http://silent:1".to_owned(), "https://silent:2".to_owned()];
        let mut first = Report {
            members: vec![Member { client_urls, ..Member::default() }],
            ..Report::default()
        };
        let named = ["named:3".to_owned()];
        let asked = |first: &Report, has_login| {
            second_opinions(first, &named, has_login).into_iter().cloned().collect::<Vec<_>>()
        };
        assert_eq!(asked(&first, false), ["http://silent:1", "https://silent:2", "named:3"]);
        assert_eq!(asked(&first, true), ["https://silent:2", "named:3"]);
        first.members[0].state = Some(Default::default());
        assert!(asked(&first, false).is_empty());
    }
}
