//! A store and a watcher in one program, without a server. Run it with `cargo run -p stentor-watch --example embed`.

use std::sync::Arc;

use stentor_mvcc::{Store, engine::memory};
use stentor_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use stentor_watch::{Hub, StreamOptions, WatchStream};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let store = Arc::new(Store::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?);
    let hub = Hub::new(&store, Default::default());
    let put = |value: &str| {
        store.put(PutRequest { key: "hello".into(), value: value.to_owned().into(), ..Default::default() })
    };

    // Two changes before the watcher exists: history has them.
    put("world1")?;
    put("world2")?;

    let mut stream = WatchStream::open(&hub, StreamOptions::default());
    let everything = WatchCreateRequest { key: "hello".into(), start_revision: 1, ..Default::default() };
    stream.create(everything);

    // A change while the watcher exists. An async program awaits `stream.changed()` when nothing is due.
    put("world3")?;
    while let Some(response) = stream.next_response() {
        for pair in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            println!("{} {} = {}", pair.mod_revision, pair.key.escape_ascii(), pair.value.escape_ascii());
        }
    }
    Ok(())
}
