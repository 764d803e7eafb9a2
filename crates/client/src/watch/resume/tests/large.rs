//! Responses that are large, or that take the server long to make.

use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::mvccpb::{Event, KeyValue};

use super::*;
use crate::watch::resume::version::ServerKind;

/// A group with one watcher after revision 10, of a store at revision 20.
struct Behind {
    group: WatcherGroup,
    now: Instant,
}

impl Behind {
    fn new(fragment: Option<bool>) -> Behind {
        let spec = Spec {
            fragment,
            ..Spec::new(KeyRange::all(), StartPoint::After(at(10)))
        };
        let buffer = WatchBuffer::new(1000, OptionalItems::default());
        Behind::with(Watcher::new(spec, buffer))
    }

    fn with(watcher: Watcher) -> Behind {
        let now = Instant::now();
        let mut group = new_group();
        group.add(0, watcher, now);
        Behind { group, now }
    }

    /// Opens a stream, and confirms the watcher. Returns whether it has asked for fragments.
    fn serve(&mut self, server: ServerKind) -> bool {
        self.group.opened(Endpoint::parse("a:1").unwrap(), self.now);
        if server == ServerKind::Stentor {
            self.group.served_by_stentor();
        }

        loop {
            match self.group.next_action().unwrap() {
                Action::Read { number, .. } => {
                    self.group
                        .handle_read_result(number, &store_at(at(20), CLUSTER), self.now)
                }
                Action::Send(request) => {
                    let Some(RequestUnion::CreateRequest(create)) = request.request_union else {
                        panic!("not a create request");
                    };
                    self.group.received(created(0, 20), self.now);
                    return create.fragment;
                }
                _ => {}
            }
        }
    }

    /// Delivers puts that take more than half of the buffer each.
    fn deliver(&mut self, revisions: &[i64], fragment: bool) {
        let put = |&mod_revision: &i64| Event {
            kv: Some(KeyValue {
                key: "k".into(),
                value: vec![0; 600].into(),
                mod_revision,
                ..KeyValue::default()
            }),
            ..Event::default()
        };
        let events = WatchResponse {
            events: revisions.iter().map(put).collect(),
            fragment,
            ..response(0, 20)
        };
        self.group.received(events, self.now);
    }

    /// Stays silent. Returns the seconds until the stream is given up, or `None` if it lasts for an hour, and the
    /// seconds until the first check of the member ends.
    fn stay_silent(&mut self) -> (Option<u64>, Option<u64>) {
        let start = self.now;
        let mut check_end = None;
        while self.now - start < Duration::from_secs(3600) {
            self.now = self.group.wake_at().unwrap();
            self.group.tick(self.now);

            let silence = self.now - start;
            while let Some(action) = self.group.next_action() {
                match action {
                    Action::Close => return (Some(silence.as_secs()), check_end),
                    Action::CheckMember { time_limit } => {
                        check_end.get_or_insert((silence + time_limit).as_secs());
                    }
                    _ => {}
                }
            }
        }
        (None, check_end)
    }

    fn refuse_size(&mut self) {
        let error = Error::new(ErrorKind::TooLarge);
        self.group.handle_oversized_response(error, self.now);
    }

    /// Moves the watcher to a new group if it begins or ends a detour, and returns whether it does.
    fn reroute(&mut self) -> bool {
        while let Some(action) = self.group.next_action() {
            if let Action::Detour(_, mut watcher, detour) = action {
                watcher.set_detour(detour);
                *self = Behind::with(*watcher);
                return true;
            }
        }
        false
    }
}

#[test]
fn only_stentor_is_asked_for_fragments_unless_the_program_has_chosen() {
    for (choice, of_stentor, of_etcd) in [
        (None, true, false),
        (Some(true), true, true),
        (Some(false), false, false),
    ] {
        assert_eq!(Behind::new(choice).serve(ServerKind::Stentor), of_stentor);
        assert_eq!(Behind::new(choice).serve(ServerKind::Etcd), of_etcd);
    }
}

#[test]
fn each_stream_that_stalls_doubles_the_wait_until_there_is_progress() {
    let mut behind = Behind::new(None);
    // A dead member fails its check when the first stream is given up.
    for expected in [(Some(20), None), (Some(40), Some(20)), (Some(80), Some(20))] {
        behind.serve(ServerKind::Etcd);
        assert_eq!(behind.stay_silent(), expected);
    }

    behind.serve(ServerKind::Etcd);
    behind.deliver(&[11], false);
    assert_eq!(behind.stay_silent(), (Some(20), None));
}

#[test]
fn an_oversized_response_is_requested_in_fragments_until_the_watcher_has_caught_up() {
    let mut behind = Behind::new(None);
    behind.serve(ServerKind::Etcd);
    behind.refuse_size();
    assert!(behind.reroute());
    assert_eq!(behind.group.watchers[&0].distance, StartDistance::Alone);

    assert!(behind.serve(ServerKind::Etcd));
    assert_eq!(behind.stay_silent(), (None, Some(20)));
    behind.deliver(&[11, 20], true);
    assert!(!behind.reroute());

    behind.deliver(&[20], false);
    assert!(behind.reroute());
    assert_eq!(behind.group.watchers[&0].distance, StartDistance::Near);
    assert!(!behind.serve(ServerKind::Etcd));
}

#[test]
fn a_watcher_that_was_created_before_stentors_headers_arrived_falls_back_on_fragments() {
    let mut behind = Behind::new(None);
    assert!(!behind.serve(ServerKind::Etcd));
    behind.group.served_by_stentor();

    behind.refuse_size();
    assert!(behind.reroute());
    assert!(behind.serve(ServerKind::Stentor));
}

#[test]
fn behind_a_proxy_the_wait_for_fragments_is_limited() {
    let mut behind = Behind::new(None);
    behind.serve(ServerKind::Etcd);
    behind.refuse_size();
    behind.reroute();

    behind.serve(ServerKind::Etcd);
    behind.group.served_through_proxy();
    assert_eq!(behind.stay_silent().0, Some(20));
}

#[test]
fn an_oversized_response_ends_a_watch_that_cannot_ask_differently() {
    for (choice, server, refusals) in [
        (Some(false), ServerKind::Etcd, 1),
        (None, ServerKind::Stentor, 2),
        (None, ServerKind::Etcd, 2),
    ] {
        let mut behind = Behind::new(choice);
        let buffer = behind.group.watchers[&0].buffer.clone();
        for _ in 0..refusals {
            behind.serve(server);
            behind.refuse_size();
            behind.reroute();
        }
        let error = take(&buffer).unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TooLarge);
    }
}

#[test]
fn a_watcher_that_overflows_within_a_response_of_etcd_is_paced() {
    for (server, is_fragment, is_paced) in [
        (ServerKind::Etcd, true, true),
        (ServerKind::Etcd, false, false),
        (ServerKind::Stentor, true, false),
    ] {
        let mut behind = Behind::new(None);
        behind.serve(server);
        behind.deliver(&[11], false);
        behind.deliver(&[12], is_fragment);

        assert_eq!(behind.group.counters.overflows, 1);
        assert_eq!(behind.reroute(), is_paced);
        assert_eq!(behind.group.backpressure().is_some(), is_paced);
    }
}

#[test]
fn a_watcher_that_gets_paced_still_asks_for_its_fragments() {
    // The hub gives out such a detour while too many others are paced.
    let unpaced = Detour {
        is_paced: false,
        needs_fragments: true,
    };
    let mut behind = Behind::new(None);
    let watcher = behind.group.watchers.get_mut(&0).unwrap();
    watcher.set_detour(Some(unpaced));

    behind.serve(ServerKind::Etcd);
    behind.deliver(&[11, 12], true);
    behind.deliver(&[13], true);
    assert!(behind.reroute());

    let both = Detour {
        is_paced: true,
        ..unpaced
    };
    assert_eq!(behind.group.detour(), Some(both));
}

#[test]
fn only_a_break_within_a_revision_counts_as_tearing_it() {
    for is_fragment in [false, true] {
        let mut behind = Behind::new(Some(true));
        behind.serve(ServerKind::Etcd);
        behind.deliver(&[11], is_fragment);

        let error = Error::new(ErrorKind::Unavailable);
        behind.group.handle_break(error, behind.now, behind.now);
        assert_eq!(behind.group.counters.torn_revisions, u64::from(is_fragment));
    }
}
