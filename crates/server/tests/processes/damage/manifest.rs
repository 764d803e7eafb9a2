//! The end of the store's manifest on a single node: a write that was never synced is no damage.

use std::fs;

use stentor_harness::process::Server;
use stentor_harness::skip;
use stentor_proto::etcdserverpb::DefragmentRequest;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;

use super::files::{self, Part};
use super::{Written, connect, refusal, replace, salvage};
use crate::harness::put;
use crate::{preload, start, stop, unstarted};

fn change_manifest(server: &Server, change: impl FnOnce(&mut Vec<u8>)) {
    let path = Part::Manifest.find(&server.data_dir()).remove(0);
    let mut bytes = fs::read(&path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Checks that a server starts with all writes, and that it keeps later ones too.
async fn assert_recovers(server: &mut Server, mut written: Written) {
    server.spawn().unwrap();
    written.is_served_by(server).await;

    written.put(server, 0).await;
    stop(server).await;
    server.spawn().unwrap();
    written.is_served_by(server).await;
    server.kill();
}

#[tokio::test]
async fn a_torn_append_is_dropped() {
    let mut server = start(&[]);
    let mut written = Written::to(&server).await;
    stop(&mut server).await;
    server.restart().unwrap();
    written.put(&server, 1).await;
    server.kill();
    replace(&server.path("killed"), &server.data_dir());

    // The header of a record of 100 bytes, which ends at a sector that was not written.
    let header = [1, 2, 3, 4, 100, 0, 1];
    let holed = [&header[..], &[7; 20], &[0; 80]].concat();
    let headless = [vec![0; 512], vec![7; 100]].concat();
    let stale = b"what the sector held before".repeat(2000);
    for end in [holed, headless, stale] {
        replace(&server.data_dir(), &server.path("killed"));
        change_manifest(&server, |bytes| bytes.extend(end));
        assert_recovers(&mut server, written.clone()).await;
    }
}

#[tokio::test]
async fn a_failed_sync_and_a_reboot_lose_nothing() {
    if !preload::WORKS {
        return skip("there is no LD_PRELOAD");
    }

    let mut servers = [unstarted(&[])];
    preload::add_to(&mut servers);
    let [server] = &mut servers;
    server.restart().unwrap();
    let written = Written::to(server).await;
    let manifest = Part::Manifest.find(&server.data_dir());

    // The first put gives the store something to flush, and the second finds that it has failed. A flush in the
    // background may fail sooner, so any of these calls may fail.
    preload::fail_manifest_sync(server);
    let mut kv = KvClient::new(connect(server));
    let mut maintenance = MaintenanceClient::new(connect(server));
    let _ = kv.put(put("other", "1")).await;
    let _ = maintenance.defragment(DefragmentRequest {}).await;
    let _ = kv.put(put("other", "2")).await;
    assert!(!server.ended().await.unwrap().success());
    if Part::Manifest.find(&server.data_dir()) != manifest {
        // RocksDB sometimes begins a new manifest after the failure. That file is fully synced, so it has no end to lose.
        return assert_recovers(server, written).await;
    }
    replace(&server.path("failed"), &server.data_dir());

    // Without a reboot, the unwritten end can still be read. After one, it is missing or zero.
    let synced = preload::synced_manifest_bytes(server);
    let ends: [fn(&mut Vec<u8>, usize); 3] = [
        |bytes, synced| assert!(bytes.len() > synced),
        |bytes, synced| bytes.truncate(synced),
        |bytes, synced| bytes[synced..].fill(0),
    ];
    for end in ends {
        replace(&server.data_dir(), &server.path("failed"));
        change_manifest(server, |bytes| end(bytes, synced));
        assert_recovers(server, written.clone()).await;
    }
}

#[tokio::test]
async fn a_torn_append_does_not_excuse_damage_before_it() {
    let mut server = start(&[]);
    let written = Written::to(&server).await;
    stop(&mut server).await;
    files::truncate_log(&server.data_dir());

    change_manifest(&server, |bytes| {
        *bytes.last_mut().unwrap() ^= 1;
        bytes.extend([7; 100]);
    });
    let advice = refusal(&mut server).await;
    assert!(advice.contains("bytes written to it"), "{advice}");

    salvage(&server, &advice).unwrap();
    server.spawn().unwrap();
    written.is_served_by(&mut server).await;
}
