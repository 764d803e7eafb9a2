package follow

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// These times are guesses.
const (
	pingInterval = 10 * time.Second
	silenceLimit = 2 * pingInterval
	// progressInterval keeps the positions of quiet ranges ahead of compactions.
	progressInterval = 30 * time.Second
	// progressPause lets the watchers that are catching up share their requests.
	progressPause = 20 * time.Millisecond
)

// allWatchers is the id in the answer to a progress request.
const allWatchers = -1

var errSilent = errors.New("the member has fallen silent")

type silenceError struct{ since time.Time }

func (silenceError) Error() string { return errSilent.Error() }
func (silenceError) Unwrap() error { return errSilent }

// A stream is a gRPC stream with watchers. Unlike those of clientv3, it never
// reconnects: when it fails, so do its watchers, and each follower has to check
// the store before it goes on.
type stream struct {
	client    *clientv3.Client
	isPrivate bool
	// firstSilenceLimit applies until the first events have arrived.
	firstSilenceLimit time.Duration
	// users counts the watchers that aren't closed. It is guarded by shared.
	users int
	// isStentor is set before any watcher gets a response.
	isStentor bool

	ctx           context.Context
	cancel        context.CancelCauseFunc
	goroutines    sync.WaitGroup
	hasRequests   chan struct{}
	needsProgress chan struct{}

	mu     sync.Mutex
	outbox []*pb.WatchRequest
	// creating has the watchers that await their first response, in the order of
	// their requests, since a refusal names no watcher.
	creating             []*watcher
	watchers             map[int64]*watcher
	lastID               int64
	hasRequestedProgress bool
}

func newStream(client *clientv3.Client, firstSilenceLimit time.Duration) *stream {
	ctx, cancel := context.WithCancelCause(clientv3.WithRequireLeader(client.Ctx()))
	return &stream{
		client:            client,
		firstSilenceLimit: firstSilenceLimit,
		ctx:               ctx,
		cancel:            cancel,
		hasRequests:       make(chan struct{}, 1),
		needsProgress:     make(chan struct{}, 1),
		watchers:          map[int64]*watcher{},
	}
}

func (s *stream) start() {
	s.goroutines.Go(func() {
		err := rpctypes.Error(s.run())
		if err == io.EOF {
			err = errors.New("the server has ended the stream")
		}
		s.cancel(nil)
		// No watcher can join after this, so none is overlooked below.
		s.retire()

		s.mu.Lock()
		defer s.mu.Unlock()
		for _, w := range s.creating {
			w.fail(err)
		}
		for _, w := range s.watchers {
			w.fail(err)
		}
	})
}

// run opens the stream, and passes its responses on until it fails.
func (s *stream) run() error {
	// The client logs in right before it opens a stream. Of two endpoints, its
	// balancer would thus give each stream the same one, unless another call
	// sometimes takes a turn in between.
	if s.client.Username != "" && len(s.client.Endpoints()) == 2 && rand.N(2) == 0 {
		s.goroutines.Go(func() { s.status() })
	}

	call, err := pb.NewWatchClient(s.client.ActiveConnection()).Watch(withEpochs(s.ctx), anySize)
	if err != nil {
		return err
	}
	s.goroutines.Go(func() { s.send(call) })

	response, err := call.Recv()
	if err != nil {
		return err
	}
	header, _ := call.Header() // A call that has a response has a header.
	s.isStentor = len(header.Get(stentorHeader)) > 0
	member := response.Header.GetMemberId()
	s.goroutines.Go(func() { s.keepRequestingProgress(member) })

	return s.receive(call, response)
}

// receive dispatches the first response and all further ones, until the stream
// fails or falls silent.
func (s *stream) receive(call pb.Watch_WatchClient, response *pb.WatchResponse) (err error) {
	limit := s.firstSilenceLimit
	watchdog := time.AfterFunc(limit, func() { s.cancel(errSilent) })
	defer watchdog.Stop()

	for err == nil {
		// The time that a private stream waits for its loop is no silence.
		watchdog.Stop()
		if err := s.dispatch(response); err != nil {
			return err
		}
		if len(response.Events) > 0 {
			limit = silenceLimit
		}
		watchdog.Reset(limit)
		response, err = call.Recv()
	}

	if context.Cause(s.ctx) == errSilent {
		return silenceError{since: time.Now().Add(-limit)}
	}
	return err
}

// dispatch passes a response on. If its watcher has no room for it, a private
// stream waits, and a shared stream drops the watcher.
func (s *stream) dispatch(response *pb.WatchResponse) error {
	s.mu.Lock()
	var w *watcher
	switch {
	case response.Created:
		s.confirm(response)
	case response.WatchId == allWatchers && !response.Canceled:
		s.broadcast(response)
	default:
		w = s.watchers[response.WatchId]
	}
	s.mu.Unlock()

	switch {
	case w == nil:
	case s.isPrivate || w.hasRoom():
		return w.push(response)
	default:
		w.cancel()
		w.fail(errBehind)
	}
	return nil
}

// broadcast passes the answer to a request for progress to the watchers that it
// applies to. A loop that is busy would only pile up such answers.
func (s *stream) broadcast(progress *pb.WatchResponse) {
	for _, w := range s.watchers {
		if len(w.responses) == 0 && progress.Header.GetRevision() >= w.firstProgress {
			w.responses <- progress
		}
	}
}

// confirm handles the response to the oldest request for a watcher.
func (s *stream) confirm(response *pb.WatchResponse) {
	if len(s.creating) == 0 {
		return
	}
	w := s.creating[0]
	s.creating = s.creating[1:]
	w.responses <- response
	if response.Canceled {
		return
	}

	// On etcd, this response can overtake the answer to an earlier request for
	// progress, which says nothing about the new watcher.
	if w.followsProgressRequest && !s.isStentor {
		w.firstProgress = response.Header.GetRevision() + 1
	}
	w.id = response.WatchId
	s.watchers[w.id] = w
	if w.isCancelled {
		s.cancelWatcher(w)
	}
}

// create requests a watcher that has room for some responses.
func (s *stream) create(request *pb.WatchCreateRequest, room int) *watcher {
	s.mu.Lock()
	defer s.mu.Unlock()

	// Old versions of etcd stop serving the watcher whose id is in a request that
	// they refuse. If the server chose the ids, that would be its first watcher.
	s.lastID++
	request.WatchId = s.lastID

	w := &watcher{
		stream:                 s,
		responses:              make(chan *pb.WatchResponse, room),
		followsProgressRequest: s.hasRequestedProgress,
	}
	s.creating = append(s.creating, w)
	s.post(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}})
	return w
}

// cancelWatcher cancels a watcher, now or as soon as it is confirmed. The caller
// holds the mutex.
func (s *stream) cancelWatcher(w *watcher) {
	w.isCancelled = true
	if s.watchers[w.id] == w {
		delete(s.watchers, w.id)
		request := &pb.WatchCancelRequest{WatchId: w.id}
		s.post(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: request}})
	}
}

// post queues a request. The caller holds the mutex.
func (s *stream) post(request *pb.WatchRequest) {
	s.outbox = append(s.outbox, request)
	signal(s.hasRequests)
}

// send sends the queued requests and the pings, until the stream ends.
func (s *stream) send(call pb.Watch_WatchClient) {
	pings := time.NewTicker(pingInterval)
	defer pings.Stop()

	for {
		select {
		case <-s.hasRequests:
		case <-pings.C:
			// etcd may ignore a request for progress, but it answers one for an empty
			// range. The negative revision keeps it from logging a missing permission.
			s.create(&pb.WatchCreateRequest{Key: []byte("ping"), RangeEnd: []byte("ping"), StartRevision: -1}, 1)
		case <-s.ctx.Done():
			return
		}

		s.mu.Lock()
		requests := s.outbox
		s.outbox = nil
		s.mu.Unlock()
		for _, request := range requests {
			if call.Send(request) != nil {
				return // Recv returns the cause.
			}
		}
	}
}

// requestProgress asks how far the stream's watchers have got. There may be no
// answer.
func (s *stream) requestProgress() {
	signal(s.needsProgress)
}

// keepRequestingProgress sends the requests for progress until the stream ends,
// provided that the member's answers can be trusted.
func (s *stream) keepRequestingProgress(member uint64) {
	isTrusted := sync.OnceValue(func() bool { return s.isStentor || s.sendsProgressInOrder(member) })
	for {
		select {
		case <-s.needsProgress:
		case <-time.After(progressInterval):
		case <-s.ctx.Done():
			return
		}
		if !isTrusted() {
			return
		}

		s.mu.Lock()
		s.hasRequestedProgress = true
		s.post(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
		s.mu.Unlock()

		select {
		case <-time.After(progressPause):
		case <-s.ctx.Done():
		}
	}
}

// sendsProgressInOrder reports whether a member of etcd is known to answer a
// request for progress only after the earlier events. Versions before 3.4.25 and
// 3.5.8 don't, so trusting them would lose events.
func (s *stream) sendsProgressInOrder(member uint64) bool {
	for range turns(s.client) {
		status := s.status()
		if status == nil || status.Header.GetMemberId() != member {
			continue
		}

		var minor, patch int
		_, err := fmt.Sscanf(status.Version, "3.%d.%d", &minor, &patch)
		return err == nil && (minor > 5 || minor == 5 && patch >= 8 || minor == 4 && patch >= 25)
	}
	return false
}

// status returns the status of the member whose turn it is, or nil.
func (s *stream) status() *pb.StatusResponse {
	if s.ctx.Err() != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(s.ctx, callTimeout)
	defer cancel()
	status, _ := pb.NewMaintenanceClient(s.client.ActiveConnection()).Status(ctx, &pb.StatusRequest{})
	return status
}

// signal wakes the goroutine that waits on a channel with a buffer of one.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
