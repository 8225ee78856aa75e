//! A defragmentation needs room only for the data that are left, and fails without it. On the volumes
//! of these tests, 12 to 44 MiB must stay free beside the copy.

use super::*;

/// Runs a test with one member on a volume of its own.
fn on_a_volume(megabytes: u64, flags: &[String], test: impl AsyncFnOnce(&mut Cluster, &Image)) {
    let mut image = Image::new(Kind::Ext4, megabytes);
    let mut cluster = Cluster::start_at(&kelson_binary(), vec![setup(&image)], flags);
    run(test(&mut cluster, &image));
    drop(cluster);
    image.unmount();
}

async fn defragment(channel: Channel) -> Result<(), tonic::Status> {
    MaintenanceClient::new(channel).defragment(pb::DefragmentRequest {}).await.map(drop)
}

#[track_caller]
fn assert_no_room(outcome: Result<(), tonic::Status>) {
    let refusal = outcome.expect_err("the disk has no room for a copy");
    assert!(refusal.message().contains("no space left on device"), "{refusal}");
}

async fn files_bytes(cluster: &Cluster) -> u64 {
    calls::try_status(&cluster.channel(0)).await.expect("a status").db_size.unsigned_abs()
}

/// Leaves files of which two thirds are unused.
async fn fragment(cluster: &mut Cluster) {
    put_short_values(cluster, ["key", "key", "kept"]).await;
    // A stop takes a checkpoint. Rows that are deleted before their first one never reach the files.
    cluster.restart(0);
    delete_and_compact(cluster, true).await;
    let_it_check_its_space().await;
}

#[test]
fn the_copy_needs_no_room_for_deleted_data_even_on_a_full_disk() {
    on_a_volume(500, &[], async |cluster, image| {
        fragment(cluster).await;
        let before = files_bytes(cluster).await;
        assert!(before > 8 * MIB, "a copy of all {before} bytes must not fit");
        leave(image, 39 * MIB);
        defragment(cluster.channel(0)).await.expect("what is left fits");
        let after = files_bytes(cluster).await;
        assert!(after < before / 2, "{before} bytes have become {after}");
    });
}

#[test]
fn without_room_each_command_fails_and_the_member_starts() {
    let at_start = ["--bootstrap-defrag-threshold-megabytes=1".to_owned()];
    on_a_volume(200, &at_start, async |cluster, image| {
        fragment(cluster).await;
        let filler = leave(image, 12 * MIB);
        assert_no_room(defragment(cluster.channel(0)).await);
        // The checkpoint of a stop would free the unused space, and the start would skip its attempt.
        cluster.kill(0);
        cluster.start_member(0);
        let log = cluster.log(0);
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains("defragment")));
        let is_asked = |line: &&&str| line.contains("failed") && !line.contains("space/reclaim.rs");
        assert_eq!(lines.iter().filter(is_asked).count(), 2, "{lines:#?}");

        cluster.stop(0);
        std::fs::remove_file(filler).expect("remove the filler");
        leave(image, 12 * MIB);
        let dir = cluster.data_dir(0).display().to_string();
        let error = kelson(["defrag", "--data-dir", &dir]).failure(1);
        assert!(error.contains("Failed to defragment") && error.contains("no space"), "{error}");
        assert!(!error.contains("defragmented"), "{error}");
        cluster.start_member(0);
    });
}

#[test]
fn a_copy_is_given_up_if_the_disk_fills_meanwhile() {
    on_a_volume(700, &[], async |cluster, image| {
        for number in 0..100 {
            let request = request::put(number.to_string(), random_value(number, 1 << 20));
            KvClient::new(cluster.channel(0)).put(request).await.expect("there is room");
        }
        let generations = || {
            let state = std::fs::read_dir(cluster.data_dir(0).join("member/state"));
            state.expect("a state").flatten().filter(|entry| entry.path().is_dir()).count()
        };
        let call =
            eventually_async("the member is paused in the first half of a copy", async || {
                let before = free(&image.mount_point());
                let call = tokio::spawn(defragment(cluster.channel(0)));
                while generations() == 1 && !call.is_finished() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                cluster.pause(0);
                if generations() == 2 && free(&image.mount_point()) + 50 * MIB > before {
                    return Ok(call);
                }
                cluster.resume(0);
                Err(format!("{:?}", call.await))
            })
            .await;
        let filler = leave(image, 40 * MIB);
        cluster.resume(0);
        assert_no_room(call.await.expect("it does not panic"));
        assert_eq!(generations(), 1, "the copy is removed");
        has(cluster, 0, "99").await.expect("the member serves on");
        std::fs::remove_file(filler).expect("make room again");
        defragment(cluster.channel(0)).await.expect("there is room");
    });
}

#[test]
fn the_alarm_ends_once_the_disk_has_room_to_defragment() {
    // On so small a volume, the disk has no room for a copy before it is full.
    on_a_volume(128, &[SHORT_QUOTA.into()], async |cluster, image| {
        fill_with_short_values(cluster).await;
        let_it_check_its_space().await;
        let filler = leave(image, 12 * MIB);
        delete_and_compact(cluster, true).await;
        let_it_check_its_space().await;
        assert_no_room(defragment(cluster.channel(0)).await);
        put(cluster, 0, "new", 1).await.expect_err("the alarm stands");
        std::fs::remove_file(filler).expect("make room again");
        eventually_async("there is room again", async || put(cluster, 0, "new", 1).await).await;
    });
}
