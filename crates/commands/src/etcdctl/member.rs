//! `member`: lists and changes the members of the cluster.

use clap::Command;
use kelson_api::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, ResponseHeader,
};

use super::args::{command, group, switch, text};
use super::print::{Answer, Done, Format};
use super::{Invocation, go, kv};
use crate::common::failure::{BAD_ARGUMENTS, Failure};

pub(super) fn commands() -> [Command; 1] {
    let urls = || text("peer-urls", "URLS", "peer URLs, separated by commas");
    let consistency =
        text("consistency", "KIND", "l: linearizable, s: serializable").default_value("l");
    let member = group("member", "Lists and changes the members of the cluster.");
    [member
        .subcommand(
            command(
                "add <memberName> [options]",
                "Adds a member, which can then be started.",
                &["member add m4 --learner --peer-urls=https://10.0.0.4:2380"],
            )
            .arg(urls())
            .arg(switch("learner", "the member does not vote until it is promoted")),
        )
        .subcommand(command(
            "remove <memberID>",
            "Removes a member.",
            &["member remove 8e9e05c52164694d"],
        ))
        .subcommand(
            command(
                "update <memberID> [options]",
                "Changes the peer URLs of a member.",
                &["member update 8e9e05c52164694d --peer-urls=https://10.0.0.5:2380"],
            )
            .arg(urls()),
        )
        .subcommand(
            command(
                "list",
                "Lists the members: ID, status, name, peer URLs, client URLs, whether it is a learner.",
                &["member list -w table"],
            )
            .arg(consistency),
        )
        .subcommand(command(
            "promote <memberID>",
            "Promotes a learner to a voter.",
            &["member promote 8e9e05c52164694d"],
        ))]
}

pub(super) async fn member(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    match name {
        "add" => add(invocation).await,
        "list" => list(invocation).await,
        "remove" => {
            let member = member_id(&invocation)?;
            let (client, printer) = invocation.client_in_time().await?;
            let response = client.call(MemberRemoveRequest { id: member }).await?;
            let text = changed(member, "removed from", response.header.as_ref());
            let done = Done::new(text, "MemberRemoveResponse", &response);
            printer.print(&Answer::Done(done.with_hex_ids()))
        }
        "update" => {
            let member = member_id(&invocation)?;
            let peer_ur_ls = peer_urls(&invocation)?;
            let (client, printer) = invocation.client_in_time().await?;
            check_urls(&peer_ur_ls)?;
            let response = client.call(MemberUpdateRequest { id: member, peer_ur_ls }).await?;
            let text = changed(member, "updated in", response.header.as_ref());
            let done = Done::new(text, "MemberUpdateResponse", &response);
            printer.print(&Answer::Done(done.with_hex_ids()))
        }
        _ => {
            let member = member_id(&invocation)?;
            let (client, printer) = invocation.client_in_time().await?;
            let response = client.call(MemberPromoteRequest { id: member }).await?;
            let text = changed(member, "promoted in", response.header.as_ref());
            let done = Done::new(text, "MemberPromoteResponse", &response);
            printer.print(&Answer::Done(done.with_hex_ids()))
        }
    }
}

fn changed(member: u64, what: &str, header: Option<&ResponseHeader>) -> String {
    let cluster = header.map_or(0, |header| header.cluster_id);
    format!("Member {member:16x} {what} cluster {cluster:16x}\n")
}

async fn list(invocation: Invocation<'_>) -> Result<(), Failure> {
    let linearizable = !kv::is_serializable(&invocation.text("consistency"))?;
    let (client, printer) = invocation.client_in_time().await?;
    printer.print(&Answer::Members(&client.call(MemberListRequest { linearizable }).await?))
}

async fn add(invocation: Invocation<'_>) -> Result<(), Failure> {
    let bad = |text: String| Failure::new(BAD_ARGUMENTS, text);
    let words = invocation.texts()?;
    let Some(name) = words.first() else {
        return Err(bad("member name not provided".to_owned()));
    };
    if words.len() > 1 {
        let urls = words.iter().filter(|word| word.to_lowercase().starts_with("http"));
        let advice = urls.map(|url| format!(", did you mean --peer-urls={url}"));
        return Err(bad(format!("too many arguments{}", advice.collect::<String>())));
    }
    let peer_ur_ls = peer_urls(&invocation)?;
    let (client, printer) = invocation.client_in_time().await?;
    check_urls(&peer_ur_ls)?;
    let is_learner = invocation.is_set("learner");
    let response = client.call(MemberAddRequest { peer_ur_ls, is_learner }).await?;
    let added = response.member.clone().unwrap_or_default();
    let role = if added.is_learner { " as learner " } else { " " };
    let cluster = response.header.map_or(0, |header| header.cluster_id);
    let text = format!("Member {:16x} added{role}to cluster {cluster:16x}\n", added.id);
    let done = Done::new(text, "MemberAddResponse", &response);
    printer.print(&Answer::Done(done.with_hex_ids()))?;
    if printer.format() == Format::Simple {
        let urls = |member: &Member| {
            let name = if member.id == added.id { name } else { &member.name };
            member.peer_ur_ls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>()
        };
        let cluster: Vec<String> = response.members.iter().flat_map(urls).collect();
        let quoted = |text: &str| go::quote(text.as_bytes());
        println!("\nETCD_NAME={}", quoted(name));
        println!("ETCD_INITIAL_CLUSTER={}", quoted(&cluster.join(",")));
        let own = invocation.text("peer-urls");
        println!("ETCD_INITIAL_ADVERTISE_PEER_URLS={}", quoted(&own));
        println!("ETCD_INITIAL_CLUSTER_STATE=\"existing\"");
    }
    Ok(())
}

fn member_id(invocation: &Invocation<'_>) -> Result<u64, Failure> {
    let bad = |text: String| Failure::new(BAD_ARGUMENTS, text);
    let [id] = &invocation.texts()?[..] else {
        return Err(bad("member ID is not provided".to_owned()));
    };
    go::parse_uint(id, 16)
        .map_err(|error| bad(format!("bad member ID arg ({error}), expecting ID in Hex")))
}

fn peer_urls(invocation: &Invocation<'_>) -> Result<Vec<String>, Failure> {
    let urls = invocation.text("peer-urls");
    if urls.is_empty() {
        return Err(Failure::new(BAD_ARGUMENTS, "member peer urls not provided"));
    }
    Ok(urls.split(',').map(str::to_owned).collect())
}

/// Source: the package `types` of etcd's client.
fn check_urls(urls: &[String]) -> Result<(), Failure> {
    for url in urls.iter().map(|url| url.trim()) {
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        if ["unix", "unixs"].contains(&scheme) {
            continue;
        }
        if !["http", "https"].contains(&scheme) {
            let text = format!("URL scheme must be http, https, unix, or unixs: {url}");
            return Err(Failure::error(text));
        }
        let host = rest.split('/').next().unwrap_or_default();
        let port = host.rsplit_once(':').map(|(_, port)| port);
        if port.and_then(|port| port.parse::<u16>().ok()).is_none() {
            let text = format!("URL address does not have the form \"host:port\": {url}");
            return Err(Failure::error(text));
        }
        if host.len() < rest.len() {
            return Err(Failure::error(format!("URL must not contain a path: {url}")));
        }
    }
    Ok(())
}
