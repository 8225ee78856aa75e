//! Power cuts during concurrent writes on real ext4 and xfs: data that was not synced is lost, but
//! every acknowledged write must survive. With `--unsafe-no-fsync` the same test must fail, which
//! proves that the cuts take unsynced data. `KELSON_POWER_ROUNDS` sets the number of cuts per file
//! system.

use std::time::Duration;

use kelson_testkit::ledger::Ledger;
use kelson_testkit::member::Member;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::image::{self, Image, Kind};
use kelson_tests::runtime;

fn cut_and_check(kind: Kind, rounds: u64, flags: &[String]) -> Result<usize, String> {
    let runtime = runtime();
    let mut image = Image::new(kind, 768);
    let mut server = Member::start_on(&kelson_binary(), flags, image.mount_point().join("data"));
    let mut ledger = Ledger::with_real_sizes();
    for round in 0..rounds {
        let endpoint = server.endpoint();
        runtime.block_on(async {
            let load = ledger.start(&endpoint, 8);
            let millis = 30 + (round.wrapping_mul(2_654_435_761) >> 7) % 1500;
            tokio::time::sleep(Duration::from_millis(millis)).await;
            image.cut_power();
            // Give the server time to acknowledge writes after the cut. It must not, since they are
            // lost, and ends itself.
            for _ in 0..20 {
                tokio::time::sleep(Duration::from_millis(50)).await;
                if server.ended().is_some() {
                    break;
                }
            }
            server.kill();
            ledger.finish(load).await;
        });
        image.unmount();
        image.mount();
        server.try_spawn().map_err(|log| format!("round {round}: does not start: {log}"))?;
        let verdict = runtime.block_on(ledger.check(&server.endpoint()));
        verdict.map_err(|violation| format!("round {round}: {violation}"))?;
    }
    server.kill();
    image.unmount();
    Ok(ledger.acknowledged())
}

#[test]
fn nothing_acknowledged_is_lost_on_ext4() {
    let kind = Kind::Ext4;
    image::nothing_is_lost(kind, |flags| cut_and_check(kind, image::rounds(12), flags));
}

#[test]
fn nothing_acknowledged_is_lost_on_xfs() {
    let kind = Kind::Xfs;
    image::nothing_is_lost(kind, |flags| cut_and_check(kind, image::rounds(12), flags));
}

#[test]
fn without_fsync_the_same_test_finds_losses() {
    image::losses_are_found(|flags| cut_and_check(Kind::Ext4, 6, flags));
}
