//! Repairs: what they wait for, and what they leave behind.

use std::fs;
use std::path::Path;

use rand::SeedableRng as _;
use rand::distr::{Alphanumeric, SampleString as _};
use rand::rngs::StdRng;
use stentor_harness::process::{Peer, READY, Server, disk};
use stentor_harness::skip;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use tonic::Code;

use super::files::{Harm, Part, named, store, truncate_log};
use super::{QUICK, Written, connect, copy, replace, set_aside, start_three, stentor};
use crate::harness::get;
use crate::resources::prepare_with_shell;
use crate::{http_get, log, preload, retry, stop};

const WAITING: &str = "the repair needs intact members";
const NO_ROOM: &str = "the disk has no room for the store of another member";

/// The member that lags and the member that has lost its log must not form a majority.
#[tokio::test]
async fn a_repair_waits_for_an_intact_majority_and_touches_nothing_until_then() {
    let mut three = start_three();
    three[2].kill();
    let written = Written::to(&three[0]).await;
    for server in &mut three {
        server.kill();
    }
    Part::Segment.damage(&three[0].data_dir(), Harm::Flip);
    let segment = Part::Segment.find(&three[0].data_dir()).remove(0);
    let before = fs::read(&segment).unwrap();
    three[2].spawn().unwrap();

    three[0]
        .flags
        .push("--experimental-wait-cluster-ready-timeout=1s".to_owned());
    three[0].spawn().unwrap();
    three[0].wait_for_log(WAITING).unwrap();

    assert!(http_get(three[0].port, "/livez").starts_with("HTTP/1.1 200"));
    let ready = http_get(three[0].port, "/readyz");
    assert!(
        ready.starts_with("HTTP/1.1 503") && ready.contains("being repaired: the log is damaged"),
        "{ready}"
    );
    assert!(http_get(three[0].port, "/metrics").contains("\nstentor_data_damaged 1\n"));
    assert_eq!(
        KvClient::new(connect(&three[0]))
            .range(get("k0"))
            .await
            .unwrap_err()
            .code(),
        Code::Unavailable
    );

    stop(&mut three[0]).await;
    assert!(
        set_aside(&three[0]).is_empty()
            && fs::read(&segment).unwrap() == before
            && three[2].logged(READY) == 0
    );

    for member in [0, 1] {
        three[member].spawn().unwrap();
    }
    for member in &mut three {
        written.is_served_by(member).await;
    }
    let [folder] = &set_aside(&three[0])[..] else {
        panic!("{}", three[0].log())
    };
    assert_eq!(
        fs::read(folder.join("member/log").join(segment.file_name().unwrap())).unwrap(),
        before
    );

    // The repaired member counts again.
    three[1].kill();
    written.clone().put(&three[0], 0).await;
}

#[tokio::test]
async fn a_lost_directory_or_that_of_another_member_is_replaced() {
    let mut three = start_three();
    let mut written = Written::to(&three[0]).await;
    stop(&mut three[1]).await;
    replace(&three[1].path("copy"), &three[1].data_dir());
    three[1].restart().unwrap();

    for (state, is_copied) in [("new", false), ("existing", false), ("new", true)] {
        three[0].kill();
        fs::remove_dir_all(three[0].data_dir()).unwrap();
        if is_copied {
            replace(&three[0].data_dir(), &three[1].path("copy"));
        }

        three[0]
            .flags
            .push(format!("--initial-cluster-state={state}"));
        three[0].spawn().unwrap();
        written.is_served_by(&mut three[0]).await;
        written.put(&three[0], 0).await;
        assert_eq!(set_aside(&three[0]).len(), usize::from(is_copied));
    }
}

#[tokio::test]
async fn a_repair_needs_no_initial_cluster_and_moves_a_log_on_another_file_system() {
    let Ok(other_disk) = tempfile::tempdir_in("/dev/shm") else {
        return skip("there is no /dev/shm");
    };

    let mut three = Server::new_cluster(stentor(), 3, &QUICK).unwrap();
    three[0]
        .flags
        .push(format!("--wal-dir={}", other_disk.path().display()));
    Server::start_all(&mut three).unwrap();
    let written = Written::to(&three[0]).await;

    three[0].kill();
    let Peer {
        name, listen_url, ..
    } = three[0].peer.take().unwrap();
    three[0].flags.extend([
        format!("--name={name}"),
        format!("--listen-peer-urls={listen_url}"),
    ]);
    Part::Member.damage(&three[0].data_dir(), Harm::Flip);

    three[0].spawn().unwrap();
    written.is_served_by(&mut three[0]).await;

    let folder = set_aside(&three[0]).remove(0);
    let places = [
        folder.join("member/log"),
        other_disk.path().join(folder.file_name().unwrap()),
    ];
    let segments = places
        .iter()
        .flat_map(|place| named(place, |name| name.ends_with(".log")));
    assert_eq!(segments.count(), 1);
}

#[tokio::test]
async fn members_that_wait_for_a_repair_read_their_files_again() {
    if !preload::WORKS {
        return skip("there is no LD_PRELOAD");
    }

    let mut three = start_three();
    preload::add_to(&mut three);
    let mut written = Written::to(&three[0]).await;
    for part in [Part::Segment, Part::Member] {
        for server in &mut three {
            server.kill();
        }
        let files: Vec<_> = three[..2]
            .iter()
            .flat_map(|member| part.find(&member.data_dir()))
            .collect();
        for file in &files {
            preload::make_unreadable(file);
        }

        for member in &mut three {
            member.spawn().unwrap();
        }
        for member in &mut three[..2] {
            member.wait_for_log("can't rejoin").unwrap();
        }

        for file in &files {
            preload::make_readable(file);
        }
        for member in &mut three {
            member.wait_for_log(READY).unwrap();
            written.put(member, 0).await;
            written.is_served_by(member).await;
        }
    }
}

#[tokio::test]
async fn a_repair_without_room_waits_until_the_old_store_is_moved_away() {
    let flags = match disk::unshare_flags() {
        Ok(flags) => flags,
        Err(error) => return skip(&error.to_string()),
    };

    for part in [Part::Current, Part::Segment] {
        let mut three = start_three();
        let value = Alphanumeric.sample_string(&mut StdRng::seed_from_u64(1), 1 << 20);
        for key in 0..24 {
            Written::default()
                .put_value(&three[0], key, value.clone())
                .await;
        }
        // Later writes keep the responses small, and leave the large values in the history.
        let mut written = Written::default();
        for key in 0..24 {
            written.put(&three[0], key).await;
        }

        stop(&mut three[0]).await;
        let data = three[0].data_dir();
        truncate_log(&data);
        part.damage(&data, Harm::Flip);
        let table = fs::read(&Part::Table.find(&data)[0]).unwrap();
        // The member would give up this backup, and then have room.
        fs::remove_file(data.join("member/snap/db")).unwrap();

        let mount = three[0].path("disk");
        fs::create_dir(&mount).unwrap();
        three[0].set_data_dir(mount.join("data"));
        three[0].wrapper = ["unshare"]
            .iter()
            .chain(flags)
            .map(ToString::to_string)
            .collect();
        let data = data.display();
        let mount = mount.display();
        let size = format!("$(($(du -sm --apparent-size '{data}' | cut -f1) + 16))m");
        let commands = format!(
            "mount -t tmpfs -o size={size} stentor '{mount}' && cp -a '{data}' '{mount}/data'"
        );
        prepare_with_shell(&mut three[0], &commands);
        three[0].spawn().unwrap();

        // The second failure shows that the member has not made room after the first.
        let warning = retry(async || {
            let lines = log(&three[0]).into_iter();
            let mut warnings = lines.filter(|line| line["msg"] == NO_ROOM);
            warnings.nth(1).ok_or_else(|| three[0].log_tail())
        })
        .await;
        let movable = warning["movable"].as_str().unwrap();
        let folder = format!("/proc/{}/root{movable}", three[0].pid().unwrap());
        let moved = three[0].path("moved");
        copy(Path::new(&folder), &moved);
        fs::remove_dir_all(folder).unwrap();

        three[0].wait_for_log(READY).unwrap();
        written.is_served_by(&mut three[0]).await;
        let old_store = match part {
            Part::Current => moved,
            _ => store(&moved),
        };
        let tables = named(&old_store, |name| name.ends_with(".sst"));
        assert!(tables.iter().any(|path| fs::read(path).unwrap() == table));
    }
}
