//! Tests requests with all kinds of `:authority`, in all encodings of HPACK.

use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::wire::authority::tests::huffman_encode;
use crate::wire::frames::{self, PREFACE};

const REQUESTS: usize = 300;
const TABLE_BYTES: usize = 4096;
/// Targets as sent by real clients, and some valid authorities.
const AUTHORITIES: &[&str] = &[
    "#initially=[127.0.0.1:2379]",
    "#initially=[http://127.0.0.1:2379;http://127.0.0.1:2380]",
    "127.0.0.1:2379,127.0.0.1:2380",
    "http://127.0.0.1:2379",
    "%2Frun%2Fetcd.sock",
    "127.0.0.1:2379",
    "localhost",
];

/// HPACK encoder of a client, which chooses randomly between all valid encodings.
struct Encoder {
    random: StdRng,
    /// Dynamic table, newest entry first.
    table: VecDeque<(String, String)>,
    seen: Seen,
}

/// Counts of reached cases.
#[derive(Debug, Default)]
struct Seen {
    indexed_authorities: usize,
    dynamic_names: usize,
    evictions: usize,
    continuations: usize,
}

impl Encoder {
    fn field(&mut self, name: &str, value: &str) -> Vec<u8> {
        let is_authority = name == ":authority";
        let entry = self.table.iter().position(|(n, v)| n == name && v == value);
        if let Some(entry) = entry
            && self.random.random_ratio(3, 4)
        {
            self.seen.indexed_authorities += usize::from(is_authority);
            return integer(0x80, 7, 62 + entry);
        }

        let (first, bits) = *[(0x40, 6), (0, 4), (0x10, 4)]
            .choose(&mut self.random)
            .unwrap();
        let known = self.table.iter().position(|(n, _)| n == name);
        let mut bytes = match known {
            Some(entry) if self.random.random() => {
                self.seen.dynamic_names += usize::from(is_authority);
                integer(first, bits, 62 + entry)
            }
            _ if is_authority && self.random.random() => integer(first, bits, 1),
            _ => [integer(first, bits, 0), self.text(name)].concat(),
        };
        bytes.extend(self.text(value));

        if first == 0x40 {
            self.table.push_front((name.to_owned(), value.to_owned()));
            while self.table_bytes() > TABLE_BYTES {
                self.table.pop_back();
                self.seen.evictions += 1;
            }
        }
        bytes
    }

    fn table_bytes(&self) -> usize {
        self.table.iter().map(|(n, v)| 32 + n.len() + v.len()).sum()
    }

    fn text(&mut self, text: &str) -> Vec<u8> {
        let coded = huffman_encode(text.as_bytes());
        if coded.len() < text.len() && self.random.random() {
            return [integer(0x80, 7, coded.len()), coded].concat();
        }
        [integer(0, 7, text.len()), text.into()].concat()
    }

    /// Encodes a request as a random number of frames.
    fn request(&mut self, stream: u32, fields: &[(&str, &str)]) -> Vec<u8> {
        let block: Vec<u8> = fields
            .iter()
            .flat_map(|(name, value)| self.field(name, value))
            .collect();

        let mut cuts = vec![0, block.len()];
        for _ in 0..self.random.random_range(0..3) {
            cuts.push(self.random.random_range(0..=block.len()));
        }
        cuts.sort_unstable();
        self.seen.continuations += cuts.len() - 2;

        let mut bytes = Vec::new();
        for (number, cut) in cuts.windows(2).enumerate() {
            let fragment = &block[cut[0]..cut[1]];
            let end_headers = if number + 2 == cuts.len() {
                frames::FLAG_END_HEADERS
            } else {
                0
            };
            bytes.extend(match (number, self.random.random_range(0..3)) {
                (0, 0) => frame(1, end_headers | 1, stream, fragment),
                // HEADERS frame with two bytes of padding.
                (0, 1) => frame(
                    1,
                    end_headers | 1 | 8,
                    stream,
                    &[&[2], fragment, &[0, 0]].concat(),
                ),
                // HEADERS frame with a priority.
                (0, _) => frame(
                    1,
                    end_headers | 1 | 0x20,
                    stream,
                    &[&[0, 0, 0, 0, 16], fragment].concat(),
                ),
                _ => frame(frames::CONTINUATION, end_headers, stream, fragment),
            });
        }
        bytes
    }
}

fn integer(first: u8, bits: u32, value: usize) -> Vec<u8> {
    let mask = (1 << bits) - 1;
    let Some(mut rest) = value.checked_sub(mask) else {
        return vec![first | value as u8];
    };
    let mut bytes = vec![first | mask as u8];
    while rest >= 0x80 {
        bytes.push(0x80 | rest as u8);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
    [&length[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[tokio::test]
async fn requests_with_any_authority_arrive_as_they_were_sent() {
    let (arrived, mut arrivals) = mpsc::unbounded_channel();
    let harness = Harness::new(app(move |request: Request<Body>| {
        let note = request.headers()["x-note"].to_str().unwrap().to_owned();
        arrived
            .send((request.uri().path().to_owned(), note))
            .unwrap();
        async { unary_ok() }
    }));

    let mut seen = Seen::default();
    for seed in 0..10 {
        let mut encoder = Encoder {
            random: StdRng::seed_from_u64(seed),
            table: VecDeque::new(),
            seen,
        };
        let (mut responses, mut client) = tokio::io::split(harness.pipe());
        let reading = tokio::spawn(async move { responses.read_to_end(&mut Vec::new()).await });
        client
            .write_all(&[PREFACE, &frame(4, 0, 0, &[])].concat())
            .await
            .unwrap();

        for number in 0..REQUESTS {
            let path = format!("/{number}");
            let note = "abcdefgh-0123456789#[]~^{"[..encoder.random.random_range(1..25)]
                .repeat(encoder.random.random_range(1..8));
            let authority = *AUTHORITIES.choose(&mut encoder.random).unwrap();
            let fields = [
                (":method", "POST"),
                (":scheme", "http"),
                (":authority", authority),
                (":path", &path),
                ("content-type", "application/grpc"),
                ("x-note", &note),
            ];

            let bytes = encoder.request(number as u32 * 2 + 1, &fields);
            let (now, later) = bytes.split_at(encoder.random.random_range(0..bytes.len()));
            client.write_all(now).await.unwrap();
            tokio::task::yield_now().await;
            client.write_all(later).await.unwrap();

            let arrival = tokio::time::timeout(Duration::from_secs(60), arrivals.recv())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(arrival, (path, note), "seed {seed}, {authority}");
        }

        assert!(!reading.is_finished());
        seen = encoder.seen;
    }

    let Seen {
        indexed_authorities,
        dynamic_names,
        evictions,
        continuations,
    } = seen;
    assert!(
        [indexed_authorities, dynamic_names, evictions, continuations]
            .iter()
            .all(|n| *n > 50),
        "{seen:?}"
    );
}
