//! Volumes that have room for their values once, but not twice.

use super::*;

async fn put_random_values(cluster: &Cluster, member: usize, count: u64) {
    for number in 0..count {
        let request = request::put(number.to_string(), random_value(number, 1 << 20));
        let ask = || async { KvClient::new(cluster.channel(member)).put(request.clone()).await };
        eventually_async("there is room", async || once_healthy(ask).await).await;
    }
}

#[test]
fn values_that_a_put_keeps_count_like_new_ones() {
    let mut image = Image::new(Kind::Ext4, 200);
    let flags = ["--memory-limit=192MiB".to_owned()];
    let cluster = Cluster::start_at(&kelson_binary(), vec![setup(&image)], &flags);
    run(async {
        put_random_values(&cluster, 0, 80).await;
        let keep = |count: u64| {
            let put = |number: u64| pb::PutRequest {
                ignore_value: true,
                ..request::put(number.to_string(), "")
            };
            request::txn((0..count).map(put).map(pb::request_op::Request::RequestPut))
        };
        let mut kv = KvClient::new(cluster.channel(0));
        let refusal = kv.txn(keep(80)).await.expect_err("they do not fit twice");
        assert_eq!(refusal.message(), "etcdserver: request is too large");
        kv.txn(keep(3)).await.expect("a few fit, and no alarm is raised");
    });
    drop(cluster);
    image.unmount();
}

#[test]
fn a_member_without_room_for_two_states_keeps_its_own_until_it_has_that() {
    let mut image = Image::new(Kind::Ext4, 500);
    let filler = image.mount_point().join("filler");
    let setups = vec![MemberSetup::default(), MemberSetup::default(), setup(&image)];
    let flags =
        ["--snapshot-catchup-entries=10", "--backend-batch-interval=100ms"].map(str::to_owned);
    let mut cluster = Cluster::start_at(&kelson_binary(), setups, &flags);
    run(async {
        put_random_values(&cluster, 0, 90).await;
        eventually_async("it has the values", async || has(&cluster, 2, "89").await).await;
        cluster.stop(2);
        // The log is kept for a member as long as it is smaller than the state.
        for _ in 0..3 {
            put_random_values(&cluster, 0, 90).await;
            let mut kv = KvClient::new(cluster.channel(0));
            let revision = calls::try_put(&cluster.channel(0), request::put("missed", ""))
                .await
                .expect("a put");
            kv.compact(pb::CompactionRequest { revision, physical: true })
                .await
                .expect("a compaction");
        }
        let free =
            kelson_storage::DiskSpace::of(&image.mount_point()).expect("it is mounted").free_bytes;
        let file = std::fs::File::create(&filler).expect("creates");
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, free - (80 << 20))
            .expect("fills");
        cluster.spawn(2);
        cluster.wait_for_log(2, "MiB more on its disk to catch up");
        let kept = kelson_tests::tools::bytes_below(&cluster.data_dir(2).join("member/state"));
        assert!(kept >= 90 << 20, "{kept}");
        std::fs::remove_file(&filler).expect("removes");
        eventually_async("it has caught up", async || has(&cluster, 2, "missed").await).await;
        put(&cluster, 0, "later", 1).await.expect("a put");
        eventually_async("it follows", async || has(&cluster, 2, "later").await).await;
    });
    drop(cluster);
    image.unmount();
}
