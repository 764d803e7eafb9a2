//! Fixed scenarios for what the random runs don't check, such as timing.

use super::*;

/// A group with one watcher, and a model server that responds only when told to.
struct Scenario {
    now: Instant,
    store: Store,
    stream: Stream,
    group: WatcherGroup,
    buffer: WatchBuffer,
}

impl Scenario {
    /// Starts with an open stream that has no response yet.
    fn opened(spec: Spec) -> Scenario {
        let now = Instant::now();
        let store = Store::new();
        let stream = Stream::new(ServerVersion::parse("3.7.0"), store.current());
        let buffer = WatchBuffer::new(1000, OptionalItems::default());

        let mut group = new_group();
        group.add(0, Watcher::new(spec, buffer.clone()), now);
        group.opened(Endpoint::parse("a:1").unwrap(), now);

        Scenario {
            now,
            store,
            stream,
            group,
            buffer,
        }
    }

    /// Starts with a watcher that the server has created.
    fn served(spec: Spec) -> Scenario {
        let mut scenario = Scenario::opened(spec);
        scenario.exchange();
        scenario
    }

    fn watch(&mut self, id: WatcherId) -> WatchBuffer {
        let buffer = WatchBuffer::new(1000, OptionalItems::default());
        self.group
            .add(id, Watcher::new(everything(), buffer.clone()), self.now);
        buffer
    }

    /// Executes the actions of the group, but holds back the responses on the stream.
    fn send(&mut self) {
        while let Some(action) = self.group.next_action() {
            match action {
                Action::Open => {}
                Action::Send(request) => self.stream.request(&self.store, request),
                Action::RequestVersion => self.group.version(self.stream.version, self.now),
                Action::Read { number, .. } => {
                    let current = Revision::new(self.store.current()).unwrap();
                    self.group.handle_read_result(
                        number,
                        &store_at(current, self.store.cluster),
                        self.now,
                    );
                }
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    fn exchange(&mut self) {
        self.send();
        while let Some(response) = self.stream.out.pop_front() {
            self.group.received(response, self.now);
        }
    }

    /// Advances the clock to the group's next tick. Returns the time that passed.
    fn wake(&mut self) -> Duration {
        let pause = self.group.wake_at().unwrap() - self.now;
        self.now += pause;
        self.group.tick(self.now);
        pause
    }

    /// Breaks the stream after `lifetime`, and tells the group of a new one. Returns the pause in between.
    fn break_after(&mut self, lifetime: Duration) -> Duration {
        self.now += lifetime;
        self.group
            .handle_break(Error::new(ErrorKind::Unavailable), self.now, self.now);
        let pause = self.wake();
        self.group.opened(Endpoint::parse("a:1").unwrap(), self.now);
        pause
    }
}

fn everything() -> Spec {
    Spec::new(KeyRange::all(), StartPoint::Now)
}

#[test]
fn a_group_wakes_up_to_replace_a_broken_stream() {
    let Scenario { mut group, now, .. } = Scenario::served(everything());
    group.handle_break(Error::new(ErrorKind::Unavailable), now, now);
    assert_eq!(group.wake_at(), Some(now));
    group.tick(now);
    assert!(matches!(group.next_action(), Some(Action::Open)));
    assert_eq!(group.wake_at(), None);
}

#[test]
fn a_silent_stream_is_pinged_and_closed_if_it_does_not_respond() {
    let timeout = ProgressOptions::default().timeout;
    let mut scenario = Scenario::served(everything());

    assert_eq!(scenario.wake(), timeout);
    assert!(matches!(
        scenario.group.next_action(),
        Some(Action::Send(_))
    ));

    assert_eq!(scenario.wake(), timeout);
    assert!(matches!(scenario.group.next_action(), Some(Action::Close)));
}

#[test]
fn a_fatal_error_reaches_every_watch_and_closes_the_stream() {
    let mut scenario = Scenario::served(everything());
    let pending = scenario.watch(1);
    scenario.send();

    scenario
        .group
        .end_all(&Error::new(ErrorKind::Unauthenticated));
    for buffer in [&scenario.buffer, &pending] {
        assert!(
            matches!(take(buffer), Some(Err(error)) if error.kind() == ErrorKind::Unauthenticated)
        );
    }
    assert!(matches!(scenario.group.next_action(), Some(Action::Close)));
}

#[test]
fn a_new_stream_can_have_less_time_for_its_first_response() {
    let timeout = Duration::from_secs(1);
    let mut scenario = Scenario::opened(everything());
    scenario.group.limit_first_wait(timeout);
    scenario.send();
    assert_eq!(scenario.wake(), timeout);
    assert!(matches!(scenario.group.next_action(), Some(Action::Close)));
}

#[test]
fn only_a_stream_that_lasted_resets_the_backoff() {
    let mut scenario = Scenario::opened(everything());
    assert_eq!(scenario.break_after(Duration::ZERO), Duration::ZERO);
    assert_ne!(scenario.break_after(Duration::from_secs(4)), Duration::ZERO);
    assert_eq!(scenario.break_after(Duration::from_secs(5)), Duration::ZERO);
}

#[test]
fn a_group_is_not_serving_until_the_server_has_created_its_watchers() {
    let mut scenario = Scenario::opened(everything());
    scenario.send();
    assert!(!scenario.group.is_serving());
    scenario.exchange();
    assert!(scenario.group.is_serving());
}

#[test]
fn a_compaction_ends_a_watch_even_if_the_response_is_not_marked_as_cancelled() {
    let Scenario {
        mut group,
        buffer,
        now,
        ..
    } = Scenario::served(everything());
    group.received(
        WatchResponse {
            compact_revision: 5,
            ..Default::default()
        },
        now,
    );
    let error = take(&buffer).unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Compacted);
    assert_eq!(error.compact_revision().map(Revision::get), Some(5));
}

#[test]
fn progress_past_the_creation_of_a_watcher_advances_it_despite_pending_requests() {
    let mut scenario = Scenario::served(everything());

    // The server never responds to this request.
    scenario.group.request_progress(scenario.now);
    let buffer = scenario.watch(1);
    scenario.exchange();

    scenario.group.request_progress(scenario.now);
    let revision = scenario.store.current() + 1;
    let header = Some(ResponseHeader {
        cluster_id: scenario.store.cluster,
        revision,
        ..Default::default()
    });
    scenario.group.received(
        WatchResponse {
            header,
            watch_id: -1,
            ..Default::default()
        },
        scenario.now,
    );

    assert!(take(&buffer).is_none());
    assert_eq!(buffer.position().map(Revision::get), Some(revision));
}

#[cfg(feature = "raw")]
#[test]
fn responses_without_events_reach_only_programs_that_want_responses() {
    for responses in [false, true] {
        let mut scenario = Scenario::served(Spec {
            responses,
            ..everything()
        });
        scenario.stream.notify(&scenario.store);
        let notification = scenario.stream.out[0].clone();
        scenario.exchange();
        let item = take(&scenario.buffer);
        assert_eq!(
            matches!(item, Some(Ok(WatchItem::Response(copy))) if *copy == notification),
            responses
        );
    }
}

#[test]
fn pauses_for_outdated_credentials_double_up_to_a_limit_until_the_watcher_is_served() {
    let mut watcher = Watcher::new(
        everything(),
        WatchBuffer::new(1000, OptionalItems::default()),
    );
    for pause_ms in [50, 100, 200, 400, 800, 1600, 3200, 3200] {
        assert_eq!(
            watcher.next_outdated_auth_delay(),
            Duration::from_millis(pause_ms)
        );
    }

    watcher.created(0, &Endpoint::parse("a:1").unwrap(), Instant::now());
    assert_eq!(
        watcher.next_outdated_auth_delay(),
        Duration::from_millis(50)
    );
}
