//! Checks the exact output of each format.

use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::introspectionpb::{Coverage, CoveredMember, Stream, Totals};

use super::*;

/// Returns three watchers: one that is blocked, one that catches up, and one that is synced.
fn response() -> WatchersResponse {
    let stream = |id, peer: &str, user_agent: &str| Stream {
        id,
        peer: peer.into(),
        user_agent: user_agent.into(),
        opened_unix_ms: 1_700_000_000_000,
        watchers: 1,
        ..Stream::default()
    };
    let synced = WatcherState::Synced;
    let unsynced = WatcherState::Unsynced;
    let blocked = WatcherState::Blocked;

    WatchersResponse {
        header: Some(ResponseHeader {
            cluster_id: 1,
            member_id: 2,
            revision: 1000,
            raft_term: 2,
            epoch: 0,
        }),
        now_unix_ms: 1_700_000_090_000,
        totals: Some(Totals {
            streams: 3,
            synced: 1,
            unsynced: 1,
            blocked: 1,
            matching: 3,
            slowest_lag_revisions: 900,
            slowest_lag_ms: 75_300,
            held_bytes: 8_400_000,
            compact_revision: 7,
        }),
        watchers: vec![
            Watcher {
                stream_id: 12,
                watch_id: -1,
                key: "/registry/pods/".into(),
                range_end: "/registry/pods0".into(),
                state: unsynced.into(),
                next_revision: 101,
                lag_revisions: 900,
                lag_ms: 4_250,
                behind_since_unix_ms: 1_700_000_085_750,
                events: 20_000,
                bytes: 5_300_000,
                prev_kv: true,
                progress_notify: true,
                ..Watcher::default()
            },
            Watcher {
                stream_id: 3,
                watch_id: 7,
                key: "a\0".into(),
                range_end: "b".into(),
                state: blocked.into(),
                next_revision: 990,
                lag_revisions: 11,
                lag_ms: 75_300,
                behind_since_unix_ms: 1_700_000_014_700,
                events: 5,
                bytes: 70,
                ..Watcher::default()
            },
            Watcher {
                stream_id: 4,
                key: "single".into(),
                state: synced.into(),
                next_revision: 1001,
                fragment: true,
                ..Watcher::default()
            },
        ],
        streams: vec![
            Stream {
                blocked: 1,
                next_revision: 990,
                lag_revisions: 11,
                lag_ms: 75_300,
                behind_since_unix_ms: 1_700_000_014_700,
                events: 5,
                bytes: 70,
                held_bytes: 65_536,
                user: "ada".into(),
                ..stream(3, "10.0.0.9:40112", "tonic/0.14.2")
            },
            Stream {
                synced: 1,
                next_revision: 1001,
                ..stream(4, "[::1]:5", "")
            },
            Stream {
                unsynced: 1,
                next_revision: 101,
                lag_revisions: 900,
                lag_ms: 4_250,
                behind_since_unix_ms: 1_700_000_085_750,
                events: 20_000,
                bytes: 5_300_000,
                ..stream(
                    12,
                    "10.0.0.7:51034",
                    "kube-apiserver/v1.35.0 (linux/amd64) kubernetes",
                )
            },
        ],
        coverage: None,
    }
}

fn shown(format: OutputFormat, list: &WatcherList) -> String {
    String::from_utf8(Printer { format, hex: false }.watchers(list)).unwrap()
}

const SUMMARY: &str = "revision 1000, compacted 7; streams 3; watchers 3 (synced 1, unsynced 1, blocked 1), matching 3; \
                       slowest 900 revisions and 1m15s behind; 8 MiB held\n";
const NOTE: &str = "Synced means sent: the server can't see what a client has read or applied.\n";

#[test]
fn formats_watchers_as_tables() {
    let expected = "\
┌────────┬────────────────┬───────────────────────────┬──────┬────┬──────────────────────┬──────────┬─────┬────────┬──────┬────────┬─────────┬─────────────────────────┐
│ STREAM │      PEER      │          CLIENT           │ USER │ ID │        RANGE         │  STATE   │ LAG │ BEHIND │ NEXT │ EVENTS │  BYTES  │         OPTIONS         │
├────────┼────────────────┼───────────────────────────┼──────┼────┼──────────────────────┼──────────┼─────┼────────┼──────┼────────┼─────────┼─────────────────────────┤
│     12 │ 10.0.0.7:51034 │ kube-apiserver/v1.35.0 (… │    - │ -1 │ \"/registry/pods/\"... │ unsynced │ 900 │   4.2s │  101 │  20000 │ 5.1 MiB │ prev-kv,progress-notify │
│      3 │ 10.0.0.9:40112 │              tonic/0.14.2 │  ada │  7 │       [\"a\\x00\", \"b\") │  blocked │  11 │  1m15s │  990 │      5 │    70 B │                       - │
│      4 │        [::1]:5 │                         - │    - │  0 │             \"single\" │   synced │   0 │      - │ 1001 │      0 │     0 B │                fragment │
└────────┴────────────────┴───────────────────────────┴──────┴────┴──────────────────────┴──────────┴─────┴────────┴──────┴────────┴─────────┴─────────────────────────┘
";
    assert_eq!(
        shown(
            OutputFormat::Table,
            &WatcherList::first(response(), WatcherRows::Watchers)
        ),
        format!("{SUMMARY}{expected}{NOTE}")
    );
}

#[test]
fn formats_watchers_as_text() {
    let expected = "
STREAM  PEER            CLIENT                     USER  ID  RANGE                 STATE     LAG  BEHIND  NEXT  EVENTS    BYTES  OPTIONS
    12  10.0.0.7:51034  kube-apiserver/v1.35.0 (…  -     -1  \"/registry/pods/\"...  unsynced  900    4.2s   101   20000  5.1 MiB  prev-kv,progress-notify
     3  10.0.0.9:40112  tonic/0.14.2               ada    7  [\"a\\x00\", \"b\")        blocked    11   1m15s   990       5     70 B  -
     4  [::1]:5         -                          -      0  \"single\"              synced      0       -  1001       0      0 B  fragment
";
    assert_eq!(
        shown(
            OutputFormat::Simple,
            &WatcherList::first(response(), WatcherRows::Watchers)
        ),
        format!("{SUMMARY}{expected}{NOTE}")
    );

    let expected = "
STREAM  PEER            CLIENT                     USER    AGE  WATCHERS  SYNCED  UNSYNCED  BLOCKED  LAG  BEHIND  EVENTS    BYTES    HELD
     3  10.0.0.9:40112  tonic/0.14.2               ada   1m30s         1       0         0        1   11   1m15s       5     70 B  64 KiB
     4  [::1]:5         -                          -     1m30s         1       1         0        0    0       -       0      0 B     0 B
    12  10.0.0.7:51034  kube-apiserver/v1.35.0 (…  -     1m30s         1       0         1        0  900    4.2s   20000  5.1 MiB     0 B
";
    let mut streams = response();
    for stream in &mut streams.streams {
        stream.matching = 1;
    }
    assert_eq!(
        shown(
            OutputFormat::Simple,
            &WatcherList::first(streams, WatcherRows::Streams)
        ),
        format!("{SUMMARY}{expected}{NOTE}")
    );
}

#[test]
fn a_cluster_shows_members_and_what_is_missing() {
    let mut response = response();
    let member = |id, name: &str, error: &str| CoveredMember {
        id,
        name: name.into(),
        error: error.into(),
        truncated: false,
    };
    let members = vec![
        member(0, "a", ""),
        member(1, "b", ""),
        member(2, "c", "no response"),
    ];
    response.coverage = Some(Coverage {
        members,
        is_relay: false,
    });

    // Both members have a stream 12.
    response.watchers.truncate(2);
    response.watchers[1].member_id = 1;
    response.watchers[1].stream_id = 12;
    response.streams[0].member_id = 1;
    response.streams[0].id = 12;

    let text = shown(
        OutputFormat::Simple,
        &WatcherList::first(response, WatcherRows::Watchers),
    );
    let lines: Vec<_> = text.lines().skip(2).collect();
    let starts = [
        "MEMBER  STREAM  PEER            CLIENT ",
        "a           12  10.0.0.7:51034  kube-apiserver",
        "b           12  10.0.0.9:40112  tonic",
        "Watchers that are not listed: 1.",
        "The watchers of member c are missing: no response.",
        "Synced means sent",
    ];
    assert!(
        lines.len() == 6
            && lines
                .iter()
                .zip(starts)
                .all(|(line, start)| line.starts_with(start)),
        "{text}"
    );
}

#[test]
fn the_summary_does_not_speak_for_a_missing_member() {
    let member = |error: &str| CoveredMember {
        error: error.into(),
        ..CoveredMember::default()
    };
    let line = |members| {
        let coverage = Some(Coverage {
            members,
            is_relay: false,
        });
        summary(&WatchersResponse {
            coverage,
            ..WatchersResponse::default()
        })
    };

    let partial = line(vec![member(""), member(""), member("no response")]);
    assert!(
        partial.contains("; only 2 of 3 members: streams 0;"),
        "{partial}"
    );
    assert!(
        partial.contains("; all events sent there, unknown elsewhere;"),
        "{partial}"
    );

    let whole = line(vec![member(""), member("")]);
    assert!(
        whole.contains("; streams 0;") && whole.contains("; all events sent;"),
        "{whole}"
    );
}

#[test]
fn an_unknown_lag_is_not_shown_as_none() {
    let mut response = response();
    response.watchers[0].lag_ms = 0;
    response.watchers[0].behind_since_unix_ms = 0;

    let text = shown(
        OutputFormat::Simple,
        &WatcherList::first(response, WatcherRows::Watchers),
    );
    assert!(text.contains("unsynced  900       ?"), "{text}");
}

#[test]
fn formats_watchers_as_json() {
    let mut response = response();
    response.watchers.truncate(2);
    response.watchers.remove(0);
    response.streams.truncate(1);
    let expected = r#"{"header":{"cluster_id":1,"member_id":2,"revision":1000,"raft_term":2},"now_unix_ms":1700000090000,"totals":{"streams":3,"synced":1,"unsynced":1,"blocked":1,"matching":3,"slowest_lag_revisions":900,"slowest_lag_ms":75300,"held_bytes":8400000,"compact_revision":7},"watchers":[{"stream_id":3,"watch_id":7,"key":"YQA=","range_end":"Yg==","state":"blocked","next_revision":990,"lag_revisions":11,"lag_ms":75300,"behind_since_unix_ms":1700000014700,"events":5,"bytes":70}],"streams":[{"id":3,"peer":"10.0.0.9:40112","user_agent":"tonic/0.14.2","opened_unix_ms":1700000000000,"watchers":1,"synced":0,"unsynced":0,"blocked":1,"next_revision":990,"lag_revisions":11,"lag_ms":75300,"behind_since_unix_ms":1700000014700,"events":5,"bytes":70,"held_bytes":65536,"user":"ada"}]}"#;
    assert_eq!(
        shown(
            OutputFormat::Json,
            &WatcherList::first(response, WatcherRows::Watchers)
        ),
        format!("{expected}\n")
    );
}

/// The two lists are two seconds apart.
#[test]
fn rates_are_computed_between_two_surveys() {
    let first = WatcherList::next(response(), WatcherRows::Watchers, None);
    let text = shown(OutputFormat::Simple, &first);
    assert!(
        text.contains("EVENTS/S") && text.contains("    -        -"),
        "no rates yet: {text}"
    );

    let mut later = response();
    later.now_unix_ms += 2_000;
    later.watchers[0].events += 5_000;
    later.watchers[0].bytes += 40_000;
    // A different watcher has replaced the third one.
    later.watchers[2].watch_id = 1;
    later.streams[2].events += 10;

    let list = WatcherList::next(later, WatcherRows::Watchers, Some(first));
    let rates = list.rates.as_ref().unwrap();
    let cells = |(member, stream, watcher)| rate_cells(rates.get(&(member, stream, Some(watcher))));
    assert_eq!(cells((0, 12, -1)), ["2500", "20 KiB"]);
    assert_eq!(cells((0, 3, 7)), ["0", "0 B"]);
    assert_eq!(cells((0, 4, 1)), ["-", "-"]);
    assert_eq!(rate_cells(rates.get(&(0, 12, None))), ["5", "0 B"]);
}

#[test]
fn ranges_are_shown_by_their_meaning() {
    let range = |key: &[u8], end: &[u8]| {
        let printer = Printer {
            format: OutputFormat::Simple,
            hex: false,
        };
        printer.range(&Watcher {
            key: key.to_vec().into(),
            range_end: end.to_vec().into(),
            ..Watcher::default()
        })
    };

    assert_eq!(range(b"a", b""), "\"a\"");
    assert_eq!(range(b"a/", b"a0"), "\"a/\"...");
    assert_eq!(range(b"a", b"c"), "[\"a\", \"c\")");
    assert_eq!(range(b"a", b"\0"), "[\"a\", ..)");
    assert_eq!(range(b"\0", b"\0"), "all keys");
    assert_eq!(
        range(b"\x1b[31m\n", b""),
        "\"\\x1b[31m\\n\"",
        "no control characters"
    );
    assert_eq!(range(&[b'k'; 500], b"").chars().count(), MAX_KEY_CHARS + 1);
}

#[test]
fn longer_times_have_lower_precision() {
    let times = [
        0,
        7,
        1_000,
        4_250,
        59_999,
        60_000,
        3_599_000,
        3_600_000,
        100_000_000,
    ];
    assert_eq!(
        times.map(age),
        [
            "-", "7ms", "1.0s", "4.2s", "59.9s", "1m00s", "59m59s", "1h00m", "27h46m"
        ]
    );
}
