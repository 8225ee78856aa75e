//! Drills in which members, their machines or their network connections fail.

use std::time::Duration;

use tokio::time::sleep;

use super::stage::Stage;
use crate::dir::name;

/// How long a zone cannot be reached.
const ZONE_AWAY: Duration = Duration::from_secs(4);

/// A member comes back with an empty disk, in the place of the one that is lost.
pub(super) async fn dead_member(stage: &mut Stage) -> Result<(), String> {
    stage.prepare(false, &[])?;
    stage.begin().await?;
    // A leader is missed most.
    let (dead, others) = stage.leader().await?;
    let dir = stage.data_dir(dead);
    stage.tell(&format!("The disk of {}, the leader, is gone.", name(dead)));
    stage.kelson(&format!("lab kill {}", name(dead))).await?;
    stage.remove(&dir)?;
    stage.load()?.goes_on().await?;

    stage.tell("Remove the member, and let its machine join again with an empty disk.");
    let id = stage.member_id(dead).await?;
    stage.kelson_soon(&format!("member remove {id}")).await?;
    rejoin(stage, dead, &others).await
}

/// Lets a member without data join a cluster that has forgotten it.
async fn rejoin(stage: &mut Stage, number: u16, others: &[u16]) -> Result<(), String> {
    let dir = stage.data_dir(number);
    let own = stage.peer_url(number);
    let others = stage.endpoints(others);
    stage.kelson(&format!("recover --data-dir {dir} --rejoin {others} --peer-urls {own}")).await?;
    stage.kelson(&format!("lab start {}", name(number))).await?;
    stage.kelson("lab wait").await?;
    // It gets its vote once it has caught up, and is healthy then.
    stage.kelson_soon("endpoint health --cluster").await.map(drop)
}

/// One member goes on alone, and the others join it with empty disks.
pub(super) async fn lost_quorum(stage: &mut Stage) -> Result<(), String> {
    stage.prepare(false, &[])?;
    stage.begin().await?;
    // The leader has all acknowledged writes. Another one may lack those of the last moment, which
    // would then be lost with the machines.
    let (left, lost) = stage.leader().await?;
    let names = lost.map(name).join(" and ");
    stage.tell(&format!("The machines of {names} are gone for good. {} is left.", name(left)));
    for number in lost {
        stage.kelson(&format!("lab kill {}", name(number))).await?;
    }
    for number in lost {
        let dir = stage.data_dir(number);
        stage.remove(&dir)?;
    }

    stage.tell("Inspect the remaining member, and make it the only member.");
    let dir = stage.data_dir(left);
    stage.kelson(&format!("lab stop {}", name(left))).await?;
    stage.kelson(&format!("recover --data-dir {dir}")).await?;
    stage.kelson(&format!("recover --data-dir {dir} --survivor --yes")).await?;
    stage.kelson(&format!("lab start {}", name(left))).await?;
    stage.load()?.goes_on().await?;

    stage.tell("Clients can write again. Add new machines, one after the other.");
    for number in lost {
        rejoin(stage, number, &[left]).await?;
    }
    Ok(())
}

/// All members are told the new addresses of all.
pub(super) async fn moved_addresses(stage: &mut Stage) -> Result<(), String> {
    stage.prepare(false, &[])?;
    stage.begin().await?;
    stage.tell("All machines are shut down, and come back with different addresses.");
    stage.kelson("lab quit").await?;
    stage.stop_lab().await?;
    stage.move_members()?;

    stage.tell("Record the new addresses in every member, and start the members.");
    let all = stage.initial_cluster(" ");
    let command = |dir| format!("readdress --data-dir {dir} {all}");
    stage.kelson(&command(stage.data_dir(1))).await?;
    for number in 2..=3 {
        stage.kelson_again(&command(stage.data_dir(number))).await?;
    }
    stage.start_lab().await?;
    stage.move_clients().await?;
    stage.load()?.goes_on().await
}

/// Nobody has to do anything.
pub(super) async fn zone_loss(stage: &mut Stage) -> Result<(), String> {
    stage.prepare(false, &[])?;
    stage.begin().await?;
    let (away, _) = stage.leader().await?;
    stage.tell(&format!("Nobody can reach the zone of {}, the leader.", name(away)));
    stage.kelson(&format!("lab isolate {}", name(away))).await?;
    stage.load()?.goes_on().await?;
    stage.tell("The other members continue to serve.");
    sleep(ZONE_AWAY).await;
    stage.kelson("lab status").await?;
    stage.load()?.goes_on().await?;

    stage.tell("The zone is back.");
    stage.kelson(&format!("lab heal {}", name(away))).await?;
    stage.kelson("lab wait").await?;
    stage.kelson_soon("endpoint health --cluster").await.map(drop)
}

/// The clients of that member are served by the disks of the others.
pub(super) async fn slow_disk(stage: &mut Stage) -> Result<(), String> {
    stage.prepare(false, &[])?;
    stage.begin().await?;
    let (leader, [follower, _]) = stage.leader().await?;
    // A new cluster first agrees on its version, and that entry waits for each member's disk.
    sleep(Duration::from_secs(3)).await;
    for (slow, role) in [(name(follower), "a follower"), (name(leader), "the leader")] {
        stage.tell(&format!("The disk of {slow}, {role}, becomes slow."));
        stage.kelson(&format!("lab slow-disk {slow} 2000")).await?;
        let noticed = stage.load()?.observe(Duration::from_secs(4)).await;
        stage.kelson("lab status").await?;
        stage.tell(&noticed);
        stage.kelson(&format!("lab slow-disk {slow} 0")).await?;
        // The last slow sync must end before another disk slows down.
        sleep(Duration::from_millis(2500)).await;
    }
    Ok(())
}
