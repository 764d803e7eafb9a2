//! Random requests never make a member allocate much more than it has charged.
//!
//! The allocator is told to return freed memory at once, so that resident memory is what is really allocated, by RocksDB
//! too. The kernel records its peak, so the test needn't catch the right moment.

mod requests;

use std::fs;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use stentor_conventions::memory::MemorySizes;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::Server;
use stentor_harness::settings::quick_or_full;

use self::requests::{KINDS, Load};
use super::{ALL, unstarted_three};
use crate::http_get;

const LIMIT_BYTES: usize = 64 << 20;

/// Memory that nothing charges: threads, the merges of RocksDB, and one step of a read or a write.
const UNCHARGED_BYTES: usize = 40 << 20;

/// Returns the memory that a member may have charged at a peak which the metrics don't show.
fn transient_bytes() -> usize {
    let sizes = MemorySizes::of(LIMIT_BYTES);
    let replication_bytes = sizes.log_cache_bytes + sizes.unapplied_bytes;
    sizes.reads.total_bytes + sizes.buffers.total_bytes + replication_bytes
}

/// Returns the sum of all parts of `stentor_memory_bytes` that the member can name.
fn charged_bytes(server: &Server) -> usize {
    let metrics = http_get(server.port, "/metrics");
    let parts = metrics
        .lines()
        .filter(|line| line.starts_with("stentor_memory_bytes{") && !line.contains("other"));
    let values = parts.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap());
    values.sum()
}

/// Returns the peak of the memory that a process has allocated, and begins a new measurement.
fn take_peak_bytes(server: &Server) -> usize {
    let process = format!("/proc/{}", server.pid().unwrap());
    let status = fs::read_to_string(format!("{process}/status")).unwrap();
    fs::write(format!("{process}/clear_refs"), "5").unwrap();

    let bytes = |name| {
        let value = status.lines().find_map(|line| line.strip_prefix(name));
        let kib = value.unwrap().trim().trim_end_matches(" kB");
        kib.parse::<usize>().unwrap() << 10
    };
    // The peak includes the program's own code.
    bytes("VmHWM:") - bytes("RssFile:")
}

fn assert_within_charges(server: &Server, charged_before: usize, work: &str) {
    let charged = charged_before.max(charged_bytes(server)) + transient_bytes();
    let allocated = take_peak_bytes(server);
    println!("{work}: {} of {} MiB", allocated >> 20, charged >> 20);
    assert!(allocated <= charged + UNCHARGED_BYTES, "{work}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn allocated_memory_stays_within_what_is_charged() {
    for seed in 0..quick_or_full(1, 5) {
        let mut random = StdRng::seed_from_u64(seed);
        let limit = format!("--memory-bytes={LIMIT_BYTES}");
        // A long election timeout keeps the leader on a busy machine.
        let mut three = unstarted_three(&[&limit, "--bcrypt-cost=4", "--election-timeout=3000"]);
        for server in &mut three.servers {
            server.set_variable("MALLOC_CONF", Some("dirty_decay_ms:0"));
        }
        let mut three = three.start().unwrap();
        let leader = three.leader(ALL).await.unwrap();
        let absent = (leader + 1) % 3;

        let mut load = Load::prepare(three.channel(leader)).await;
        three.converge().await.unwrap();
        three.stop(absent).await.unwrap();

        let mut kinds = KINDS.repeat(quick_or_full(1, 3));
        kinds.shuffle(&mut random);
        for kind in kinds {
            let charged_before = charged_bytes(&three[leader]);
            load.run(kind, &mut random).await;
            let work = format!("seed {seed}, {kind:?} on the leader");
            assert_within_charges(&three[leader], charged_before, &work);
        }

        three[absent].restart().unwrap();
        three.converge().await.unwrap();
        assert_eq!(
            three[absent].logged(super::RECEIVED),
            0,
            "it must apply the entries"
        );
        assert_within_charges(&three[absent], 0, &format!("seed {seed}, catching up"));
    }
}
