//! Plain names for rows and their figures, which the page uses in place of the benchmark's own.

/// The rows that the page shows, with their names there.
#[rustfmt::skip]
const LOADS: &[(&str, &str)] = &[
    ("kwok", "Kubernetes with 1,000 nodes"),
    ("kubernetes", "Model of 5,000 nodes"),
    ("put-1", "Put, one client"),
    ("put-100", "Put, 100 clients"),
    ("cluster-put-100", "Put, three members"),
    ("put-steady", "Steady puts"),
    ("uncached", "Reading a store of 450 MB"),
    ("scattered", "Scattered reads of 150,000 keys"),
    ("megabytes", "Get of 1 MB"),
    ("leases", "Renewing 600 leases, members 20 ms apart"),
    ("fleet", "5,000 agents"),
    ("fleet-single", "Single events for 5,000 agents"),
    ("fleet-go", "Single events for 2,000 agents in Go"),
    ("fleet-relays", "5,000 agents behind two relays"),
    ("fanout-key", "1,000 watchers of a key"),
    ("fanout-frames", "1,000 watchers of a key, with a frame for each response"),
    ("fanout-range", "10,000 watchers at full load"),
    ("fanout-streams", "100 streams"),
    ("fanout-streams-1000", "1,000 streams of one connection"),
    ("fanout-connections", "1,000 streams"),
    ("watchers", "200,000 watchers"),
    ("catchup", "Replay of 20,000 revisions"),
    ("catchup-far", "Replay of 200,000 revisions"),
    ("resume", "Watchers that resume"),
    ("cloud", "Cloud disk"),
    ("stall-500", "Syncs of 500 ms"),
    ("stall-800", "Syncs of 800 ms"),
    ("far-flood", "Flood, members 80 ms apart"),
    ("far-puts", "Put, members 80 ms apart"),
    ("far-snapshot", "Snapshot of 100 MB, 80 ms away"),
    ("far-client", "Put of 1 MB, 80 ms away"),
    ("backlog", "Leader of a returning follower"),
    ("store", "A million keys"),
    ("store-machine", "A million values of 1 KiB"),
    ("store-hash", "HashKV and compactions of 150,000 keys"),
    ("store-crowded", "Backup and new member on a busy core"),
    ("store-lists", "2,000 lists by Go's client"),
];

/// Parts of the names of figures, with their replacements. They are applied in this order.
const WORDS: &[(&str, &str)] = &[
    ("server RSS at the end, with", "memory with"),
    ("server RSS", "memory"),
    ("RSS", "memory"),
    ("server CPUs", "CPU"),
    ("server CPU", "CPU"),
    (", burst/leases", ""),
    (", uncached/megabytes", ""),
    ("uncached/hash", "HashKV"),
    ("uncached/", ""),
    (", from memory", " in a replay from memory"),
    (", from disk", " in a replay from disk"),
    ("progress", "progress request"),
];

/// Endings of the names of latencies, with what the page calls them.
const PERCENTILES: &[(&str, &str)] = &[
    (" p50", "median"),
    (" p90", "p90"),
    (" p99", "p99"),
    (" p99.9", "p99.9"),
    (" max", "longest"),
];

/// Returns the plain name of a row, if the page shows it.
pub(super) fn of_load(row: &str) -> Option<&'static str> {
    let (_, name) = LOADS.iter().find(|(known, _)| *known == row)?;
    Some(name)
}

/// Returns the plain name of a figure, such as "median latency of puts" for "put p50".
pub(super) fn of_figure(name: &str) -> String {
    let name = WORDS.iter().fold(name.to_owned(), |name, (word, plain)| {
        name.replace(word, plain)
    });
    let parts: Vec<_> = name.split(", ").map(spell_out_percentile).collect();
    parts.join(", ")
}

fn spell_out_percentile(part: &str) -> String {
    for (ending, percentile) in PERCENTILES {
        if let Some(calls) = part.strip_suffix(ending) {
            // In "backup: put p99", the step stays in front.
            let (step, call) = calls.split_at(calls.find(": ").map_or(0, |colon| colon + 2));
            return format!("{step}{percentile} latency of {call}s");
        }
    }
    part.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::CONTENTS;

    #[test]
    fn exactly_the_rows_of_the_page_have_plain_names() {
        let mut shown: Vec<_> = CONTENTS.iter().map(|line| line.0).collect();
        let mut named: Vec<_> = LOADS.iter().map(|load| load.0).collect();
        shown.sort_unstable();
        shown.dedup();
        named.sort_unstable();
        assert_eq!(named, shown);
    }

    #[test]
    fn figures_are_spelled_out() {
        for (name, plain) in [
            (
                "put p99.9, at full load",
                "p99.9 latency of puts, at full load",
            ),
            ("backup: put p50", "backup: median latency of puts"),
            ("server CPU, uncached/hash", "CPU, HashKV"),
            (
                "puts per second with a p99 under 1 s",
                "puts per second with a p99 under 1 s",
            ),
        ] {
            assert_eq!(of_figure(name), plain);
        }
    }
}
