//! `--data-generation`: the data from before a restore doesn't come back by mistake.

use std::path::Path;

use stentor_harness::process::Server;

use crate::{output, stentor};

fn use_generation(server: &mut Server, volume: &Path, number: u64) {
    server.set_data_dir(volume.join(format!("data-{number}")));
    server.flags = vec![format!("--data-generation={number}")];
}

/// Allows an empty cluster in the server's generation, which stands in for a restore.
fn init(server: &Server) {
    let data_dir = format!("--data-dir={}", server.data_dir().display());
    assert!(output(&["init", &data_dir]).status.success());
}

async fn assert_refused(server: &mut Server) {
    server.spawn().unwrap();
    assert_eq!(server.ended().await.unwrap().code(), Some(1));
    assert_eq!(server.logged("was superseded by generation"), 1);
}

#[tokio::test]
async fn a_superseded_directory_serves_only_if_the_operator_means_it() {
    let volume = tempfile::tempdir().unwrap();
    let mut server = Server::new(stentor(), &[]).unwrap();
    for number in [1, 2] {
        use_generation(&mut server, volume.path(), number);
        init(&server);
        server.restart().unwrap();
    }

    use_generation(&mut server, volume.path(), 1);
    assert_refused(&mut server).await;
    server.flags.push("--discard-generation=2".to_owned());
    server.restart().unwrap();

    use_generation(&mut server, volume.path(), 2);
    assert_refused(&mut server).await;
    std::fs::remove_dir_all(server.data_dir()).unwrap();
    assert_refused(&mut server).await;
}

#[test]
fn a_generation_that_has_never_served_supersedes_nothing() {
    let volumes = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut servers = Server::new_cluster(stentor(), 2, &[]).unwrap();
    for (server, volume) in servers.iter_mut().zip(&volumes) {
        use_generation(server, volume.path(), 1);
    }
    Server::start_all(&mut servers).unwrap();

    // One member opens its new directory, but can't serve without the other.
    servers[1].kill();
    use_generation(&mut servers[0], volumes[0].path(), 2);
    init(&servers[0]);
    servers[0]
        .flags
        .push("--initial-cluster-state=new".to_owned());
    servers[0].spawn().unwrap();
    servers[0].wait_for_log("no leader").unwrap();

    use_generation(&mut servers[0], volumes[0].path(), 1);
    Server::start_all(&mut servers).unwrap();
}
