//! Kills a member with SIGKILL at varying moments during concurrent writes: no acknowledged write
//! is lost, nothing appears that was not written, and the history stays complete.
//! `KELSON_CRASH_ROUNDS` sets the number of rounds, which is 200 by default.

use std::time::Duration;

use kelson_testkit::ledger::Ledger;
use kelson_tests::tools::env_number;
use kelson_tests::{runtime, start};

#[test]
fn every_acknowledged_write_survives_kill_9() {
    let rounds: u64 = env_number("KELSON_CRASH_ROUNDS").unwrap_or(200);
    let runtime = runtime();
    // Checkpoints are written every 20 ms instead of every second. A kill then often interrupts
    // one, and a restart needs both the state and the log.
    let mut server = start::member(&["--backend-batch-interval=20ms"]);
    let mut ledger = Ledger::with_real_sizes();
    for round in 0..rounds {
        let endpoint = server.endpoint();
        runtime.block_on(async {
            let load = ledger.start(&endpoint, 8);
            // The delay depends only on the round, so that it is the same in every run.
            let millis = 20 + (round.wrapping_mul(2_654_435_761) >> 7) % 180;
            tokio::time::sleep(Duration::from_millis(millis)).await;
            server.kill();
            ledger.finish(load).await;
        });
        server.spawn();
        // Each check reads the whole history, which keeps growing. Checking every tenth round saves
        // time.
        if round % 10 == 9 || round + 1 == rounds {
            let verdict = runtime.block_on(ledger.check(&server.endpoint()));
            verdict.unwrap_or_else(|violation| panic!("round {round}: {violation}"));
        }
    }
    println!("{rounds} kills, {} acknowledged writes, all there", ledger.acknowledged());
    assert!(ledger.acknowledged() > rounds as usize, "the writers hardly wrote");
}
