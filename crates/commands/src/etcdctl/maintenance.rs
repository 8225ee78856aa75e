//! `alarm`, `compaction`, `defrag`, `downgrade` and `move-leader`: the maintenance of a running
//! cluster.

use clap::Command;
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::downgrade_request::DowngradeAction;
use kelson_api::etcdserverpb::{
    AlarmRequest, AlarmResponse, CompactionRequest, DefragmentRequest, DowngradeRequest,
    MoveLeaderRequest, StatusRequest,
};
use kelson_config::show_duration;
use tokio::time::Instant;

use super::args::{command, group, switch, text};
use super::print::{Answer, Done};
use super::{Invocation, endpoint, go};
use crate::common::failure::{BAD_ARGUMENTS, Failure};
use crate::common::progress::{Progress, Unit};

pub(super) fn commands() -> [Command; 5] {
    let alarm = group("alarm", "Lists and disarms alarms.");
    let downgrade = group("downgrade", "Prepares the cluster for the previous release.");
    // etcdctl until 3.5 could defragment the files of a stopped member.
    let data_dir = text("data-dir", "DIR", "data directory of a stopped member").hide(true);
    [
        command(
            "compaction [options] <revision>",
            "Removes the history before a revision.",
            &["compaction 12345 --physical"],
        )
        .arg(switch("physical", "wait until the space is free in the database")),
        alarm
            .subcommand(command("list", "Lists all alarms.", &["alarm list"]))
            .subcommand(command("disarm", "Disarms all alarms.", &["alarm disarm"])),
        command(
            "defrag",
            "Frees the space of removed data, one endpoint after another.",
            &["defrag --cluster --command-timeout=60s"],
        )
        .arg(switch("cluster", "defragment all members of the cluster"))
        .arg(data_dir),
        command(
            "move-leader <transferee-member-id>",
            "Transfers leadership to another member. The endpoints must include the leader.",
            &["move-leader 8e9e05c52164694d --endpoints=10.0.0.1:2379,10.0.0.2:2379"],
        ),
        downgrade
            .subcommand(command(
                "validate <TARGET_VERSION>",
                "Checks whether a downgrade is possible.",
                &["downgrade validate 3.6"],
            ))
            .subcommand(command(
                "enable <TARGET_VERSION>",
                "Starts a downgrade.",
                &["downgrade enable 3.6"],
            ))
            .subcommand(command("cancel", "Cancels a downgrade.", &["downgrade cancel"])),
    ]
}

pub(super) async fn compaction(invocation: Invocation<'_>) -> Result<(), Failure> {
    let [revision] = &invocation.texts()?[..] else {
        return Err(Failure::new(BAD_ARGUMENTS, "compaction command needs 1 argument"));
    };
    let revision = go::parse_int(revision, 10).map_err(Failure::error)?;
    let (client, _) = invocation.client_in_time().await?;
    let physical = invocation.is_set("physical");
    client.call(CompactionRequest { revision, physical }).await?;
    println!("compacted revision {revision}");
    Ok(())
}

pub(super) async fn alarm(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    if !invocation.words().is_empty() {
        let text = format!("alarm {name} command accepts no arguments");
        return Err(Failure::new(BAD_ARGUMENTS, text));
    }
    let (client, printer) = invocation.client_in_time().await?;
    let mut response = client.call(AlarmRequest::default()).await?;
    if name == "disarm" {
        let raised = std::mem::take(&mut response).alarms;
        response = AlarmResponse::default();
        for alarm in raised {
            let request = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            response.alarms.extend(client.call(request).await?.alarms);
        }
    }
    printer.print(&Answer::Alarms(&response))
}

pub(super) async fn defrag(invocation: Invocation<'_>) -> Result<(), Failure> {
    let settings = invocation.settings().await?;
    let mut has_failed = false;
    for endpoint in endpoint::endpoints(&settings).await? {
        let client = settings.client_of(vec![endpoint.clone()], None).await?;
        let client = client.until(settings.deadline());
        let started = Instant::now();
        let mut progress = Progress::new(format!("defragmenting {endpoint}"), Unit::Bytes);
        let size = client.call(StatusRequest {}).await.map_or(0, |status| status.db_size);
        progress.set(0, size.unsigned_abs());
        let done = progress.during(client.call(DefragmentRequest {})).await;
        drop(progress);
        let took = show_duration(started.elapsed());
        match done {
            Ok(_) => println!("Finished defragmenting etcd member[{endpoint}]. took {took}"),
            Err(error) => {
                eprintln!("Failed to defragment etcd member[{endpoint}]. took {took}. ({error})");
                has_failed = true;
            }
        }
    }
    if has_failed { Err(Failure::said(1)) } else { Ok(()) }
}

pub(super) async fn move_leader(invocation: Invocation<'_>) -> Result<(), Failure> {
    let bad = |text: String| Failure::new(BAD_ARGUMENTS, text);
    let [id] = &invocation.texts()?[..] else {
        return Err(bad("move-leader command needs 1 argument".to_owned()));
    };
    let target_id = go::parse_uint(id, 16).map_err(bad)?;
    let settings = invocation.settings().await?;
    let deadline = settings.deadline();
    for endpoint in &settings.options.endpoints {
        let client = settings.client_of(vec![endpoint.clone()], deadline).await?;
        let status = client.call(StatusRequest {}).await?;
        let member = status.header.map_or(0, |header| header.member_id);
        if member != status.leader {
            continue;
        }
        let response = client.call(MoveLeaderRequest { target_id }).await?;
        let text = format!("Leadership transferred from {member:x} to {target_id:x}\n");
        let done = Done::new(text, "MoveLeaderResponse", &response);
        return settings.printer.print(&Answer::Done(done));
    }
    Err(bad(format!("no leader endpoint given at [{}]", settings.options.endpoints.join(" "))))
}

pub(super) async fn downgrade(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    let words = invocation.texts()?;
    let bad = |text: &str| Err(Failure::new(BAD_ARGUMENTS, text));
    let version = match &words[..] {
        _ if name == "cancel" => String::new(),
        [] => return bad("TARGET_VERSION not provided"),
        [version] if version.is_empty() => return bad("target version not provided"),
        [version] => version.clone(),
        _ => return bad("too many arguments"),
    };
    let action = match name {
        "validate" => DowngradeAction::Validate,
        "enable" => DowngradeAction::Enable,
        _ => DowngradeAction::Cancel,
    };
    let (client, printer) = invocation.client_in_time().await?;
    let response = client.call(DowngradeRequest { action: action.into(), version }).await?;
    let text = format!("Downgrade {name} success, cluster version {}\n", response.version);
    printer.print(&Answer::Done(Done::new(text, "DowngradeResponse", &response)))
}
