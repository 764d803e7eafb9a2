package follow

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A watcher on a shared stream is dropped if this much is waiting for its loop.
// Both limits are guesses.
const (
	maxWaitingResponses = 1024
	maxWaitingBytes     = 8 << 20
)

var (
	errBehind = errors.New("the program has fallen behind, and gets a stream of its own")
	errLull   = errors.New("no response has arrived")
)

// shared has the stream that each client's next watcher joins.
var shared = struct {
	sync.Mutex
	streams map[*clientv3.Client]*stream
}{streams: map[*clientv3.Client]*stream{}}

// A watcher receives the responses for one range, beginning with the one that
// confirms or refuses it. It doesn't outlast its stream.
type watcher struct {
	stream *stream
	// Only the stream's receiver sends on responses. It sets err before it closes
	// the channel.
	responses    chan *pb.WatchResponse
	err          error
	waitingBytes atomic.Int64

	// The stream's mutex guards the other fields.
	id          int64
	isCancelled bool
	// firstProgress is the lowest revision of a requested progress notification
	// that certainly applies to this watcher.
	firstProgress int64
	// followsProgressRequest is true if progress was requested before the watcher.
	followsProgressRequest bool
}

// watchShared starts a watcher on the client's shared stream.
func watchShared(client *clientv3.Client, request *pb.WatchCreateRequest) *watcher {
	shared.Lock()
	defer shared.Unlock()

	s := shared.streams[client]
	if s == nil {
		s = newStream(client, silenceLimit)
		shared.streams[client] = s
		s.start()
	}
	s.users++
	return s.create(request, maxWaitingResponses)
}

// watchAlone starts a watcher on a stream of its own, which is only read as fast
// as the watcher is.
func watchAlone(client *clientv3.Client, request *pb.WatchCreateRequest, firstSilenceLimit time.Duration) *watcher {
	s := newStream(client, firstSilenceLimit)
	s.users, s.isPrivate = 1, true
	w := s.create(request, 1)
	s.start()
	return w
}

// retire keeps further watchers from joining the stream.
func (s *stream) retire() {
	shared.Lock()
	defer shared.Unlock()
	if shared.streams[s.client] == s {
		delete(shared.streams, s.client)
	}
}

// receive returns the next response, or errLull if timeout fires first.
func (w *watcher) receive(ctx context.Context, timeout <-chan time.Time) (*pb.WatchResponse, error) {
	select {
	case response, ok := <-w.responses:
		if !ok {
			return nil, w.err
		}
		w.waitingBytes.Add(-sizeOfEvents(response))
		return response, nil
	case <-timeout:
		return nil, errLull
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// receiveOrProgress is like receive, but requests progress while it waits.
func (w *watcher) receiveOrProgress(ctx context.Context, limit time.Duration) (*pb.WatchResponse, error) {
	deadline := time.Now().Add(limit)
	for lull := firstLull; ; lull *= 2 {
		response, err := w.receive(ctx, time.After(min(lull, time.Until(deadline))))
		if !errors.Is(err, errLull) || !time.Now().Before(deadline) {
			return response, err
		}
		w.stream.requestProgress()
	}
}

// close cancels the watcher. If it is the last one, close ends the stream, and
// waits for the stream's goroutines.
func (w *watcher) close() {
	w.cancel()

	s := w.stream
	shared.Lock()
	s.users--
	isLast := s.users == 0
	if isLast && shared.streams[s.client] == s {
		delete(shared.streams, s.client)
	}
	shared.Unlock()

	if isLast {
		s.cancel(nil)
		s.goroutines.Wait()
	}
}

func (w *watcher) cancel() {
	w.stream.mu.Lock()
	defer w.stream.mu.Unlock()
	w.stream.cancelWatcher(w)
}

func (w *watcher) hasRoom() bool {
	return len(w.responses) < cap(w.responses) && w.waitingBytes.Load() < maxWaitingBytes
}

// push adds a response to those that wait. It blocks while the channel is full.
func (w *watcher) push(response *pb.WatchResponse) error {
	w.waitingBytes.Add(sizeOfEvents(response))
	select {
	case w.responses <- response:
		return nil
	case <-w.stream.ctx.Done():
		return w.stream.ctx.Err()
	}
}

// fail ends the watcher with an error, after the responses that are waiting.
func (w *watcher) fail(err error) {
	w.err = err
	close(w.responses)
}

func sizeOfEvents(response *pb.WatchResponse) (bytes int64) {
	for _, event := range response.Events {
		bytes += int64(sizeOf(event.Kv))
	}
	return bytes
}

// cancelError turns the reason for a cancellation into an error of the package
// rpctypes, if it is the text of one.
func cancelError(reason string) error {
	if _, text, ok := strings.Cut(reason, " desc = "); ok {
		reason = text
	}
	return fmt.Errorf("the server has cancelled the watcher: %w", rpctypes.Error(errors.New(reason)))
}
