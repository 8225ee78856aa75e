//! Tests of the events that a watcher receives while it or another watcher on its stream falls
//! behind.

use super::*;

#[tokio::test]
async fn a_quiet_watcher_survives_the_compaction_that_ends_its_busy_neighbor() {
    let world = World::new(2, Tuning { queue_len: 4, ..Tuning::default() });
    let mut client = world.client();
    created(&mut client, create("busy", "")).await;
    created(&mut client, create("quiet", "")).await;
    client.until_progress(1).await;
    for _ in 0..20 {
        let revision = world.model.put("busy", "");
        tokio::time::sleep(Duration::from_millis(1)).await;
        world.model.compact(revision);
    }
    let responses = client.until_progress(21).await;
    assert_eq!(
        Vec::from_iter(responses.iter().filter(|it| it.canceled).map(|it| it.watch_id)),
        [0]
    );
    let revision = world.model.put("quiet", "");
    assert_eq!(brief(&client.next().await), [("quiet".into(), revision)]);
}

#[tokio::test]
async fn a_watcher_whose_history_was_read_survives_a_compaction_while_its_stream_is_parked() {
    let world = World::new(2, Tuning::default());
    let mut client = world.client();
    let old = world.model.put("quiet", "");
    created(&mut client, from("quiet", "", old)).await;
    assert!(client.poll().is_none(), "the read of history has only begun");
    tokio::time::sleep(Duration::from_millis(500)).await;
    for _ in 0..5 {
        let revision = world.model.put("other", "");
        tokio::time::sleep(Duration::from_millis(1)).await;
        world.model.compact(revision);
    }
    assert_eq!(brief(&client.next().await), [("quiet".into(), old)]);
    let revision = world.model.put("quiet", "");
    assert_eq!(brief(&client.next().await), [("quiet".into(), revision)]);
}

#[tokio::test]
async fn a_parked_stream_is_charged_for_the_whole_revisions_that_it_keeps() {
    let world = World::new(100, Tuning { queue_bytes: 100_000, ..Tuning::default() });
    let mut client = world.client();
    created(&mut client, create("watched", "")).await;
    client.until_progress(1).await;
    let value = "v".repeat(15_000);
    for _ in 0..3 {
        world.model.apply(&[("watched", Some(&value.repeat(2))), ("unwatched", Some(&value))]);
        world.model.apply(&[("watched", None), ("unwatched", None)]);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(world.hub.stats().streams_overflowed(), 1);
    assert_eq!(client.until_progress(7).await.iter().flat_map(brief).count(), 6);
}

#[tokio::test]
async fn a_watcher_of_small_events_stays_live_when_its_neighbor_on_the_stream_falls_behind() {
    let world = World::new(2, Tuning { queue_len: 50, queue_bytes: 100_000, ..Tuning::default() });
    let mut client = world.client();
    created(&mut client, create("large", "")).await;
    created(&mut client, create("small", "")).await;
    client.until_progress(1).await;
    let large = "v".repeat(60_000);
    for _ in 0..10 {
        world.model.apply(&[("large", Some(&large)), ("small", Some("v"))]);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    world.model.compact(world.model.put("other", ""));
    let responses = client.until_progress(12).await;
    let of_small = responses.iter().filter(|it| it.watch_id == 1);
    assert_eq!(of_small.flat_map(brief).count(), 10);
}

/// The large values belong to other keys of the same revision, or are previous values that the
/// watcher has not requested.
#[tokio::test]
async fn a_watcher_that_is_a_few_small_events_behind_survives_a_compaction() {
    let world = World::new(1000, Tuning { queue_bytes: 100_000, ..Tuning::default() });
    let large = "v".repeat(60_000);
    let requests = [
        WatchCreateRequest { prev_kv: true, ..create("small", "") },
        WatchCreateRequest { filters: vec![0], ..create("large", "") },
    ];
    let mut clients = Vec::new();
    for request in requests {
        let mut client = world.client();
        created(&mut client, request.clone()).await;
        client.until_progress(1).await;
        clients.push((client, request));
    }
    for _ in 0..20 {
        world.model.apply(&[("small", Some("v")), ("large", Some(&large))]);
        world.model.apply(&[("large", None), ("small", Some("w"))]);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    world.model.compact(41);
    for (mut client, request) in clients {
        let events = client.until_progress(41).await.into_iter().flat_map(|it| it.events);
        assert!(events.eq(world.model.expected(&request, 2)));
    }
    assert_eq!(world.hub.stats().streams_overflowed(), 0);
}

#[tokio::test]
async fn each_watcher_gets_its_part_of_a_large_revision_in_order() {
    let mut world = World::new(10, Tuning::default());
    world.options.fragment_bytes = 3000;
    let keys = Vec::from_iter((0..1500).map(|n| format!("{:04}", (n + 700) % 1500)));
    for value in [Some("v"), None] {
        for (key, end, prev_kv) in [("0", "2", true), ("0100", "1300", false), ("0777", "", true)] {
            let from =
                world.model.apply(&Vec::from_iter(keys.iter().map(|it| (&it[..], Some("old")))))
                    + 1;
            let mut client = world.client();
            let request = WatchCreateRequest { prev_kv, fragment: true, ..create(key, end) };
            created(&mut client, request.clone()).await;
            world.model.apply(&Vec::from_iter(keys.iter().map(|it| (&it[..], value))));
            let responses = client.until_progress(from).await;
            assert!(responses.iter().all(|it| kelson_api::Message::encoded_len(it) < 3000));
            let events = Vec::from_iter(responses.into_iter().flat_map(|it| it.events));
            assert!(events == world.model.expected(&request, from), "{key}");
        }
    }
}
