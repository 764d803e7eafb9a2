package follow

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// These times are guesses. A follower that is catching up, or that somebody waits
// for, asks for progress after firstLull, and then at growing intervals. After
// longLull without an answer, it also makes expensive reads.
const (
	firstLull = 10 * time.Millisecond
	longLull  = time.Second
)

var errNoKey = errors.New("the server has sent an event without a key")

// watch delivers the changes after the position, until something fails.
func (f *follower) watch(ctx context.Context) error {
	w, err := f.startWatcher(ctx, f.position.revision+1)
	if err != nil {
		return err
	}
	defer w.close()

	// If the store is replaced after this check, the watcher's stream breaks. So
	// the check has to come after the watcher exists.
	present, err := f.checkHistory(ctx, w.stream.isStentor)
	if err != nil {
		return err
	}
	// etcd before 3.4.36 and 3.5.18 accepts a watcher that starts at the compacted
	// revision, but leaves out that revision's deletes. The position is compacted
	// then, so this read fails, and the follower lists again.
	if !w.stream.isStentor {
		if _, _, err := f.readKey(ctx, []byte(f.position.keys.start), f.position.revision); err != nil {
			return err
		}
	}
	// The program may have changes beyond its position, from before a crash or
	// from an interrupted gap. Its keys then match no revision before the present.
	if f.isCatchingUp() {
		f.syncAt = present
	}

	started := time.Now()
	err = f.reach(ctx, f.position.revision, f.position.epoch)
	for err == nil {
		err = f.deliverNext(ctx, w)
	}
	// A watcher of a quiet store makes no progress, although all is well.
	if f.isInStep() && time.Since(started) > longestPause {
		f.trouble = trouble{}
	}
	return err
}

func (f *follower) isCatchingUp() bool {
	return !f.isInStep() || f.vanished != nil
}

// startWatcher returns a watcher from a revision on, which the follower's cluster
// has confirmed.
func (f *follower) startWatcher(ctx context.Context, start int64) (w *watcher, err error) {
	err = f.insist(ctx, func(ctx context.Context) error {
		request := &pb.WatchCreateRequest{
			Key:            []byte(f.position.keys.start),
			RangeEnd:       []byte(f.position.keys.end),
			StartRevision:  start,
			ProgressNotify: true,
		}
		askForNetChanges(request)
		if f.trouble.isAlone {
			w = watchAlone(f.client, request, doubled(silenceLimit, f.trouble.silences-1))
		} else {
			w = watchShared(f.client, request)
		}

		created, err := w.receive(ctx, nil)
		if err == nil {
			err = f.checkResponse(created)
		}
		if err != nil {
			// The stream may have an expired token, or lead to a dead member or to
			// another cluster. Its other watchers may be content with it.
			w.stream.retire()
			w.close()
		}
		return err
	})
	return w, err
}

// checkResponse fails if a response is from another cluster, or ends its watcher.
func (f *follower) checkResponse(response *pb.WatchResponse) error {
	if err := f.checkCluster(response.Header); err != nil {
		return err
	}
	switch {
	case response.CompactRevision != 0:
		return rpctypes.ErrCompacted
	case response.Canceled:
		return cancelError(response.CancelReason)
	default:
		return nil
	}
}

// deliverNext waits for the watcher's next response, and delivers it.
func (f *follower) deliverNext(ctx context.Context, w *watcher) error {
	var unansweredSince time.Time
	for lull := firstLull; ; lull = min(2*lull, progressInterval) {
		var askDue <-chan time.Time = f.nudges
		if f.isCatchingUp() {
			askDue = time.After(lull)
		}
		response, err := w.receive(ctx, askDue)
		if err == nil {
			return f.deliver(ctx, response)
		}
		if !errors.Is(err, errLull) {
			return err
		}

		// Unless the range changed at the very revision that the follower has to
		// reach, no event shows that it has got there. Stentor answers each request
		// for progress, but etcd doesn't.
		w.stream.requestProgress()
		unansweredSince = cmp.Or(unansweredSince, time.Now())
		if w.stream.isStentor || time.Since(unansweredSince) < longLull {
			continue
		}

		present, isUnchanged, err := f.compareWithPresent(ctx)
		switch {
		// Only a list gets past a compaction. Other failures don't make a follower
		// stale whose watcher works.
		case err != nil && (f.isCatchingUp() || errors.Is(err, rpctypes.ErrCompacted)):
			return err
		case isUnchanged && present >= f.syncAt:
			return f.emitSynced(ctx, present)
		}
		unansweredSince = time.Now()
	}
}

func (f *follower) deliver(ctx context.Context, response *pb.WatchResponse) error {
	if err := f.checkResponse(response); err != nil {
		return err
	}

	part := gapPartOf(response)
	if part == gapBegin {
		f.logger.Warn("follow: changes were compacted, so only each key's last change follows", "after", f.position.revision)
		return f.emit(ctx, Gap{After: f.position.revision})
	}

	// The header of a response with events can be ahead of them.
	reached := response.Header.GetRevision()
	for _, event := range response.Events {
		if event.Kv == nil {
			return errNoKey
		}
		reached = event.Kv.ModRevision
		// Some versions of etcd repeat events after they have installed a snapshot.
		if reached <= f.position.revision && part != gapChanges {
			continue
		}
		if err := f.deliverEvent(ctx, event); err != nil {
			return err
		}
	}

	if part == gapChanges {
		return nil // Only the end of a gap moves the position.
	}
	return f.reach(ctx, reached, epochOf(response.Header))
}

func (f *follower) deliverEvent(ctx context.Context, event *mvccpb.Event) error {
	if bytes.Equal(event.Kv.Key, f.vanished) {
		f.vanished = nil
	}

	if event.Type == mvccpb.DELETE {
		f.position.record(deleted, event.Kv)
		return f.emit(ctx, Delete{event.Kv})
	}
	f.position.record(put, event.Kv)
	return f.emit(ctx, Put{event.Kv})
}

// reach records that no change up to a revision is missing, and tells the program.
func (f *follower) reach(ctx context.Context, revision int64, epoch uint64) error {
	hasAdvanced := revision > f.position.revision
	if hasAdvanced {
		// The old epoch may have ended, so even an unknown one replaces it.
		f.position.revision, f.position.epoch = revision, epoch
		f.trouble = trouble{}
	}

	switch {
	case f.position.revision >= f.syncAt:
		return f.emitSynced(ctx, f.position.revision)
	case hasAdvanced && f.vanished == nil:
		return f.emit(ctx, Checkpoint{Revision: revision, position: f.snapshot()})
	default:
		return nil
	}
}

// emitSynced says that the program has the keys of a revision. That is beyond the
// position if only a comparison has shown it, which misses a key that has come and
// gone. The events of such a key still arrive, and must not lead to an earlier Synced.
func (f *follower) emitSynced(ctx context.Context, revision int64) error {
	if f.vanished != nil {
		return errOtherHistory
	}

	f.staleSince, f.trouble.refusedSince = time.Time{}, time.Time{}
	f.syncAt = max(revision, f.position.revision+1)
	return f.emit(ctx, Synced{Revision: revision, position: f.snapshot(), logger: f.logger, nudges: f.nudges})
}
