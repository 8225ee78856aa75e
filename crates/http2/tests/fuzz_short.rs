//! Runs the fuzz targets `http2_frames` and `http2_calls` on random input for a limited time.
//!
//! `KELSON_FUZZ_SECONDS` sets the time, `KELSON_FUZZ_SEED` repeats one seed.

mod bodies;

use std::time::{Duration, Instant};

use kelson_http2::frame::{flag, kind, put_header};

/// Runs `test` on one seed after the other. Returns the sum of its results.
fn on_seeds(test: impl Fn(&mut fastrand::Rng) -> usize) -> usize {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let only = number("KELSON_FUZZ_SEED");
    let until = Instant::now() + Duration::from_secs(number("KELSON_FUZZ_SECONDS").unwrap_or(4));
    let mut seed = only.unwrap_or(0);
    let mut sum = 0;
    loop {
        let failure = Failure(seed);
        sum += test(&mut fastrand::Rng::with_seed(seed));
        drop(failure);
        if only.is_some() || Instant::now() >= until {
            println!("up to seed {seed}: {sum}");
            return sum;
        }
        seed += 1;
    }
}

/// Prints the seed if the test panics.
struct Failure(u64);

impl Drop for Failure {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed; repeat with KELSON_FUZZ_SEED={}", self.0);
        }
    }
}

/// Frames of a client, often damaged.
fn some_frames(random: &mut fastrand::Rng) -> Vec<u8> {
    // POST, http, / and sometimes a field that enters the table or names an entry of it.
    const HEADS: [&[u8]; 5] = [
        &[0x83, 0x86, 0x84],
        &[0x83, 0x86, 0x84, 0x40, 1, b'a', 1, b'b'],
        &[0x83, 0x86, 0x84, 0xbe],
        &[0x20, 0x83, 0x86, 0x84, 0x0f, 0x0d, 1, b'5'],
        &[0x40, 1, b'a', 1, b'b'],
    ];
    let mut sent = vec![random.u8(..)];
    let mut newest = 1;
    for _ in 0..random.usize(..200) {
        let stream = if random.bool() { newest } else { random.u32(..newest + 2) };
        let start = sent.len();
        let kind = [0, 0, 1, 1, 1, 1, 1, 2, 3, 4, 6, 8, 8, 8, 9][random.usize(..15)];
        let number = (1u32 << random.u32(..32)).to_be_bytes();
        let (stream, payload) = match kind {
            kind::HEADERS | kind::CONTINUATION => {
                newest += 2 * u32::from(random.bool());
                (newest, HEADS[random.usize(..HEADS.len())].to_vec())
            }
            kind::DATA => (stream | 1, vec![0; random.usize(..2000)]),
            kind::PRIORITY => (stream, vec![9; 5]),
            kind::SETTINGS => {
                (0, [&[0, random.u8(1..8)][..], &number].concat().repeat(random.usize(..3)))
            }
            kind::PING => (0, vec![0; 8]),
            kind::WINDOW_UPDATE if random.bool() => (0, number.to_vec()),
            _ => (stream, number.to_vec()),
        };
        let flags = match kind {
            kind::SETTINGS | kind::PING => 0,
            _ if random.u8(..20) == 0 => random.u8(..),
            kind::DATA => u8::from(random.bool()),
            _ => flag::END_HEADERS | u8::from(random.bool()),
        };
        put_header(&mut sent, payload.len(), kind, flags, stream);
        sent.extend(payload);
        if random.u8(..100) == 0 {
            let at = random.usize(start..sent.len());
            sent[at] = random.u8(..);
        }
    }
    sent
}

#[test]
fn no_client_breaks_the_server() {
    let requests = on_seeds(|random| bodies::frames::frames(&some_frames(random)));
    assert!(requests > 100, "hardly any request arrives");
}

#[test]
fn every_response_to_h2_arrives_whole() {
    let answered = on_seeds(|random| {
        let input: Vec<u8> = (0..random.usize(..1000)).map(|_| random.u8(..)).collect();
        bodies::calls::calls(&input)
    });
    assert!(answered > 100, "hardly any call is answered");
}
