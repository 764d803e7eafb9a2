//! Tests of clients that cancel calls before the server has read them.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::wire::frames::{HEADER_LEN, HEADERS, PREFACE};

const RST_STREAM: u8 = 3;
const SETTINGS_FRAME: u8 = 4;
const GOAWAY: u8 = 7;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Sends this many calls, each with its reset, and then one without. Returns whether the last one gets a response.
async fn is_served_after_resets(count: u32) -> bool {
    // A complete `GET /`, with three entries of HPACK's static table.
    let call = |stream| frame(HEADERS, 5, stream, &[0x82, 0x84, 0x86]);
    let last = 2 * count + 1;

    let mut sent = [PREFACE, &frame(SETTINGS_FRAME, 0, 0, &[])].concat();
    for stream in (1..last).step_by(2) {
        sent.extend(call(stream));
        sent.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
    }
    sent.extend(call(last));

    let harness = Harness::new(app(|_| async { unary_ok() }));
    let (mut reader, mut writer) = tokio::io::split(harness.pipe());
    let receive = async {
        loop {
            let mut head = [0; HEADER_LEN];
            reader.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            reader.read_exact(&mut payload).await.unwrap();

            match head[3] {
                GOAWAY => return false,
                HEADERS if head[5..] == last.to_be_bytes() => return true,
                _ => {}
            }
        }
    };
    // The server may close the connection before all is sent.
    tokio::join!(writer.write_all(&sent), receive).1
}

#[tokio::test(start_paused = true)]
async fn calls_that_timed_out_during_a_pause_cost_no_connection() {
    assert!(is_served_after_resets(20_000).await);
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_resets_ends_its_connection() {
    assert!(!is_served_after_resets(110_000).await);
}
