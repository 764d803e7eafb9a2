//! The source of a copied store: another store with the same changes, which is never compacted.

use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use stentor_mvcc::Store;
use stentor_mvcc::engine::memory::Disk;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::{KeyInterval, Revision};
use stentor_watch::engine::{
    Hub, HubOptions, PermissionCheck, RelaySource, SourceItem, SourceWatch, StreamOptions,
    WatchStream,
};

use crate::model::{Write, txn_of};
use crate::run::{header_of, open};

pub(crate) struct Origin {
    store: Arc<Store>,
    hub: Arc<Hub>,
    response_bytes: usize,
}

impl Origin {
    /// Creates an empty origin. Its watches yield about `response_bytes` of events at a time.
    pub(crate) fn new(response_bytes: usize) -> Origin {
        let store = open(&Disk::new());
        Origin {
            hub: Hub::new(&store, HubOptions::default()),
            store,
            response_bytes,
        }
    }

    pub(crate) fn write(&self, writes: &[Write]) {
        self.store.txn(txn_of(writes)).unwrap();
    }
}

impl RelaySource for Origin {
    fn is_copied(&self, _: &KeyInterval) -> bool {
        true
    }

    fn watch(&self, request: WatchCreateRequest) -> Box<dyn SourceWatch> {
        let options = StreamOptions {
            response_bytes: self.response_bytes,
            ..StreamOptions::default()
        };
        let mut stream = WatchStream::open(&self.hub, options);
        stream.create(request);

        let created = stream.next_response().unwrap();
        assert!(created.created && !created.canceled, "{created:?}");
        Box::new(OriginWatch {
            stream,
            waker: Waker::noop().clone(),
        })
    }

    fn void_below(&self) -> Option<Revision> {
        None
    }

    fn permissions_version(&self) -> u64 {
        0
    }

    fn check_permissions(&self, _: Vec<KeyInterval>) -> PermissionCheck {
        unreachable!("the permissions never change")
    }
}

struct OriginWatch {
    stream: WatchStream,
    waker: Waker,
}

impl SourceWatch for OriginWatch {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<SourceItem> {
        self.waker.clone_from(cx.waker());
        let response = loop {
            match self.stream.next_response() {
                Some(response) => break response,
                None => ready!(self.stream.poll_changed(cx)),
            }
        };

        Poll::Ready(if response.events.is_empty() {
            SourceItem::Progress(Revision::new(header_of(&response)).unwrap())
        } else {
            SourceItem::Events(response.events)
        })
    }

    fn request_progress(&mut self) {
        self.stream.request_progress();
        self.waker.wake_by_ref();
    }
}
